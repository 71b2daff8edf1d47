"""Fetches the blocks of a hit on the event loop, from several replicas in parallel.

Blocks that a node misses, corrupts or delays are requested from the next replica, as `FetchPlan`
decides. Only one attempt at a time writes to a block, so responses never mix. Of an attempt and its
hedge, the first to deliver a block continues and the other is cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final, NamedTuple

import grpc.aio
from google.protobuf.message import DecodeError

from kvorum.client.buffers.destinations import Destination
from kvorum.client.config.policy import Consistency
from kvorum.client.config.settings import Transport
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.calls import FetchCall
from kvorum.client.ops.codec import BlockCodec, with_decoding
from kvorum.client.ops.planner.budgets import is_overloaded
from kvorum.client.ops.planner.fetch import FetchPlan
from kvorum.client.ops.planner.requests import RequestPlanner
from kvorum.client.transport.block_outcome import RECEIVED, YIELDED, BlockOutcome
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.get import BulkGet, GetRequest, get_items, report_corrupt
from kvorum.client.transport.bulk.sessions import BulkTransport, Transports
from kvorum.client.transport.errors import miss_reason_of
from kvorum.client.transport.grpc_blocks import ExpectedItem, GetAssembler
from kvorum.client.transport.rpc import CALL_S_MIN, namespace_ref
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import FetchOutcome, Hit, LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError, UnavailableError
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.context import request_context
from kvorum.v1.frames import Frame, decode_get_response
from kvorum.v1.status import from_rpc_error
from kvorum.wire.connections.call import AsyncCall
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.executor import CancelHandle
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.exceptions import clear_tracebacks, raise_if_cancelled
from kvorum.wire.frames.calls import Method

_EOF_WAIT_S: Final = 0.01
_THREAD_STALLS: Final = 2.0
"""Transfer threads wait this many stall periods, so that `FetchRunner` decides first."""
_TICK_S: Final = 0.02
SPREAD_BYTES_MIN: Final = 64 << 20
"""Smaller fetches read a segment from one replica."""

_SIZE_BYTES: Final = attrgetter("size_bytes")


class BlockSink(NamedTuple):
    """The destination of a read, with its `claim` and `done` callbacks; see `GetRequest`."""

    destination: Destination
    claim: Callable[[int], bool] | None
    done: Callable[[int, BlockOutcome], None]


@dataclass(slots=True, eq=False)
class _Claimant:
    """An attempt as the owner of blocks. `FetchRunner._lock` guards it.

    It does not refer to the attempt, because a reference cycle would keep the destination alive.

    Attributes:
        rivals: the attempt's hedges, or the attempt that it hedges.
        has_lost: whether a rival claimed a block first, so that this attempt may claim none.
    """

    rivals: list[_Claimant] = field(default_factory=list)
    has_claimed: bool = False
    has_lost: bool = False


class GetContext(NamedTuple):
    """Parameters shared by all requests of one fetch. `frame_sizes` is None for opaque blocks."""

    meta: ClusterMetadata
    hit: Hit
    part: int
    layers: tuple[int, int] | None
    frame_sizes: tuple[int, ...] | None
    checksums: dict[int, bytes] | None = None

    @property
    def size_bytes(self) -> int:
        """About how many bytes the fetch transfers."""
        blocks = self.hit.blocks
        size = len(blocks) * blocks[0].size_bytes // self.meta.parts
        if self.layers and self.frame_sizes:
            return size * len(self.frame_sizes) // self.meta.fingerprint.layers
        return size

    def bulk_request(
        self,
        conn: Connection,
        timeouts: Timeouts,
        positions: Sequence[int],
        blocks: Sequence[LocatedBlock],
        sink: BlockSink,
    ) -> GetRequest:
        """Return the bulk request for `blocks`, which go to `positions`."""
        meta, hit, part, layers, frame_sizes, checksums = self
        destination, claim, done = sink
        incarnation = 0
        for lease in hit.leases:
            if lease.node == conn.node:
                incarnation = lease.incarnation
        items = get_items(blocks, part, layers or (0, 0))
        handle = conn.handle(meta.namespace, meta.fingerprint_digest, timeouts)
        largest = max(map(_SIZE_BYTES, blocks)) // meta.parts or 1
        return GetRequest(
            items,
            positions,
            frame_sizes,
            handle,
            incarnation,
            destination,
            claim,
            done,
            largest,
            checksums,
        )

    def grpc_request(self, blocks: Sequence[LocatedBlock], node: str) -> cache_pb2.GetRequest:
        """Return the gRPC request for `blocks`."""
        begin, end = self.layers or (0, 0)
        lease = next((lease for lease in self.hit.leases if lease.node == node), None)
        return cache_pb2.GetRequest(
            context=request_context(self.meta.map_digest),
            namespace=namespace_ref(self.meta.namespace, self.meta.fingerprint_digest),
            items=[
                cache_pb2.GetItem(
                    block=common_pb2.BlockRef(key=block.key, slot=block.slot),
                    part=self.part,
                    frame_begin=begin,
                    frame_end=end,
                    group=block.group,
                )
                for block in blocks
            ],
            tallied=not self.meta.is_relayed,
            lease=None
            if lease is None
            else common_pb2.Lease(
                expires_unix_ms=lease.expires_unix_ms,
                duration_ms=lease.duration_ms,
                incarnation=lease.incarnation,
            ),
            consistency=Consistency(self.hit.consistency or Consistency.LINEARIZABLE).number,
        )


class FetchAttempt:
    """One read from one node: over the bulk protocol, then over gRPC for what is left.

    Attributes:
        hedged: whether it is a hedge or has been hedged.
        dropped: whether it was abandoned.
        silent: whether the node sent nothing for a stall period; it may only be busy.
        reported: number of corrupt blocks reported to the node.
    """

    def __init__(
        self,
        transports: Transports,
        member: Member,
        call: GetContext,
        blocks: Mapping[int, LocatedBlock],
        sink: BlockSink,
    ) -> None:
        self.member = member
        self.positions = tuple(blocks)
        self.hedged = self.dropped = self.silent = False
        self.bytes_by_transport: Counter[str] = Counter()
        self.corrupt = self.reported = 0
        self._transports = transports
        self._context = call
        self._pending = dict(blocks)
        self._sink = sink
        self._started_at = self._progress_at = time.monotonic()
        self._begun = False
        self._sent_at = float("inf")
        self._queued = False
        self._assembler: GetAssembler | None = None
        self._cancel_handle = CancelHandle()
        self._bulk_get: BulkGet | None = None

    @property
    def begun(self) -> bool:
        """Whether the response has started."""
        return self._begun or (self._bulk_get is not None and self._bulk_get.begun)

    @property
    def started_at(self) -> float:
        """When the request was sent; now while it is queued for a thread."""
        return time.monotonic() if self._queued else self._started_at

    @property
    def progress_at(self) -> float:
        """When the last bytes arrived, or else when the request was sent."""
        if self._queued:
            return time.monotonic()
        if self._bulk_get is not None:
            return self._bulk_get.progress_at
        return self._progress_at

    def drop(self) -> None:
        """Abandon the attempt, so that others can claim its remaining blocks."""
        self.dropped = True
        if self._assembler is not None:
            self._fail_rest(MissReason.TIMEOUT)

    async def run(self, deadline: float) -> KvorumError | None:
        """Read the whole response; return the error that ended it, if any."""
        name = self.member.name
        try:
            if self._transports.bulk.pool(self.member) is not None:
                await self._read_bulk(deadline)
            elif (pool := self._transports.bulk.strong_pool(self.member)) and pool.takes_calls:
                await self._read_call(pool, deadline)
            if self._pending and not self.dropped:
                await self._read_grpc(deadline)
        except grpc.aio.AioRpcError as error:
            return self._fail(from_rpc_error(error, name))
        except KvorumError as error:
            return self._fail(error)
        except asyncio.CancelledError as error:
            clear_tracebacks(error)
            raise_if_cancelled()
            self.silent = True  # a failed probe closed its channels
            return self._fail(UnavailableError(f"the channel to {name} was closed"))
        finally:
            if self.dropped:
                self._fail_rest(MissReason.TIMEOUT)
            # A cancelled task's traceback still refers to this object.
            self._assembler = None
            del self._sink
        return None

    def _fail(self, error: KvorumError) -> KvorumError:
        if isinstance(error, DeadlineError | UnavailableError) and not self.begun:
            self.silent |= time.monotonic() - self._sent_at >= self._transports.bulk.stall_s
        self._transports.rpc.record_failure(self.member.name, error)
        self._fail_rest(miss_reason_of(error))
        return error

    def _fail_rest(self, reason: MissReason) -> None:
        for position in list(self._pending):
            self._done(position, reason)

    def _done(self, position: int, outcome: BlockOutcome) -> None:
        if self._pending.pop(position, None) is not None:
            self._sink.done(position, outcome)

    async def _read_bulk(self, deadline: float) -> None:
        outcomes: list[tuple[int, BlockOutcome]] = []
        self._queued = True
        try:
            await self._transports.bulk.executor.run_transfer(
                lambda: self._transfer(deadline, outcomes), self._cancel_handle
            )
        except asyncio.CancelledError:
            self.dropped = True
            raise
        finally:
            self._queued = False
            self._progress_at = self._started_at = time.monotonic()
            for position, outcome in outcomes:
                self._done(position, outcome)
            if self._bulk_get is not None:
                self._record_counts(self._bulk_get)
                self._bulk_get = None

    def _transfer(self, deadline: float, outcomes: list[tuple[int, BlockOutcome]]) -> None:
        """Read over the bulk protocol; runs in a transfer thread."""
        bulk, member = self._transports.bulk, self.member
        self._sent_at = self._started_at = self._progress_at = time.monotonic()
        self._queued = False  # connection time counts towards the node's latency
        conn = bulk.acquire(member, deadline)
        if conn is None:
            return
        timeouts = Timeouts(deadline, bulk.stall_s * _THREAD_STALLS)

        def note(position: int, outcome: BlockOutcome) -> None:
            outcomes.append((position, outcome))

        def get(conn: Connection) -> None:
            request = self._context.bulk_request(
                conn,
                timeouts,
                list(self._pending),
                list(self._pending.values()),
                self._sink._replace(done=with_decoding(self._sink.destination, note)),
            )
            self._bulk_get = BulkGet(conn, request, timeouts, timeouts.stall_s, bulk.pool(member))
            self._bulk_get.run()

        exchange.run_on_connection(bulk, member, conn, get, self._cancel_handle)

    def _record_counts(self, bulk_get: BulkGet) -> None:
        health = self._transports.rpc.health.of(self.member.name)
        self.bytes_by_transport.update(bulk_get.bytes_by_transport)
        self.corrupt += bulk_get.corrupt
        self.reported += len(bulk_get.corrupt_items)
        if bulk_get.begun:
            self._begun = True
            health.reads.add(bulk_get.first_byte_s)
        if bulk_get.complete:
            health.breaker.record_success()

    def _begin_get(self) -> tuple[cache_pb2.GetRequest, GetAssembler]:
        """Return the `Get` request for the pending blocks, and the assembler of its response."""
        blocks = dict(self._pending)
        self._sent_at = min(self._sent_at, time.monotonic())
        sizes = self._context.frame_sizes
        assembler = self._assembler = GetAssembler(
            [ExpectedItem(position, block.group, sizes) for position, block in blocks.items()],
            self._sink.destination,
            claim=self._sink.claim or (lambda _: True),
            done=with_decoding(self._sink.destination, self._done),
            checksums=self._context.checksums,
        )
        return self._context.grpc_request(list(blocks.values()), self.member.name), assembler

    async def _read_call(self, pool: ConnectionPool, deadline: float) -> None:
        """Read strong blocks by a bulk call. If its connection fails, gRPC reads the rest."""
        bulk, (request, assembler) = self._transports.bulk, self._begin_get()
        message = [memoryview(request.SerializeToString())]
        call = AsyncCall(bulk.executor, pool, Method.GET, bulk.metadata, deadline)
        try:
            await call.send(message, last=True)
            while (data := await call.receive()) is not None:
                self._record_progress()
                assembler.feed(_parsed(data))
        except KvorumError as error:
            if isinstance(error, DeadlineError) or call.is_error_of_handler(error):
                raise
        else:
            self._transports.rpc.health.of(self.member.name).breaker.record_success()
        finally:
            call.close()
            if call.call is not None:
                self.bytes_by_transport[call.call.transport] += assembler.payload_bytes
            self.corrupt += assembler.corrupt

    async def _read_grpc(self, deadline: float) -> None:
        rpc, (request, assembler) = self._transports.rpc, self._begin_get()
        call = rpc.link(self.member).get()(
            request,
            timeout=max(deadline - time.monotonic(), CALL_S_MIN),
            metadata=rpc.metadata,
        )
        try:
            while not assembler.finished:
                frame: Any = await call.read()
                if frame is grpc.aio.EOF:
                    raise ChecksumError(
                        f"truncated response from {self.member.name}", field="chunks"
                    )
                self._record_progress()
                assembler.feed(frame)
                del frame  # the next frame reuses this memory while it is cached
            await _await_eof(call)
        finally:
            call.cancel()
            self.bytes_by_transport[Transport.GRPC.value] += assembler.payload_bytes
            self.corrupt += assembler.corrupt
        rpc.health.of(self.member.name).breaker.record_success()

    def _record_progress(self) -> None:
        self._progress_at = time.monotonic()
        if not self._begun:
            self._begun = True
            reads = self._transports.rpc.health.of(self.member.name).reads
            reads.add(self._progress_at - self._started_at)


def _parsed(data: bytearray) -> Frame[cache_pb2.GetResponse] | None:
    """Parse a response message; None if it is malformed, as on gRPC."""
    try:
        return decode_get_response(data)
    except DecodeError:
        return None


async def _await_eof(call: grpc.aio.UnaryStreamCall[Any, Any]) -> None:
    """Briefly wait for the stream to end, which saves the node a cancellation."""
    with contextlib.suppress(TimeoutError, grpc.aio.AioRpcError):
        async with asyncio.timeout(_EOF_WAIT_S):
            await call.read()


def should_spread(
    bulk: BulkTransport, meta: ClusterMetadata, call: FetchCall, first: Member
) -> bool:
    """Return whether other replicas should share the reads for which `first` is the nearest."""
    blocks = call.hit.blocks
    if len(blocks) * blocks[0].size_bytes < SPREAD_BYTES_MIN * meta.parts:
        return False
    if first.zone == meta.zone or meta.replicas == 1 or call.independent or call.layers:
        return False
    if meta.local:  # the other zones rarely have the blocks
        return False
    pool = bulk.pool(first)
    return pool is not None and not pool.is_mapped and first.name not in meta.edges


class FetchRunner:
    """Performs the reads of one `FetchPlan`, continuing from `previous` if given."""

    def __init__(
        self,
        transports: Transports,
        planner: RequestPlanner,
        call: FetchCall,
        context: GetContext,
        previous: FetchOutcome | None,
    ) -> None:
        self._transports = transports
        self._planner = planner
        self._call = call
        self._context = context
        self._previous = previous
        meta, settings = context.meta, planner.settings
        self._stall_s = settings.stall_of(strong=meta.strong)
        candidates = planner.fetch_candidates(
            meta, call.hit.blocks, previous.tried if previous else ()
        )
        if previous is None:
            shared = [
                name
                for name in {nodes[0] for nodes in candidates}
                if should_spread(transports.bulk, meta, call, meta.node(name))
            ]
            planner.spread(meta, call.hit.blocks, candidates, shared)
        self._plan = FetchPlan(
            candidates,
            settings.attempts_max,
            planner.health.allows,
            meta.edges,
            independent=call.independent,
            strong=meta.strong,
        )
        self._lock = threading.Lock()  # transfer threads also claim blocks
        self._running: dict[asyncio.Task[KvorumError | None], FetchAttempt] = {}
        self._claimants: dict[FetchAttempt, _Claimant] = {}
        self._loop = asyncio.get_running_loop()
        self._bytes_by_zone: Counter[str] = Counter()
        self._bytes_by_transport: Counter[str] = Counter()
        self._errors: list[KvorumError] = []
        self._nodes: dict[int, str] = {}
        if previous is not None:
            self._plan.resume(previous)
            self._nodes.update((at, previous.sender(at)) for at in previous.received)
            self._bytes_by_zone.update(previous.bytes_by_zone)
            self._bytes_by_transport.update(previous.bytes_by_transport)

    async def run(self) -> FetchOutcome:
        """Fetch the blocks; cluster failures never raise.

        Nothing is written to the destination after this returns. The caller finishes it.
        """
        plan = self._plan
        async with asyncio.TaskGroup() as group:
            while (now := time.monotonic()) < self._call.deadline:
                for node, positions in plan.assign(now).items():
                    if plan.started(node, positions):
                        self._planner.stats.failovers += 1
                    elif self._previous is None:
                        self._planner.fetch_budgets.earn()
                    self._start(group, node, positions)
                if plan.finished():
                    break
                await self._wait()
                self._abandon_stalled()
                self._hedge(group)
            for task in self._running:
                task.cancel()
        for attempt in self._running.values():
            self._count(attempt)
            if self._is_slow(attempt) and not self._claimants[attempt].has_lost:
                self._planner.health.record_timeout(attempt.member.name)
        self._running.clear()
        self._claimants.clear()
        return FetchOutcome(
            *plan.prefix(),
            self._bytes_by_zone,
            self._errors,
            plan.received(),
            self._bytes_by_transport,
            nodes=self._nodes,
            corrupt_sources=self._previous.corrupt_sources if self._previous else {},
        )

    def _start(
        self,
        group: asyncio.TaskGroup,
        node: str,
        positions: Sequence[int],
        hedged: _Claimant | None = None,
    ) -> None:
        """Request blocks from a node, in batches of at most `BATCH_ITEMS_MAX`."""
        for start in range(0, len(positions), limits.BATCH_ITEMS_MAX):
            batch = positions[start : start + limits.BATCH_ITEMS_MAX]
            owner = _Claimant()
            attempt = self._new_attempt(node, batch, owner)
            if hedged is not None:
                attempt.hedged = True
                owner.rivals.append(hedged)
                hedged.rivals.append(owner)
            self._claimants[attempt] = owner
            self._running[group.create_task(attempt.run(self._call.deadline))] = attempt

    def _new_attempt(self, node: str, positions: Sequence[int], owner: _Claimant) -> FetchAttempt:
        def claim(position: int) -> bool:
            with self._lock:
                if owner.has_lost or not self._plan.claim(position, owner):
                    return False
                owner.has_claimed = True
                while owner.rivals:
                    owner.rivals.pop().has_lost = True
                    self._loop.call_soon_threadsafe(self._cancel_losers)
                return True

        def done(position: int, outcome: BlockOutcome) -> None:
            with self._lock:
                if owner.has_lost and outcome is MissReason.TIMEOUT:
                    outcome = YIELDED  # it was cancelled, so its node remains a candidate
                self._plan.done(position, owner, outcome)
                if outcome is RECEIVED:
                    self._nodes[position] = node
                elif outcome is YIELDED:
                    self._plan.mark_yielded(node, position)

        blocks = {position: self._call.hit.blocks[position] for position in positions}
        sink = BlockSink(self._call.destination, claim, done)
        member = self._context.meta.node(node)
        return FetchAttempt(self._transports, member, self._context, blocks, sink)

    async def _wait(self) -> None:
        """Wait until an attempt ends or a hedge, retry or stall check is due."""
        now = time.monotonic()
        timeout = max(
            min(self._call.deadline, now + _TICK_S, self._hedge_at(), self._plan.next_retry_at())
            - now,
            0,
        )
        if not self._running:
            await asyncio.sleep(timeout)
            return
        done, _ = await asyncio.wait(
            self._running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
        )
        for task in done:
            attempt = self._running.pop(task)
            self._count(attempt)
            error = None if task.cancelled() else task.result()
            if error is not None:
                self._handle_error(attempt, error)

    def _count(self, attempt: FetchAttempt) -> None:
        self._bytes_by_zone[attempt.member.zone] += attempt.bytes_by_transport.total()
        self._bytes_by_transport.update(attempt.bytes_by_transport)
        self._planner.stats.count_corrupt(attempt.corrupt, attempt.reported)

    def _handle_error(self, attempt: FetchAttempt, error: KvorumError) -> None:
        self._errors.append(error)
        node, positions, now = attempt.member.name, attempt.positions, time.monotonic()
        if node in self._context.meta.edges:
            return  # the core is next, whatever the error
        if not (attempt.dropped or self._transports.bulk.closed):
            self._plan.attempt_failed(node, positions, error, now, silent=attempt.silent)
        if not self._planner.retries.allows(error):
            self._plan.give_up(positions)
        elif is_overloaded(error):
            until = now + self._planner.overload_wait_s(error)
            if until < self._call.deadline:
                self._plan.postpone(node, positions, until)

    def _abandon_stalled(self) -> None:
        """Record stalled attempts, and cancel those that the plan abandons."""
        now = time.monotonic()
        for task, attempt in self._running.items():
            silent_s = now - attempt.progress_at
            if attempt.dropped or silent_s < self._stall_s:
                continue
            if not attempt.silent:
                attempt.silent = True
                self._planner.health.record_stall(attempt.member.name)
            if self._plan.should_abandon(attempt.positions, silent_s, self._stall_s):
                self._plan.mark_silent(attempt.member.name, attempt.positions, now)
                attempt.drop()
                task.cancel()

    def _cancel_losers(self) -> None:
        """Cancel the attempts that lost to a rival, so that their nodes stop sending."""
        for task, attempt in self._running.items():
            if attempt.dropped or not self._claimants[attempt].has_lost:
                continue
            if self._is_slow(attempt):
                self._planner.health.record_timeout(attempt.member.name)
            attempt.drop()
            task.cancel()

    def _slow_at(self, attempt: FetchAttempt) -> float:
        size = self._context.size_bytes
        return self._planner.read_slow_at(attempt.member.name, attempt.started_at, size)

    def _is_slow(self, attempt: FetchAttempt) -> bool:
        return not attempt.begun and time.monotonic() >= self._slow_at(attempt)

    def _hedge_at(self) -> float:
        """Return when the next hedge is due."""
        waiting = (a for a in self._running.values() if not (a.begun or a.hedged or a.dropped))
        return min(map(self._slow_at, waiting), default=float("inf"))

    def _hedge(self, group: asyncio.TaskGroup) -> None:
        """Hedge the attempts whose response has not started within the node's usual latency."""
        for attempt in list(self._running.values()):
            if attempt.hedged or not self._is_slow(attempt):
                continue
            attempt.hedged = True
            owner = self._claimants[attempt]
            with self._lock:
                if owner.has_claimed or owner.has_lost:
                    continue
                for node, positions in self._plan.hedge(attempt.positions).items():
                    if self._planner.try_hedge(self._planner.fetch_budgets):
                        self._plan.started(node, positions)
                        self._start(group, node, positions, owner)


class FetchDecoder:
    """Decodes fetched blocks and reports undecodable ones to the node that sent them.

    Such a block was corrupted before it was checksummed, so the node would send the same bytes
    again. It is treated as a checksum failure and fetched from another replica.
    """

    def __init__(self, codec: BlockCodec, transports: Transports, stats: ClientStats) -> None:
        self._codec = codec
        self._bulk = transports.bulk
        self._stats = stats

    def decode(self, call: FetchCall, outcome: FetchOutcome, get: GetContext) -> bool:
        """Decode and remove undecodable blocks from `outcome`; return whether there were none.

        Blocks, so it must not run on the event loop.
        """
        bad = self._codec.decode(call.destination, outcome.blocks)
        if not bad:
            return True
        senders: defaultdict[str, list[int]] = defaultdict(list)
        for position in bad:
            sender = outcome.sender(position)
            senders[sender].append(position)
            outcome.corrupt_sources.setdefault(position, set()).add(sender)
        outcome.blocks, outcome.reason = bad[0], MissReason.CHECKSUM
        outcome.received = outcome.received.difference(bad)
        reported = 0
        for name, positions in senders.items():
            member = get.meta.holder((name,))
            if member is not None and self._report(member, call, positions, get):
                reported += len(positions)
        self._stats.count_corrupt(len(bad), reported)
        return False

    def _report(
        self, member: Member, call: FetchCall, positions: Sequence[int], get: GetContext
    ) -> bool:
        """Report blocks, best effort and over the bulk protocol only; return whether it worked."""
        conn = self._bulk.acquire(member, call.deadline)
        if conn is None:
            return False
        timeouts = Timeouts(call.deadline, self._bulk.stall_s)
        blocks = [call.hit.blocks[position] for position in positions]
        items = get_items(blocks, get.part, get.layers or (0, 0))

        def report(conn: Connection) -> bool:
            handle = conn.handle(get.meta.namespace, get.meta.fingerprint_digest, timeouts)
            report_corrupt(conn, handle, items, timeouts)
            return True

        try:
            return exchange.run_on_connection(self._bulk, member, conn, report) or False
        except KvorumError:
            return False
