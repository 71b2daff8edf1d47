"""Store: sends blocks to the nearest replica that takes them, parts to the first that does.

The blocks of a segment go to one replica, in order, in batches. What that replica cannot take is
offered to the next one, until the deadline. On the eventual tier, a node that fell silent is asked
again and again while no other takes the blocks: it may only be busy.

A large prompt is sent in windows, in prompt order, so a store that runs out of time or capacity
leaves a usable prefix.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Final

from kvorum.client.buffers.sources import Source
from kvorum.client.ops.planner import Budget, may_help_elsewhere
from kvorum.client.results import StoredBlock, StoreOutcome
from kvorum.client.settings import ClientSettings, Transport
from kvorum.client.stats import ClientStats
from kvorum.client.transport.bulk.exchange import storing_at
from kvorum.client.transport.bulk.pool import Lines
from kvorum.client.transport.grpc_put import put_grpc
from kvorum.client.transport.messages import PutCall
from kvorum.client.transport.rpc import clear_tracebacks
from kvorum.core import limits
from kvorum.core.errors import (
    ArenaFullError,
    DeadlineError,
    InternalError,
    KvorumError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
    OutcomeUnknownError,
    QuotaError,
    UnavailableError,
)
from kvorum.core.keys import Chain
from kvorum.placement import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.bulk import REFUSED, PutResult
from kvorum.v1.frames import Frame

NO_CAPACITY: Final = (ArenaFullError, QuotaError)
"""Errors after which the rest of a prompt is not sent: no lookup could reach it."""

_GROUPS_MAX: Final = 4
_WINDOW_BYTES: Final = 16 << 20
_BUSY_S: Final = 0.03
_STAY_S: Final = (0.03, 0.06, 0.12, 0.25, 0.5)
"""Seconds before each time that parts are offered again to the node at which ranks meet."""
_STRONG: Final = 2
"""The tier whose groups are versions."""
_TAKEN: Final = {int(outcome): outcome for outcome in StoreOutcome if outcome != REFUSED}


@dataclass(slots=True)
class _Block:
    """One block to store.

    Attributes:
        index: position in the chain.
        bytes: its size.
        result: what became of it; None while that is open.
        error: why the last replica did not take it.
    """

    index: int
    bytes: int
    result: StoredBlock | None = None
    error: KvorumError | None = None


@dataclass(slots=True)
class _Group:
    """Blocks of one window with the same replicas.

    Attributes:
        replicas: where they may go, in this order.
        blocks: the blocks, in order.
        stand_ins: where else they may go, if none of the replicas can be reached.
        silent: nodes that said nothing when they were offered the blocks, by name.
        refusals: all other offers, which are bounded in number.
        window: number of the window.
    """

    replicas: tuple[Member, ...]
    blocks: list[_Block] = field(default_factory=list)
    stand_ins: tuple[Member, ...] = ()
    silent: dict[str, Member] = field(default_factory=dict)
    refusals: int = 0
    window: int = 0

    def open(self) -> list[_Block]:
        """Return the blocks whose result is open."""
        return [block for block in self.blocks if block.result is None]

    def waits_for(self, other: _Group) -> bool:
        """Return whether `other` must finish first: it is far ahead, or ahead on the same node."""
        ahead = self.window - other.window
        return ahead >= _GROUPS_MAX or (ahead > 0 and self.replicas[0] == other.replicas[0])

    def capacity_error(self) -> KvorumError | None:
        """Return the error of a finished group whose last block did not fit."""
        error = _result(self.blocks[-1]).error
        return error if isinstance(error, NO_CAPACITY) else None

    def error(self) -> KvorumError | None:
        """Return why the first open block that was offered was not taken."""
        return next((block.error for block in self.open() if block.error is not None), None)


@dataclass(frozen=True, slots=True)
class _Job:
    """What all batches of one store have in common."""

    call: PutCall
    chain: Chain
    source: Source
    end: float


class Store:
    """Stores blocks.

    Args:
        lines: the ways to nodes.
        retries: pays for retries.
        settings: waits and bounds.
        stats: counts.
    """

    def __init__(
        self, lines: Lines, retries: Budget, settings: ClientSettings, stats: ClientStats
    ) -> None:
        self._lines = lines
        self._caller = lines.caller
        self._health = lines.caller.health
        self._retries = retries
        self._settings = settings
        self._stats = stats

    async def run(
        self,
        call: PutCall,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        end: float,
    ) -> list[StoredBlock]:
        """Store blocks; never raises for a cluster in trouble.

        Args:
            call: what all calls of this store have in common.
            chain: keys of the prompt.
            source: the bytes of the blocks.
            indices: positions in the chain of the blocks to store, in order.
            end: when to stop, in seconds of the monotonic clock.
        """
        job, places = _Job(call, chain, source, end), asyncio.Semaphore(_GROUPS_MAX)
        groups = self._groups(job, indices)
        running: dict[asyncio.Task[None], _Group] = {}
        full: KvorumError | None = None
        async with asyncio.TaskGroup() as tasks:
            for group in groups:
                for task in [task for task, other in running.items() if group.waits_for(other)]:
                    await asyncio.wait((task,))
                    full = full or running.pop(task).capacity_error()
                if full is None:
                    running[tasks.create_task(self._store_group(group, job, places))] = group
                    continue
                for block in group.blocks:
                    block.error = full
        blocks = [block for group in groups for block in group.blocks]
        return [_result(block) for block in sorted(blocks, key=lambda block: block.index)]

    def _groups(self, job: _Job, indices: Sequence[int]) -> list[_Group]:
        """Group blocks by replicas, in windows of whole segments of at least `_WINDOW_BYTES`."""
        view, groups = job.call.view, dict[tuple[int, tuple[Member, ...]], _Group]()
        window = window_bytes = 0
        for slot, segment in groupby(indices, job.chain.slot):
            replicas = view.store_order(slot)
            if (window, replicas) not in groups:
                stand_ins = () if view.strong else view.stand_ins(slot)
                groups[window, replicas] = _Group(replicas, stand_ins=stand_ins, window=window)
            for index in segment:
                size = sum(job.source.frame_sizes(index - job.call.first_block))
                groups[window, replicas].blocks.append(_Block(index, size))
                window_bytes += size
            if window_bytes >= _WINDOW_BYTES:
                window, window_bytes = window + 1, 0
        return list(groups.values())

    async def _store_group(self, group: _Group, job: _Job, places: asyncio.Semaphore) -> None:
        """Offer the blocks of a group to one replica after the other, as often as is allowed."""
        tried: set[str] = set()
        while group.open() and (untried := await self._untried(group, tried, job)):
            async with places:  # for one offer: who waits for a silent node holds up nobody
                member = untried[0]
                if time.monotonic() >= job.end:
                    return
                if group.refusals or group.silent:
                    self._stats.failovers += 1
                else:
                    self._retries.earn()
                tried.add(member.name)
                asked_at = await self._offer(member, group, _shared(job, len(untried)))
            if not job.call.view.strong and self._is_silent(member, group, asked_at):
                group.silent[member.name] = member
                continue
            group.silent.pop(member.name, None)
            group.refusals += 1
            if group.silent and isinstance(group.error(), NotOwnerError | MapMismatchError):
                return  # a newer map helps, and no wait does

    async def _untried(self, group: _Group, tried: set[str], job: _Job) -> list[Member]:
        """Return whom to ask next; once all were asked, they have another turn after a pause."""
        attempts_max = self._settings.attempts_max
        if group.refusals < attempts_max and not self._may_retry(group):
            group.refusals = attempts_max
        order = self._candidates(group)
        untried = [member for member in order if member.name not in tried]
        if untried or not tried or not (order or group.refusals < attempts_max):
            return untried
        await self._pause(group, max(group.refusals, 1), job)
        tried.clear()
        if group.silent:  # the store goes on anyhow, and who was busy may not be any more
            group.refusals = min(group.refusals, attempts_max - 1)
        return self._candidates(group)

    def _candidates(self, group: _Group) -> list[Member]:
        """Return whom to ask. Who fell silent comes last, even if it seems to be down by now."""
        order = self._order(group) if group.refusals < self._settings.attempts_max else []
        if not group.silent or self._lines.plane.closed:
            return order
        return [*(one for one in order if one.name not in group.silent), *group.silent.values()]

    def _is_silent(self, member: Member, group: _Group, asked_at: float) -> bool:
        """Return whether a node said nothing to an offer for long, or can't be reached since."""
        error = group.error()
        if not isinstance(error, DeadlineError | UnavailableError) or self._lines.plane.closed:
            return False
        return (
            member.name in group.silent
            or time.monotonic() - asked_at >= self._settings.stall_s
            # It did not answer a probe, and its connections were closed.
            or isinstance(error.__cause__, asyncio.CancelledError)
        )

    async def _offer(self, member: Member, group: _Group, job: _Job) -> float:
        """Offer the blocks of a group to a replica; return when it was last asked, in seconds.

        Parts are offered again while its trouble may pass, for half of the time at most. Those of
        all ranks must meet at one node: if one rank went on to the next, and another came a moment
        later and stayed, none of the blocks would ever be whole.
        """
        asked_at = time.monotonic()
        stay_end = (asked_at + job.end) / 2
        await self._store_at(member, group.open(), job)
        for wait_s in _STAY_S if job.call.view.fingerprint.parts > 1 else ():
            if time.monotonic() + wait_s >= stay_end or not self._may_pass(member, group.error()):
                break
            await asyncio.sleep(wait_s)
            asked_at = time.monotonic()
            await self._store_at(member, group.open(), job)
        return asked_at

    def _may_pass(self, member: Member, error: KvorumError | None) -> bool:
        """Return whether a node may take in a moment what it refused, as a newborn one does."""
        if isinstance(error, UnavailableError):
            says_so = error.field == "namespace.name" or error.retry_after_s is not None
            return says_so or self._health.allows(member.name)
        return isinstance(error, NamespaceNotFoundError)

    def _may_retry(self, group: _Group) -> bool:
        """Return whether what one replica did not take may be offered to another one."""
        error = group.error()
        return error is None or self._retries.allows(error)

    async def _pause(self, group: _Group, attempt: int, job: _Job) -> None:
        """Every replica has refused: give them time before they are asked again."""
        hints = [block.error.retry_after_s for block in group.open() if block.error is not None]
        wait_s = max((hint for hint in hints if hint), default=_BUSY_S * 2**attempt)
        jitter = random.uniform(0.5, 1.5)  # noqa: S311  # spreads load, guards nothing
        await asyncio.sleep(max(min(wait_s * jitter, job.end - time.monotonic()), 0))

    def _order(self, group: _Group) -> list[Member]:
        """Return the nodes that are worth trying; those in doubt or draining come last."""
        now, health = time.monotonic(), self._health

        def misgivings(member: Member) -> bool:
            return health.doubted(member.name) or health.of(member.name).draining_until > now

        allowed = [member for member in group.replicas if health.allows(member.name)]
        allowed = allowed or [member for member in group.stand_ins if health.allows(member.name)]
        return sorted(allowed, key=misgivings)

    async def _store_at(self, member: Member, blocks: Sequence[_Block], job: _Job) -> None:
        for batch in self._batches(blocks):
            indices = [block.index for block in batch]
            try:
                results = await self._put_bulk(member, indices, job)
                if results is None:
                    results = await self._put(member, indices, job)
            except KvorumError as error:
                for block in batch:
                    _fail(block, error)
                return
            for block, result in zip(batch, results, strict=True):
                _take(block, result)

    async def _put_bulk(
        self, member: Member, indices: Sequence[int], job: _Job
    ) -> Sequence[PutResult] | None:
        """Store blocks over the bulk plane; None if gRPC has to do.

        Raises:
            KvorumError: what the node answered, or that it was too slow.
        """
        plane, health = self._lines.plane, self._health
        storing = storing_at(plane, member, job.call, job.end)
        if not storing.possible:
            return None
        try:
            results = await plane.threads.work(
                lambda: storing.run(job.chain, job.source, indices), storing.grip
            )
        except KvorumError as error:
            if isinstance(error, DeadlineError):
                health.stalled(member.name)
            self._caller.failed(member.name, error)
            raise
        finally:
            self._stats.count_stored_bytes(member.zone, storing.sent)
        if results is not None:
            health.of(member.name).breaker.record_success()
        return results

    async def _put(self, member: Member, indices: Sequence[int], job: _Job) -> Sequence[PutResult]:
        """Store blocks over gRPC.

        Raises:
            KvorumError: what the node answered, or what became of the call.
        """
        opening = await job.call.opening(job.chain, job.source, indices)
        payload = self._counted(member.zone, job.call.payload(job.source, indices))
        strong = job.call.view.strong
        stall_s = self._settings.stall_of(strong=strong)
        return await put_grpc(
            self._caller, member, opening, payload, job.end, stall_s, strong=strong
        )

    def _counted(
        self, zone: str, payload: Iterable[Frame[cache_pb2.PutRequest]]
    ) -> Iterator[Frame[cache_pb2.PutRequest]]:
        for frame in payload:
            yield frame
            sent = sum(piece.nbytes for piece in frame.pieces)
            self._stats.count_stored_bytes(zone, {Transport.GRPC.value: sent})

    def _batches(self, blocks: Sequence[_Block]) -> Iterator[list[_Block]]:
        batch: list[_Block] = []
        size = 0
        for block in blocks:
            full = len(batch) == limits.BATCH_ITEMS_MAX
            if batch and (full or size + block.bytes > self._settings.put_batch_bytes):
                yield batch
                batch, size = [], 0
            batch.append(block)
            size += block.bytes
        if batch:
            yield batch


def _shared(job: _Job, replicas: int) -> _Job:
    """Return the job with one replica's share of the time.

    A replica of the strong tier that is cut off from the others may only find out by waiting.
    """
    return replace(job, end=shared_end(job.end, replicas)) if job.call.view.strong else job


def shared_end(end: float, replicas: int) -> float:
    """Return when one of several replicas has had its share of the time until `end`."""
    now = time.monotonic()
    return now + max(end - now, 0.0) / replicas


def _take(block: _Block, result: PutResult) -> None:
    stored = stored_block(block.index, result)
    if stored is not None:
        block.result = stored
    else:
        _fail(block, result.error or InternalError("the node did not say why it refused"))


def ended_block(index: int, result: PutResult) -> StoredBlock | None:
    """Return what became of a block; None if it is sure to be as if it had not been offered."""
    if isinstance(result.error, OutcomeUnknownError):
        return _refused(index, result.error)
    return stored_block(index, result)


def stored_block(index: int, result: PutResult) -> StoredBlock | None:
    """Return what became of a block that a node took; None if it did not take it."""
    outcome, _, tier, group, zones, replicas = result
    taken = _TAKEN.get(outcome)
    if taken is None:
        return None
    version = group if tier == _STRONG else 0
    return StoredBlock(index, taken, None, group, zones, replicas, version)


def _fail(block: _Block, error: KvorumError) -> None:
    clear_tracebacks(error)
    block.error = error
    if not may_help_elsewhere(error):
        block.result = _refused(block.index, error)


def _refused(index: int, error: KvorumError) -> StoredBlock:
    return StoredBlock(index=index, outcome=StoreOutcome.REFUSED, error=error)


def _result(block: _Block) -> StoredBlock:
    if block.result is not None:
        return block.result
    error = block.error or UnavailableError("no replica of the block's slot can be reached")
    return _refused(block.index, error)
