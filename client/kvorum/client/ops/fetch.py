"""Fetch: brings the blocks of a hit from the nearest replicas that deliver them, in time.

Blocks are grouped by node and stream in parallel. What a node misses, spoils or holds up is asked
of the next replica; a node that holds blocks up is waited for where there is no other to ask. A
block is written by one answer at a time, so bytes never mix.

Reading: one answer of one node to a fetch, from the request to the last byte.

Settling: decodes what a fetch brought, and tells nodes which of their blocks don't decode.

A block whose checksum is right and that does not decode was spoiled before its checksum was made:
the node that sent it would send the same again. So it counts as one with a wrong checksum: the
node is told, and the fetch goes on at another replica.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import grpc.aio

from kvorum.client.buffers.codec import Coder, noting
from kvorum.client.buffers.destinations import Destination
from kvorum.client.cluster.metadata import View
from kvorum.client.errors import reason_of
from kvorum.client.ops.calls import FetchCall
from kvorum.client.ops.planner import Budgets, FetchPlan, is_busy
from kvorum.client.policy import Consistency
from kvorum.client.results import FetchOutcome, Hit, LocatedBlock
from kvorum.client.settings import ClientSettings, Transport
from kvorum.client.stats import ClientStats
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.connection import Channel
from kvorum.client.transport.bulk.get import Blocks, Getting, Request, Whole
from kvorum.client.transport.bulk.pool import Grip, Lines
from kvorum.client.transport.bulk.stream import Patience
from kvorum.client.transport.grpc_get import Assembly, Expected
from kvorum.client.transport.rpc import (
    CALL_S_MIN,
    clear_tracebacks,
    namespace_ref,
    raise_if_cancelled,
    request_context,
)
from kvorum.core import limits
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError, UnavailableError
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.bulk import GetItem, Opcode, pack_read
from kvorum.v1.status import from_rpc_error

_END_S: Final = 0.01
_SLACK: Final = 2.0
"""Stalls that a transfer thread sits out: the fetch, which sees all nodes, gives up before it."""
_TICK_S: Final = 0.02
_BUSY_S: Final = 0.03
_ANEW_STALLS: Final = 2
"""Stalls after which a node is asked anew that nobody can replace."""
_UNREACHED_S: Final = 0.1
"""Seconds between two attempts to reach a node that fell silent."""


class Sink(NamedTuple):
    """Where the bytes of an answer go.

    Attributes:
        destination: the memory.
        claim: says whether a position may be written now; called in any thread.
        done: is told what became of a position; see `Assembly`.
    """

    destination: Destination
    claim: Callable[[int], bool]
    done: Callable[[int, MissReason | bool], None]


class GetCall(NamedTuple):
    """What all calls of one fetch have in common.

    Attributes:
        view: what is known of the cluster.
        hit: whose blocks are fetched, with its leases.
        part: which part.
        layers: range of layers; None for all.
        frame_sizes: bytes of each frame of an item; None if only the answer knows.
    """

    view: View
    hit: Hit
    part: int
    layers: tuple[int, int] | None
    frame_sizes: tuple[int, ...] | None

    def bulk_request(
        self,
        channel: Channel,
        patience: Patience,
        positions: Sequence[int],
        blocks: Sequence[LocatedBlock],
        sink: Sink,
        all_done: Callable[[int, int], None] | None = None,
    ) -> Request:
        """Return the request for blocks at these positions on a channel of the bulk plane."""
        view, hit, part, layers, frame_sizes = self
        destination, claim, done = sink
        incarnation = 0
        for lease in hit.leases:
            if lease.node == channel.node:
                incarnation = lease.incarnation
        items = Blocks(blocks, part, layers or (0, 0))
        handle = channel.handle(view.namespace, view.fingerprint_digest, patience)
        whole = None if all_done is None else Whole(items, all_done)
        largest = max([block.size_bytes for block in blocks]) // view.fingerprint.parts or 1
        return Request(
            items,
            positions,
            frame_sizes,
            handle,
            incarnation,
            destination,
            claim,
            done,
            whole,
            largest,
        )

    def request(self, blocks: Sequence[LocatedBlock], node: str) -> cache_pb2.GetRequest:
        """Return the request to a node for these blocks."""
        begin, end = self.layers or (0, 0)
        lease = next((lease for lease in self.hit.leases if lease.node == node), None)
        return cache_pb2.GetRequest(
            context=request_context(self.view.map_digest),
            namespace=namespace_ref(self.view.namespace, self.view.fingerprint_digest),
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
            lease=None
            if lease is None
            else common_pb2.Lease(
                expires_unix_ms=lease.expires_unix_ms,
                duration_ms=lease.duration_ms,
                incarnation=lease.incarnation,
            ),
            consistency=Consistency(self.hit.consistency or Consistency.LINEARIZABLE).number,
        )


class Reading:
    """One node's answer: over the bulk plane, and what did not come that way over gRPC.

    Attributes:
        member: the node that was asked.
        positions: the blocks that it was asked for.
        hedged: whether another replica was asked because this one was slow.
        dropped: whether it was given up.
        silent: whether the node said nothing for long, which it may do because it is busy.
        bytes_by_transport: payload bytes that came each way.
        corrupt: blocks whose bytes or headers were not what was announced.
        reported: those of them that were reported to the node.

    Args:
        lines: the ways to nodes.
        member: the node to ask.
        call: what all requests of the fetch have in common.
        blocks: what to ask for, by position in the destination.
        sink: where the bytes go.
    """

    def __init__(
        self,
        lines: Lines,
        member: Member,
        call: GetCall,
        blocks: Mapping[int, LocatedBlock],
        sink: Sink,
    ) -> None:
        self.member = member
        self.positions = tuple(blocks)
        self.hedged = self.dropped = self.silent = False
        self.bytes_by_transport: Counter[str] = Counter()
        self.corrupt = self.reported = 0
        self._lines = lines
        self._call = call
        self._left = dict(blocks)
        self._sink = sink
        self._started_at = self._progress_at = time.monotonic()
        self._begun = False
        self._asked_at = float("inf")
        self._queued = False
        self._assembly: Assembly | None = None
        self._grip = Grip()
        self._getting: Getting | None = None

    @property
    def begun(self) -> bool:
        """Whether a frame came."""
        return self._begun or (self._getting is not None and self._getting.begun)

    @property
    def started_at(self) -> float:
        """When the node was asked, in seconds of the monotonic clock; now if it was not yet."""
        return time.monotonic() if self._queued else self._started_at

    @property
    def progress_at(self) -> float:
        """When the last bytes came, or the node was asked."""
        if self._queued:
            return time.monotonic()
        if self._getting is not None:
            return self._getting.progress_at
        return self._progress_at

    def drop(self) -> None:
        """Give the answer up: whatever it has not brought will be free for others."""
        self.dropped = True
        if self._assembly is not None:
            self._fail_rest(MissReason.TIMEOUT)

    async def run(self, end: float) -> KvorumError | None:
        """Read the answer to its end; return the error that ended it, if one did."""
        name = self.member.name
        try:
            if self._lines.plane.pool(self.member) is not None:
                await self._read_bulk(end)
            if self._left and not self.dropped:
                await self._read(end)
        except grpc.aio.AioRpcError as error:
            return self._fail(from_rpc_error(error, name))
        except KvorumError as error:
            return self._fail(error)
        except asyncio.CancelledError as error:
            clear_tracebacks(error)
            raise_if_cancelled()
            self.silent = True  # it did not answer a probe, and its connections were closed
            return self._fail(UnavailableError(f"the channel to {name} was closed"))
        finally:
            if self.dropped:
                self._fail_rest(MissReason.TIMEOUT)
            # A cancelled task's traceback still refers to this object.
            self._assembly = None
            del self._sink
        return None

    def _fail(self, error: KvorumError) -> KvorumError:
        if isinstance(error, DeadlineError | UnavailableError) and not self.begun:
            self.silent |= time.monotonic() - self._asked_at >= self._lines.plane.stall_s
        self._lines.caller.failed(self.member.name, error)
        self._fail_rest(reason_of(error))
        return error

    def _fail_rest(self, reason: MissReason) -> None:
        for position in list(self._left):
            self._done(position, reason)

    def _done(self, position: int, outcome: MissReason | bool) -> None:
        if self._left.pop(position, None) is not None:
            self._sink.done(position, outcome)

    # ------------------------------------------------------------ over the bulk plane

    async def _read_bulk(self, end: float) -> None:
        outcomes: list[tuple[int, MissReason | bool]] = []
        self._queued = True
        try:
            await self._lines.plane.threads.work(lambda: self._transfer(end, outcomes), self._grip)
        except asyncio.CancelledError:
            self.dropped = True
            raise
        finally:
            self._queued = False
            self._progress_at = self._started_at = time.monotonic()
            for position, outcome in outcomes:
                self._done(position, outcome)
            if self._getting is not None:
                self._take_counts(self._getting)
                self._getting = None

    def _transfer(self, end: float, outcomes: list[tuple[int, MissReason | bool]]) -> None:
        """Read what can be read over the bulk plane; runs in a transfer thread."""
        plane, member = self._lines.plane, self.member
        self._asked_at = self._started_at = self._progress_at = time.monotonic()
        self._queued = False  # to be slow to take a connection is to be slow
        channel = plane.acquire(member, end)
        if channel is None:
            return
        patience = Patience(end, plane.stall_s * _SLACK)

        def note(position: int, outcome: MissReason | bool) -> None:
            outcomes.append((position, outcome))

        def get(channel: Channel) -> None:
            request = self._call.bulk_request(
                channel,
                patience,
                list(self._left),
                list(self._left.values()),
                self._sink._replace(done=noting(self._sink.destination, note)),
            )
            self._getting = Getting(channel, request, patience, patience.stall_s)
            self._getting.run()

        exchange.exchange(plane, member, channel, get, self._grip)

    def _take_counts(self, getting: Getting) -> None:
        health = self._lines.caller.health.of(self.member.name)
        self.bytes_by_transport[getting.transport] += getting.payload_bytes
        self.corrupt += getting.corrupt
        self.reported += len(getting.spoiled)
        if getting.begun:
            self._begun = True
            health.reads.add(getting.first_s)
        if getting.complete:
            health.breaker.record_success()

    # ------------------------------------------------------------ over gRPC

    async def _read(self, end: float) -> None:
        caller, blocks = self._lines.caller, dict(self._left)
        self._asked_at = min(self._asked_at, time.monotonic())
        sizes = self._call.frame_sizes
        assembly = self._assembly = Assembly(
            [Expected(position, block.group, sizes) for position, block in blocks.items()],
            self._sink.destination,
            claim=self._sink.claim,
            done=noting(self._sink.destination, self._done),
        )
        call = caller.link(self.member).get()(
            self._call.request(list(blocks.values()), self.member.name),
            timeout=max(end - time.monotonic(), CALL_S_MIN),
            metadata=caller.metadata,
        )
        try:
            while not assembly.over:
                frame: Any = await call.read()
                if frame is grpc.aio.EOF:
                    raise ChecksumError(f"{self.member.name} cut the answer short", field="chunks")
                self._note_progress()
                assembly.take(frame)
                del frame  # the next one finds its memory, which is in the processor's cache
            await _end_of(call)
        finally:
            call.cancel()
            self.bytes_by_transport[Transport.GRPC.value] += assembly.payload_bytes
            self.corrupt += assembly.corrupt
        caller.health.of(self.member.name).breaker.record_success()

    def _note_progress(self) -> None:
        self._progress_at = time.monotonic()
        if not self._begun:
            self._begun = True
            reads = self._lines.caller.health.of(self.member.name).reads
            reads.add(self._progress_at - self._started_at)


async def _end_of(call: grpc.aio.UnaryStreamCall[Any, Any]) -> None:
    """Let the call end by itself, which spares the node a cancellation; nothing depends on it."""
    with contextlib.suppress(TimeoutError, grpc.aio.AioRpcError):
        async with asyncio.timeout(_END_S):
            await call.read()


@dataclass(frozen=True, slots=True)
class _Job:
    """What all calls of one fetch have in common.

    Attributes:
        group: runs the calls.
        members: the nodes that may be asked, by name.
        blocks: what is fetched, by position.
        destination: where the bytes go.
        call: what all requests have in common.
        plan: decides whom to ask.
        end: when to stop, in seconds of the monotonic clock.
        is_rest: whether it goes on with what another one began.
    """

    group: asyncio.TaskGroup
    members: Mapping[str, Member]
    blocks: Sequence[LocatedBlock]
    destination: Destination
    call: GetCall
    plan: FetchPlan
    end: float
    is_rest: bool


class Fetch:
    """One fetch.

    Args:
        lines: the ways to nodes.
        budgets: pay for hedges and retries.
        settings: waits.
        stats: counts.
    """

    def __init__(
        self, lines: Lines, budgets: Budgets, settings: ClientSettings, stats: ClientStats
    ) -> None:
        self._lines = lines
        self._health = lines.caller.health
        self._budgets = budgets
        self._hedges, self._retries = budgets
        self._settings = settings
        self._stall_s = settings.stall_s
        self._stats = stats
        self._running: dict[asyncio.Task[KvorumError | None], Reading] = {}
        self._bytes: Counter[str] = Counter()
        self._transports: Counter[str] = Counter()
        self._lock = threading.Lock()  # claims come from transfer threads, too
        self._errors: list[KvorumError] = []
        self._nodes: dict[int, str] = {}

    async def run(
        self,
        blocks: Sequence[LocatedBlock],
        destination: Destination,
        call: GetCall,
        end: float,
        earlier: FetchOutcome | None = None,
    ) -> FetchOutcome:
        """Bring blocks; never raises for a cluster in trouble. Nothing is written afterwards.

        Args:
            blocks: what to bring, a prefix.
            destination: where the bytes go; the caller finishes it.
            call: what all calls of this fetch have in common.
            end: when to stop, in seconds of the monotonic clock.
            earlier: what an earlier run for the same destination came to, to go on from.
        """
        self._stall_s = self._settings.stall_of(strong=call.view.strong)
        members = {member.name: member for member in call.view.map.members}
        tried = frozenset[str]() if earlier is None else earlier.tried
        candidates = self._candidates(call.view, members, blocks, tried)
        plan = FetchPlan(candidates, self._settings.attempts_max, self._health.allows)
        if earlier is not None:
            plan.skip(earlier.received)
            for position, nodes in earlier.spoiled.items():
                if position not in earlier.received:
                    plan.spoiled(position, nodes)
            self._nodes.update((at, earlier.sender(at)) for at in earlier.received)
            self._bytes.update(earlier.bytes_by_zone)
            self._transports.update(earlier.bytes_by_transport)
        async with asyncio.TaskGroup() as group:
            job = _Job(
                group, members, blocks, destination, call, plan, end, is_rest=earlier is not None
            )
            while (now := time.monotonic()) < end:
                for node, positions in plan.assign(now).items():
                    self._start(job, node, positions)
                if plan.settled():
                    break
                await self._wait(job)
                self._leave_stalled(job)
                self._hedge(job)
            for task in self._running:
                task.cancel()
        for reading in self._running.values():
            self._count(reading)
            if self._is_slow(reading):
                self._health.late(reading.member.name)
        self._running.clear()
        kept, reason = plan.prefix()
        return FetchOutcome(
            kept,
            reason,
            self._bytes,
            self._errors,
            plan.received(),
            self._transports,
            nodes=self._nodes,
            spoiled={} if earlier is None else earlier.spoiled,
        )

    def _candidates(
        self,
        view: View,
        members: Mapping[str, Member],
        blocks: Sequence[LocatedBlock],
        tried: Collection[str],
    ) -> list[list[str]]:
        """Return the nodes that may hold each block, those in doubt and those tried before last.

        First come those that said so, then the other replicas, each nearest first.
        """
        orders: dict[tuple[tuple[str, ...], int], list[str]] = {}
        for block in blocks:
            if (block.nodes, block.slot) not in orders:
                known = [members[name] for name in block.nodes if name in members]
                if view.strong:  # a former owner is sure to refuse
                    known = [one for one in known if one.shard == view.map.shard_of(block.slot)]
                holders = view.map.nearest(known, view.zone)
                names = [member.name for member in (*holders, *view.replicas_of(block.slot))]
                order = sorted(
                    dict.fromkeys(names),
                    key=lambda name: (self._health.doubted(name), name in tried),
                )
                orders[block.nodes, block.slot] = order
        return [orders[block.nodes, block.slot] for block in blocks]

    def _start(
        self, job: _Job, node: str, positions: Sequence[int], *, hedge: bool = False
    ) -> None:
        """Ask a node for blocks, in as many calls as the protocol wants."""
        again = job.plan.started(node, positions)
        if hedge:
            self._stats.hedges += 1
        elif again:
            self._stats.failovers += 1
        elif not job.is_rest:
            self._budgets.earn()
        for start in range(0, len(positions), limits.BATCH_ITEMS_MAX):
            batch = positions[start : start + limits.BATCH_ITEMS_MAX]
            reading = self._reading(job, node, batch)
            reading.hedged = hedge
            self._running[job.group.create_task(reading.run(job.end))] = reading

    def _reading(self, job: _Job, node: str, positions: Sequence[int]) -> Reading:
        owner = object()  # not the reading: a reference cycle would keep the destination alive

        def claim(position: int) -> bool:
            with self._lock:
                return job.plan.claim(position, owner)

        def done(position: int, outcome: MissReason | bool) -> None:
            with self._lock:
                job.plan.done(position, owner, outcome)
                if outcome is True:
                    self._nodes[position] = node
                elif outcome is False:
                    job.plan.yielded(node, position)

        blocks = {position: job.blocks[position] for position in positions}
        sink = Sink(job.destination, claim, done)
        return Reading(self._lines, job.members[node], job.call, blocks, sink)

    async def _wait(self, job: _Job) -> None:
        """Wait until an answer is over, or something else is to be done."""
        now = time.monotonic()
        timeout = max(min(job.end, now + _TICK_S, self._hedge_at(), job.plan.due()) - now, 0)
        if not self._running:
            await asyncio.sleep(timeout)
            return
        done, _ = await asyncio.wait(
            self._running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
        )
        for task in done:
            reading = self._running.pop(task)
            self._count(reading)
            error = None if task.cancelled() else task.result()
            if error is not None:
                self._note_silence(job, reading, error)
                self._take_error(job, reading, error)

    def _note_silence(self, job: _Job, reading: Reading, error: KvorumError) -> None:
        """An answer failed: keep a node in mind that fell silent, or can't be reached since."""
        name, unreached = reading.member.name, isinstance(error, UnavailableError)
        if reading.dropped or self._lines.plane.closed:
            return
        if reading.silent or (unreached and job.plan.is_silent(name)):
            wait_s = _UNREACHED_S if unreached else 0.0
            job.plan.fell_silent(name, reading.positions, time.monotonic() + wait_s)

    def _count(self, reading: Reading) -> None:
        """An answer is over: count what came of it."""
        self._bytes[reading.member.zone] += reading.bytes_by_transport.total()
        self._transports.update(reading.bytes_by_transport)
        self._stats.count_corrupt(reading.corrupt, reading.reported)

    def _take_error(self, job: _Job, reading: Reading, error: KvorumError) -> None:
        self._errors.append(error)
        if not self._retries.allows(error):
            job.plan.give_up(reading.positions)
        elif is_busy(error):
            wait_s = error.retry_after_s or _BUSY_S * random.uniform(0.5, 1.5)  # noqa: S311  # jitter
            until = time.monotonic() + wait_s
            if until < job.end:
                job.plan.postpone(reading.member.name, reading.positions, until)

    def _leave_stalled(self, job: _Job) -> None:
        """Give up on answers that made no progress for long, if their blocks can go elsewhere.

        If they can't, the same node is asked anew after a while: the connection may be dead.
        """
        now = time.monotonic()
        for task, reading in self._running.items():
            silent_s = now - reading.progress_at
            if reading.dropped or silent_s < self._stall_s:
                continue
            if not reading.silent:
                reading.silent = True
                self._health.stalled(reading.member.name)
            if silent_s >= _ANEW_STALLS * self._stall_s or job.plan.hedge(reading.positions):
                job.plan.fell_silent(reading.member.name, reading.positions, now)
                reading.drop()
                task.cancel()

    def _slow_at(self, reading: Reading) -> float:
        """Return when an answer that has not begun is slower than the node usually is."""
        return reading.started_at + self._health.of(reading.member.name).reads.hedge_delay_s

    def _is_slow(self, reading: Reading) -> bool:
        return not reading.begun and time.monotonic() >= self._slow_at(reading)

    def _hedge_at(self) -> float:
        """Return when the first answer that has not begun becomes slow."""
        waited_for = (r for r in self._running.values() if not (r.begun or r.hedged or r.dropped))
        return min(map(self._slow_at, waited_for), default=float("inf"))

    def _hedge(self, job: _Job) -> None:
        """Ask another replica beside those that have not begun to answer in their usual time."""
        for reading in list(self._running.values()):
            if reading.hedged or not self._is_slow(reading):
                continue
            reading.hedged = True
            for node, positions in job.plan.hedge(reading.positions).items():
                if self._hedges.spend():
                    self._start(job, node, positions, hedge=True)


class Settling:
    """Settles the fetches of one client.

    Args:
        coder: decodes blocks.
        lines: the ways to nodes.
        stats: counts.
    """

    def __init__(self, coder: Coder, lines: Lines, stats: ClientStats) -> None:
        self._coder = coder
        self._plane = lines.plane
        self._stats = stats

    def settle(self, call: FetchCall, outcome: FetchOutcome, get: GetCall) -> bool:
        """Decode what a fetch brought, and keep in its outcome what of that is intact.

        Called in any thread but that of the event loop.

        Args:
            call: the fetch.
            outcome: what it came to; changed.
            get: what its requests have in common.

        Returns:
            Whether all could be decoded; what could not is left to other replicas.
        """
        bad = self._coder.decode(call.destination, outcome.blocks)
        if not bad:
            return True
        senders: defaultdict[str, list[int]] = defaultdict(list)
        for position in bad:
            sender = outcome.sender(position)
            senders[sender].append(position)
            outcome.spoiled.setdefault(position, set()).add(sender)
        outcome.blocks, outcome.reason = bad[0], MissReason.CHECKSUM
        outcome.received = outcome.received.difference(bad)
        told = 0
        for name, positions in senders.items():
            member = get.view.holder((name,))
            if member is not None and self._report(member, call, positions, get):
                told += len(positions)
        self._stats.count_corrupt(len(bad), told)
        return False

    def _report(
        self, member: Member, call: FetchCall, positions: Sequence[int], get: GetCall
    ) -> bool:
        """Tell a node which of its blocks don't decode; return whether it took note.

        Only the bulk plane has a word for it. Nothing depends on it: the node looks at its copy
        again, and counts.
        """
        channel = self._plane.acquire(member, call.end)
        if channel is None:
            return False
        patience = Patience(call.end, self._plane.stall_s)
        begin, end = get.layers or (0, 0)
        blocks = [call.hit.blocks[position] for position in positions]
        items = [GetItem(b.key, get.part, b.group, b.slot, begin, end) for b in blocks]

        def tell(channel: Channel) -> bool:
            handle = channel.handle(get.view.namespace, get.view.fingerprint_digest, patience)
            body = pack_read(items)
            channel.ask(Opcode.REPORT, body, patience, handle=handle, count=len(items))
            return True

        try:
            return exchange.exchange(self._plane, member, channel, tell) or False
        except KvorumError:
            return False
