"""Fetches in the caller's thread."""

from __future__ import annotations

import time
from operator import attrgetter, countOf
from typing import Final

from kvorum.client.buffers.shm import PartLocations
from kvorum.client.config.settings import Transport
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.calls import FetchCall
from kvorum.client.ops.codec import with_decoding
from kvorum.client.ops.fetch import BlockSink, should_spread
from kvorum.client.transport.block_outcome import RECEIVED, BlockOutcome
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.get import BulkGet
from kvorum.client.transport.health import NodeHealth
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import FetchOutcome, Hit
from kvorum.core import limits
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import KvorumError
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stream import Timeouts

_NODES: Final = attrgetter("nodes")


class BlockingFetches:
    """Shares all state with `AsyncDriver`."""

    def __init__(self, driver: AsyncDriver) -> None:
        self._driver = driver
        self._bulk = driver.bulk
        self._planner = driver.planner
        self._health = driver.health
        self._stats = driver.stats

    def fetch(self, call: FetchCall) -> FetchOutcome | None:
        """Fetch blocks; None to continue on the event loop."""
        return self.copy_located(call) or self._fetch_from_node(call)

    def _fetch_from_node(self, call: FetchCall) -> FetchOutcome | None:
        meta, blocks = self._driver.meta, call.hit.blocks
        if meta is None or len(blocks) > limits.BATCH_ITEMS_MAX:
            return None
        member = self._holder(meta, call.hit)
        pool = None if member is None else self._bulk.pool(member)
        if member is not None and should_spread(self._bulk, meta, call, member):
            return None
        conn = None if pool is None else self._acquire(call, pool)
        if member is None or pool is None or conn is None:
            return None
        node, replicas = self._health.of(member.name), len(meta.readers_of(blocks[0].slot))
        attempt, start = _SyncFetch(self._driver, meta, call, member), time.monotonic()
        size = attempt.get_context.size_bytes
        wait_s, is_hedge = self._planner.first_read_wait(node, replicas, size)
        try:
            attempt.run(conn, wait_s, pool if call.after_send is None else None)
        except KvorumError as error:
            if exchange.is_node_error(self._bulk, member, conn, error):
                call.record_error(member.name, error, in_transfer=attempt.begun)
        except BaseException:
            conn.close()  # part of the response may be unread
            raise
        finally:
            pool.release(conn)
        if replicas > 1:  # latency only matters for hedging
            attempt.record_latency(node)
        if meta.codec is CodecPolicy.AUTO and attempt.bulk_get is not None:
            size = attempt.bulk_get.payload_bytes
            self._driver.codec.record_fetch(size, time.monotonic() - start)
        return self._finish_fetch(call, node, attempt, is_hedge=is_hedge)

    def _acquire(self, call: FetchCall, pool: ConnectionPool) -> Connection | None:
        """Return a connection; a node that is slow to accept one is recorded as stalled."""
        stall_s, start = self._bulk.stall_s, time.monotonic()
        conn = pool.acquire(call.deadline, stall_s)
        if conn is None and time.monotonic() - start >= stall_s:
            call.failed_attempts().stalled.append(pool.node)
        return conn

    def copy_located(self, call: FetchCall) -> FetchOutcome | None:
        """Copy from the locations that the lookup returned; None if a request is needed."""
        located = call.hit.located
        if isinstance(located, PartLocations):
            located = located.of_part(self._bulk.memory_of(located.node), self._driver.part)
        if located is None:
            return None
        meta = self._driver.meta
        member = None if meta is None else self._holder(meta, call.hit)
        if meta is None or member is None or call.layers or len(located) != len(call.hit.blocks):
            return None
        if not self._bulk.shares(member, located.shared):
            return None
        sizes = self._driver.get_context(meta, call).frame_sizes
        size = located.copy(call.destination, sizes, call.checksums)
        if not size:
            return None
        count, transport = len(call.hit.blocks), Transport.SHM.value
        received, tried = frozenset(range(count)), frozenset((member.name,))
        return FetchOutcome(
            count,
            None,
            {member.zone: size},
            [],
            received,
            {transport: size},
            tried,
            is_located=True,
        )

    def _finish_fetch(
        self, call: FetchCall, node: NodeHealth, attempt: _SyncFetch, *, is_hedge: bool
    ) -> FetchOutcome | None:
        """Decode and return the outcome; None if blocks are still missing."""
        outcome, bulk_get = attempt.outcome(), attempt.bulk_get
        attempt.bulk_get = None  # a reference cycle would keep the destination alive
        if bulk_get is not None and bulk_get.corrupt:
            self._stats.count_corrupt(bulk_get.corrupt, len(bulk_get.corrupt_items))
        if outcome.reason is None:
            if not node.breaker.healthy:
                node.breaker.record_success()
            if self._driver.decoder.decode(call, outcome, attempt.get_context):
                return outcome
        if is_hedge and call.failures is not None and call.failures.late:
            self._planner.charge_hedge(self._planner.fetch_budgets)
        call.partial = outcome
        return None

    def _holder(self, meta: ClusterMetadata, hit: Hit) -> Member | None:
        """Return the nearest node that reported all blocks of a hit, if it is healthy."""
        holders = set(map(_NODES, hit.blocks))
        member = self._planner.healthy_holder(meta, holders.pop()) if len(holders) == 1 else None
        if meta.local and member is not None and member.zone != meta.zone and meta.copies_on_read:
            return None
        return member


class _SyncFetch:
    """One read from one node in the caller's thread."""

    def __init__(
        self, driver: AsyncDriver, meta: ClusterMetadata, call: FetchCall, member: Member
    ) -> None:
        self.bulk_get: BulkGet | None = None
        self.get_context = driver.get_context(meta, call)
        self._stall_s = driver.bulk.stall_s
        self._call = call
        self._member = member
        self._outcomes: dict[int, BlockOutcome] = {}

    def run(self, conn: Connection, wait_s: float, pool: ConnectionPool | None) -> None:
        """Read the whole response, waiting up to `wait_s` for its first byte."""
        call = self._call
        timeouts = Timeouts(call.deadline, self._stall_s)
        done = with_decoding(call.destination, self._outcomes.__setitem__)
        sink = BlockSink(call.destination, None, done)
        blocks = call.hit.blocks
        request = self.get_context.bulk_request(conn, timeouts, range(len(blocks)), blocks, sink)
        self.bulk_get = BulkGet(conn, request, timeouts, wait_s, pool)
        self.bulk_get.after_send = call.after_send
        self.bulk_get.run()

    def record_latency(self, node: NodeHealth) -> None:
        """Record the time to the first byte."""
        if self.bulk_get is not None and self.bulk_get.begun:
            node.reads.add(self.bulk_get.first_byte_s)

    @property
    def begun(self) -> bool:
        """Whether the response has started."""
        return self.bulk_get is not None and self.bulk_get.begun

    def outcome(self) -> FetchOutcome:
        """Return what was received so far."""
        outcomes, bulk_get, member = self._outcomes, self.bulk_get, self._member
        size = 0 if bulk_get is None else bulk_get.payload_bytes
        kept, reason = len(self._call.hit.blocks), None
        if countOf(outcomes.values(), RECEIVED) == kept:
            received = frozenset(outcomes)
        else:
            received = frozenset([at for at, outcome in outcomes.items() if outcome is RECEIVED])
            kept = next(at for at in range(kept) if at not in received)
            missed = outcomes.get(kept)
            reason = missed if isinstance(missed, MissReason) else MissReason.NODE_DOWN
        by_transport = {} if bulk_get is None else bulk_get.bytes_by_transport
        by_zone, tried = {member.zone: size}, frozenset((member.name,))
        return FetchOutcome(kept, reason, by_zone, [], received, by_transport, tried)
