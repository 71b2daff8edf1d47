"""Fast path of `Client`: lookups, fetches and stores with blocking I/O in the caller's thread.

It saves the thread switch to the event loop when the metadata is known, the nodes are healthy and a
bulk connection is available. In every other case a method records its progress and failures in the
call and returns None, and `AsyncDriver` continues.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from kvorum.client.buffers.shm import ShmLocations
from kvorum.client.buffers.sources import Source
from kvorum.client.metadata import ClusterMetadata
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.calls import FetchCall, LookupCall, StoreCall
from kvorum.client.ops.codec import with_decoding
from kvorum.client.ops.fetch import BlockSink, should_spread
from kvorum.client.ops.planner import (
    QUIET_S,
    LookupBudget,
    LookupPlan,
    LookupRequests,
)
from kvorum.client.ops.prefix import single_node_hit
from kvorum.client.ops.store import final_result
from kvorum.client.results import FetchOutcome, Hit, StoredBlock
from kvorum.client.settings import Transport
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.exchange import RawLookupResponse
from kvorum.client.transport.bulk.get import BulkGet
from kvorum.client.transport.bulk.pool import ConnectionPool
from kvorum.client.transport.bulk.stream import Timeouts
from kvorum.client.transport.bulk.strong_put import open_put
from kvorum.client.transport.health import NodeHealth
from kvorum.client.transport.messages import LookupQuery, LookupResponse
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.core import limits
from kvorum.core.codec_policy import CodecPolicy
from kvorum.core.errors import DeadlineError, KvorumError, OutcomeUnknownError
from kvorum.core.keys import Chain, slot_of
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member
from kvorum.v1.bulk import REFUSED, PutResult


class SyncDriver:
    """Runs calls in the caller's thread, sharing all state with `AsyncDriver`."""

    def __init__(self, driver: AsyncDriver) -> None:
        self._driver = driver
        self._bulk = driver.bulk
        self._planner = driver.planner
        self._health = driver.health
        self._stats = driver.stats

    def lookup(self, call: LookupCall) -> Hit | None:
        """Find the longest prefix; None to continue on the event loop."""
        meta = self._driver.meta
        if meta is None or not self._bulk.enabled:
            return None
        filters = self._driver.filters
        if filters.enabled and filters.is_absent(meta, call.tokens, call.extras):
            return Hit(0, reason=MissReason.NEVER_STORED)
        chain = call.chain = meta.chain(call.tokens, call.extras)
        budget = call.budget = self._planner.lookup_budget(
            meta, chain, call.budget_s, time.monotonic()
        )
        query = LookupQuery.of(meta, chain, call.lease_s)
        sent_at = time.monotonic()
        caches = self._planner.caches(meta, sent_at)
        if len(chain.keys) > meta.segment_blocks or chain.independent:
            plan = LookupPlan(self._planner, query, chain, (), caches)
            return self._lookup_rounds(call, budget, plan, chain)
        replicas = meta.readers_of(slot := slot_of(chain.keys[0]))
        if cache := caches(slot) if caches else None:
            replicas = (cache, *replicas)
        response = self._lookup_segment(call, budget, query, replicas, sent_at)
        if response is None:
            return None
        hit = single_node_hit(meta, chain, replicas[0], response, sent_at)
        if hit is not None:
            return hit
        plan = call.plan = LookupPlan(self._planner, query, chain, (), lambda _: cache)
        plan.add(replicas[0].name, sent_at, response.to_response(replicas[0]))
        return self._lookup_rounds(call, budget, plan, chain)

    def _lookup_rounds(
        self, call: LookupCall, budget: LookupBudget, plan: LookupPlan, chain: Chain
    ) -> Hit | None:
        """Query replicas until none can extend the prefix, then retain it."""
        located = None
        while nodes := plan.next_round():
            sent_at = time.monotonic()
            responses = self._exchange(call, budget, [plan.request(node) for node in nodes])
            plan.expect(responses)
            for node, response in responses.items():
                plan.add(node, sent_at, response)
                call.plan, located = plan, response.located
            if len(responses) < len(nodes):
                return None
        if nodes is None:
            return None
        if requests := plan.retain_requests():
            sent_at = time.monotonic()
            responses = self._exchange(call, budget, requests)
            if len(responses) < len(requests):
                return None
            plan.add_leases(sent_at, responses)
        return plan.hit(chain, located if len(plan.sent_at) == 1 else None)

    def _exchange(
        self, call: LookupCall, budget: LookupBudget, requests: LookupRequests
    ) -> dict[str, LookupResponse]:
        """Send requests in parallel; a slow node is left to the event loop, which can hedge."""
        nodes, started = [self._health.of(member.name) for member, _ in requests], time.monotonic()
        wait_s = self._planner.round_wait_s(nodes, call.blocks, budget, started)
        if wait_s <= 0:
            return {}
        results = exchange.lookup_all(self._bulk, requests, budget.deadline, wait_s)
        elapsed_s, responses = time.monotonic() - started, {}
        for member, _ in requests:
            result = results.get(member.name)
            if isinstance(result, RawLookupResponse):
                responses[member.name] = result.to_response(member)
            elif result is not None:
                call.record_error(member.name, result)
        if len(responses) < len(requests):
            budget.wait_s -= min(elapsed_s, wait_s)
        elif not requests[0][1].quiet:
            for node in nodes:
                node.observe(elapsed_s)
        return responses

    def _lookup_segment(
        self,
        call: LookupCall,
        budget: LookupBudget,
        query: LookupQuery,
        replicas: Sequence[Member],
        sent_at: float,
    ) -> RawLookupResponse | None:
        """Query the nearest replica of one segment; None if the event loop has to continue."""
        member, planner = replicas[0], self._planner
        node = self._health.of(member.name)
        if not node.breaker.healthy:
            return None
        deadline, wait_s, is_hedge = planner.first_lookup_wait(node, len(replicas), budget, sent_at)
        if member.name in query.meta.edges:
            wait_s = budget.edge_wait_s(sent_at)
            deadline = sent_at + wait_s
        earn = planner.lookup_budgets.earn
        try:
            response = exchange.lookup(self._bulk, member, query, deadline, wait_s, earn)
        except KvorumError as error:
            call.record_error(member.name, error)
            if isinstance(error, DeadlineError):
                planner.first_lookup_timed_out(budget, deadline, wait_s, is_hedge=is_hedge)
            return None
        now = time.monotonic()
        if response is not None:
            node.record_lookup(now - sent_at)
        elif now >= deadline:  # it accepted no connection
            call.failed_attempts().late.append(member.name)
        return response

    def fetch(self, call: FetchCall) -> FetchOutcome | None:
        """Fetch blocks; None to continue on the event loop."""
        located = call.hit.located
        outcome = None if located is None else self._copy_from_shm(call, located)
        return outcome or self._fetch_from_node(call)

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

    def _copy_from_shm(self, call: FetchCall, located: ShmLocations) -> FetchOutcome | None:
        """Copy from the locations that the lookup returned; None if a request is needed."""
        meta = self._driver.meta
        member = None if meta is None else self._holder(meta, call.hit)
        if meta is None or member is None or call.layers:
            return None
        if not self._bulk.shares(member, located.shared):
            return None
        sizes = self._driver.get_context(meta, call).frame_sizes
        size = located.copy(call.destination, sizes)
        if not size:
            return None
        count, transport = len(call.hit.blocks), Transport.SHM.value
        received, tried = frozenset(range(count)), frozenset((member.name,))
        return FetchOutcome(
            count, None, {member.zone: size}, [], received, {transport: size}, tried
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
            _record_success(node)
            if self._driver.decoder.decode(call, outcome, attempt.get_context):
                return outcome
        if is_hedge and call.failures is not None and call.failures.late:
            self._planner.charge_hedge(self._planner.fetch_budgets)
        call.partial = outcome
        return None

    def _holder(self, meta: ClusterMetadata, hit: Hit) -> Member | None:
        """Return the nearest node that reported all blocks of a hit, if it is healthy."""
        nodes = hit.blocks[0].nodes if hit.blocks else ()
        for block in hit.blocks:
            if block.nodes is not nodes and block.nodes != nodes:
                return None
        member = self._planner.healthy_holder(meta, nodes)
        if meta.local and member is not None and member.zone != meta.zone and meta.copies_on_read:
            return None
        return member

    def store(self, call: StoreCall) -> list[StoredBlock] | None:
        """Store blocks; None to continue on the event loop."""
        meta, indices = self._driver.meta, call.remaining()
        source = None if meta is None or not indices else self._encoded_source(meta, call, indices)
        if meta is None or source is None:
            return None
        chain = meta.chain(call.tokens, call.extras)
        planner = self._planner
        replicas = planner.single_store_target(meta, chain, indices, time.monotonic())
        sizes = (sum(source.frame_sizes(index - call.first_block)) for index in indices)
        if not replicas or (meta.strong and sum(sizes) > planner.settings.put_batch_bytes):
            return None  # on the event loop, each batch gets its own share of the deadline
        is_striped = exchange.is_large_store(source, indices, call.first_block)
        if requests := planner.announcements(meta, chain, is_striped=is_striped):
            exchange.lookup_all(self._bulk, requests, call.deadline, QUIET_S)
        member, start = replicas[0], time.monotonic()
        deadline = planner.store_deadline(meta, call.deadline, len(replicas), start)
        is_hung = self._driver.hangs.checker(member, replicas, strong=meta.strong)
        context = self._driver.put_context(meta, call)
        if meta.strong:
            call.attempt = WriteAttempt(self._driver.rpc.write_ids, member, call.deadline)
            context = context._replace(attempt=call.attempt)
        put = open_put(self._bulk, member, context, deadline, is_hung)
        try:
            results = put.run(chain, source, indices)
        except OutcomeUnknownError as error:
            results = [PutResult(REFUSED, error)] * len(indices)
        except KvorumError as error:
            call.record_error(member.name, error, in_transfer=True)
            return None
        finally:
            self._stats.count_stored_bytes(member.zone, put.sent)
        if source is not call.source or meta.codec is CodecPolicy.AUTO:
            self._driver.record_sent(call, source, indices, start)
        return self._finish_store(call, member, zip(indices, results or (), strict=False))

    def _finish_store(
        self, call: StoreCall, member: Member, results: Iterable[tuple[int, PutResult]]
    ) -> list[StoredBlock] | None:
        """Record the results; return None if a block must be retried or resolved."""
        for index, result in results:
            if (stored := final_result(index, result)) is not None:
                call.results[index] = stored
        if call.remaining():
            return None
        if call.attempt is not None:
            if any(one.error is not None for one in call.results.values()):
                return None
            call.attempt.close()
        _record_success(self._health.of(member.name))
        return list(call.results.values())

    def _encoded_source(
        self, meta: ClusterMetadata, call: StoreCall, indices: Sequence[int]
    ) -> Source | None:
        """Return the encoded source; None if it needs several windows or encoding fails."""
        if not self._bulk.enabled and not meta.strong:
            return None
        if meta.codec is CodecPolicy.RAW:
            return call.source
        if next(self._driver.codec.windows(indices)) != indices:
            return None
        try:
            call.encoded = meta.codec, self._driver.encode(meta, call, indices)
        except KvorumError:
            return None
        return call.encoded[1]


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
        self._outcomes: list[MissReason | bool] = [MissReason.NODE_DOWN] * len(call.hit.blocks)
        self._arrived = 0

    def run(self, conn: Connection, wait_s: float, pool: ConnectionPool | None) -> None:
        """Read the whole response, waiting up to `wait_s` for its first byte."""
        call = self._call
        timeouts = Timeouts(call.deadline, self._stall_s)
        sink = BlockSink(call.destination, _always, with_decoding(call.destination, self._done))
        blocks = call.hit.blocks
        request = self.get_context.bulk_request(conn, timeouts, range(len(blocks)), blocks, sink)
        self.bulk_get = BulkGet(conn, request, timeouts, wait_s, pool)
        self.bulk_get.after_send = call.after_send
        self.bulk_get.run()

    def _done(self, at: int, outcome: MissReason | bool) -> None:
        self._arrived += (outcome is True) - (self._outcomes[at] is True)
        self._outcomes[at] = outcome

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
        kept, reason = len(outcomes), None
        if self._arrived == kept:
            received = frozenset(range(kept))
        else:
            received = frozenset([at for at, outcome in enumerate(outcomes) if outcome is True])
            kept = next(at for at, outcome in enumerate(outcomes) if outcome is not True)
            missed = outcomes[kept]
            reason = missed if isinstance(missed, MissReason) else MissReason.NODE_DOWN
        by_transport = {} if bulk_get is None else bulk_get.bytes_by_transport
        by_zone, tried = {member.zone: size}, frozenset((member.name,))
        return FetchOutcome(kept, reason, by_zone, [], received, by_transport, tried)


def _always(_: int) -> bool:
    return True


def _record_success(node: NodeHealth) -> None:
    if not node.breaker.healthy:
        node.breaker.record_success()
