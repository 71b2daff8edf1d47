"""Stores blocks on the event loop, with failover between replicas.

The blocks of a segment go to one replica, in order and in batches. What it rejects goes to the
replica that `StorePlan` picks next, until the deadline. So do the blocks of a replica that hangs:
its transfer is aborted first, so that it is never applied beside the new one.
A large prompt is sent in windows, in prompt order, so a store that runs out of time or capacity
leaves a usable prefix.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import count, groupby, repeat
from typing import Final

from kvorum.client.buffers.sources import Source
from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.config.settings import Transport
from kvorum.client.ops.outcomes import OutcomeResolver
from kvorum.client.ops.planner.budgets import can_fail_over
from kvorum.client.ops.planner.requests import RequestPlanner
from kvorum.client.ops.planner.store import StorePlan
from kvorum.client.transport.bulk.sessions import Transports
from kvorum.client.transport.bulk.strong_put import open_put
from kvorum.client.transport.grpc_blocks import batch_for_put, put_grpc
from kvorum.client.transport.store_messages import PutContext
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import StoredBlock, StoreOutcome
from kvorum.core import limits
from kvorum.core.errors import (
    ArenaFullError,
    DeadlineError,
    DrainingError,
    InternalError,
    KvorumError,
    OutcomeUnknownError,
    QuotaError,
    UnavailableError,
)
from kvorum.core.keys import Chain
from kvorum.core.structures.columns import records
from kvorum.placement.tenancy import STRONG
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame
from kvorum.wire.connections.executor import CancelHandle
from kvorum.wire.exceptions import clear_tracebacks
from kvorum.wire.frames.writes import REFUSED, PutResult

NO_CAPACITY: Final = (ArenaFullError, QuotaError)
"""Errors after which the rest of a prompt is not sent: no lookup could reach it."""

_GROUPS_MAX: Final = 4
_WINDOW_BYTES: Final = 16 << 20
_WINDOW_BLOCKS: Final = 16
"""Also a minimum on the eventual tier, so that a window of large blocks can be striped."""
_ACCEPTED: Final = {int(outcome): outcome for outcome in StoreOutcome if outcome != REFUSED}


@dataclass(slots=True)
class _Block:
    """One block to store: its final `result`, or the last `error` while it is pending."""

    index: int
    bytes: int
    result: StoredBlock | None = None
    error: KvorumError | None = None


@dataclass(slots=True)
class _Group:
    """Blocks of one window that have the same replicas."""

    plan: StorePlan
    blocks: list[_Block] = field(default_factory=list)
    window: int = 0

    def pending(self) -> list[_Block]:
        """Return the blocks without a result."""
        return [block for block in self.blocks if block.result is None]

    def waits_for(self, other: _Group) -> bool:
        """Return whether `other` must finish first: it is far ahead, or ahead on the same node."""
        ahead = self.window - other.window
        return ahead >= _GROUPS_MAX or (
            ahead > 0 and self.plan.replicas[0] == other.plan.replicas[0]
        )

    def capacity_error(self) -> KvorumError | None:
        """Return the error of a finished group whose last block did not fit."""
        error = _result(self.blocks[-1]).error
        return error if isinstance(error, NO_CAPACITY) else None

    def error(self) -> KvorumError | None:
        """Return the error of the first pending block that has one."""
        return next((block.error for block in self.pending() if block.error is not None), None)


@dataclass(frozen=True, slots=True)
class _Job:
    context: PutContext
    chain: Chain
    source: Source
    deadline: float
    candidates: Sequence[Member] = ()  # of the current attempt, including its node
    final_deadline: float = 0.0  # of the whole store, during an attempt


class StoreRunner:
    """Runs stores on the event loop."""

    def __init__(
        self, transports: Transports, planner: RequestPlanner, hangs: HangDetector
    ) -> None:
        self._rpc, self._bulk = transports
        self._planner = planner
        self._hangs = hangs
        self._resolver = OutcomeResolver(self._rpc, hangs)

    async def run(
        self,
        context: PutContext,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        deadline: float,
    ) -> list[StoredBlock]:
        """Store the blocks at `indices`, in ascending order; cluster failures never raise."""
        job, slots = _Job(context, chain, source, deadline), asyncio.Semaphore(_GROUPS_MAX)
        groups = self._groups(job, indices)
        running: dict[asyncio.Task[None], _Group] = {}
        full: KvorumError | None = None
        async with asyncio.TaskGroup() as tasks:
            for group in groups:
                for task in [task for task, other in running.items() if group.waits_for(other)]:
                    await asyncio.wait((task,))
                    full = full or running.pop(task).capacity_error()
                if full is None:
                    running[tasks.create_task(self._store_group(group, job, slots))] = group
                    continue
                for block in group.blocks:
                    block.error = full
        blocks = [block for group in groups for block in group.blocks]
        return [_result(block) for block in sorted(blocks, key=lambda block: block.index)]

    def _groups(self, job: _Job, indices: Sequence[int]) -> list[_Group]:
        """Group blocks by replicas, in windows of whole segments of at least `_WINDOW_BYTES`."""
        meta, groups = job.context.meta, dict[tuple[int, tuple[Member, ...]], _Group]()
        window = window_bytes = window_blocks = 0
        for slot, segment in groupby(indices, job.chain.slot):
            replicas = meta.store_order(slot)
            if (window, replicas) not in groups:
                fallback_nodes = () if meta.strong else meta.fallback_nodes(slot)
                plan = StorePlan(
                    self._planner, replicas, fallback_nodes, meta.strong, meta.home is not None
                )
                groups[window, replicas] = _Group(plan, window=window)
            for index in segment:
                size = sum(job.source.frame_sizes(index - job.context.first_block))
                groups[window, replicas].blocks.append(_Block(index, size))
                window_bytes, window_blocks = window_bytes + size, window_blocks + 1
            if window_bytes >= _WINDOW_BYTES and (meta.strong or window_blocks >= _WINDOW_BLOCKS):
                window, window_bytes, window_blocks = window + 1, 0, 0
        return list(groups.values())

    async def _store_group(self, group: _Group, job: _Job, slots: asyncio.Semaphore) -> None:
        """Send a group to one replica after another until it is stored or out of attempts."""
        plan, bulk = group.plan, self._bulk
        while group.pending():
            nodes = plan.untried(group.error(), time.monotonic(), closed=bulk.closed)
            if nodes is None:
                await self._pause(group, job)
                nodes = plan.next_round(time.monotonic(), closed=bulk.closed)
            if not nodes:
                return
            async with slots:  # held per attempt, so backing off does not block other groups
                if (now := time.monotonic()) >= job.deadline:
                    return
                plan.started(nodes[0])
                deadline = self._planner.store_deadline(
                    job.context.meta, job.deadline, len(nodes), now
                )
                attempt = replace(
                    job, deadline=deadline, candidates=nodes, final_deadline=job.deadline
                )
                elapsed_s = await self._send_group(nodes[0], group, attempt)
            if not plan.ended(nodes[0], group.error(), elapsed_s, closed=bulk.closed):
                return

    async def _pause(self, group: _Group, job: _Job) -> None:
        wait_s = group.plan.pause_s(block.error for block in group.pending() if block.error)
        await asyncio.sleep(max(min(wait_s, job.deadline - time.monotonic()), 0))

    async def _send_group(self, member: Member, group: _Group, job: _Job) -> float:
        """Send a group to one replica; return the duration of the last request.

        Multi-part blocks retry the same node for up to half the remaining time.
        """
        sent_at = time.monotonic()
        retry_until = (sent_at + job.deadline) / 2
        await self._store_at(member, group.pending(), job)
        for retry in count() if job.context.meta.fingerprint.parts > 1 else ():
            wait_s = group.plan.same_node_wait_s(member, group.error(), retry)
            if time.monotonic() + wait_s >= retry_until:
                break
            await asyncio.sleep(wait_s)
            sent_at = time.monotonic()
            await self._store_at(member, group.pending(), job)
        return time.monotonic() - sent_at

    async def _store_at(self, member: Member, blocks: Sequence[_Block], job: _Job) -> None:
        for batch in self._batches(blocks):
            indices = [block.index for block in batch]
            try:
                results = await self._put(member, indices, job)
            except KvorumError as error:
                for block in batch:
                    _fail(block, error)
                return
            for block, result in zip(batch, results, strict=True):
                _apply_result(block, result)
                self._rpc.write_ids.observe(result.error)
            if job.context.meta.strong and isinstance(
                results[-1].error, UnavailableError | OutcomeUnknownError
            ):
                return
            if job.context.meta.strong and results[-1].outcome != REFUSED:
                # Cutting off a node that makes progress would only leave unknown outcomes.
                deadline = self._planner.store_deadline(
                    job.context.meta, job.final_deadline, len(job.candidates), time.monotonic()
                )
                job = replace(job, deadline=deadline)

    async def _put(self, member: Member, indices: Sequence[int], job: _Job) -> Sequence[PutResult]:
        """Send one batch, and resolve its unknown outcomes."""
        attempt = WriteAttempt(self._rpc.write_ids, member, job.final_deadline)
        job = replace(job, context=job.context._replace(attempt=attempt))
        with closing(attempt):
            try:
                results = await self._put_bulk(member, indices, job)
                if results is None:
                    results = await self._put_grpc(member, indices, job)
            except OutcomeUnknownError as error:
                if not attempt.requests:
                    raise
                results = [PutResult(REFUSED, error)] * len(indices)
            if not attempt.requests:
                return results
            by_index = dict(zip(indices, results, strict=True))
            unknown = [at for at in indices if isinstance(by_index[at].error, OutcomeUnknownError)]
            by_index |= await self._resolver.resolve(job.context.meta, attempt, unknown)
            return list(by_index.values())

    async def resume(
        self, meta: ClusterMetadata, attempt: WriteAttempt, results: dict[int, StoredBlock]
    ) -> None:
        """Resolve the unknown outcomes of another thread's attempt; remove the results to retry."""
        unknown = [at for at, one in results.items() if isinstance(one.error, OutcomeUnknownError)]
        with closing(attempt):
            for index, result in (await self._resolver.resolve(meta, attempt, unknown)).items():
                del results[index]
                if (stored := accepted_result(index, result)) is not None:
                    results[index] = stored

    async def _put_bulk(
        self, member: Member, indices: Sequence[int], job: _Job
    ) -> Sequence[PutResult] | None:
        """Store over the bulk protocol; None to fall back to gRPC."""
        if job.context.meta.strong:
            first = job.context.first_block
            size_bytes = sum(sum(job.source.frame_sizes(index - first)) for index in indices)
            if batch_for_put(self._rpc, member, size_bytes):
                return None  # concurrent small stores share a gRPC message
        bulk, health = self._bulk, self._planner.health
        is_hung = self._hangs.checker(member, job.candidates, strong=job.context.meta.strong)
        put = open_put(bulk, member, job.context, job.deadline, is_hung)
        if not put.available:
            return None
        put.cancel_handle = CancelHandle()
        try:
            results = await bulk.executor.run_transfer(
                lambda: put.run(job.chain, job.source, indices), put.cancel_handle
            )
        except KvorumError as error:
            if isinstance(error, DeadlineError):
                health.record_stall(member.name)
            self._rpc.record_failure(member.name, error)
            raise
        finally:
            self._planner.stats.count_stored_bytes(member.zone, put.sent)
        if results and not any(isinstance(one.error, OutcomeUnknownError) for one in results):
            health.of(member.name).breaker.record_success()
        # Unlike gRPC, the bulk plane reports a drain in the blocks' results.
        if results and isinstance(results[-1].error, DrainingError):
            self._rpc.record_failure(member.name, results[-1].error)
        return results

    async def _put_grpc(
        self, member: Member, indices: Sequence[int], job: _Job
    ) -> Sequence[PutResult]:
        opening = await job.context.open_message(job.chain, job.source, indices)
        strong = job.context.meta.strong
        stall_s = self._planner.settings.stall_of(strong=strong)
        async with self._hangs.watch(member, job.candidates, abandon=not strong) as progress:
            payload = self._counted(member.zone, job.context.payload(job.source, indices), progress)
            return await put_grpc(
                self._rpc, member, opening, payload, job.deadline, stall_s, strong=strong
            )

    def _counted(
        self,
        zone: str,
        payload: Iterable[Frame[cache_pb2.PutRequest]],
        progress: Callable[[], None],
    ) -> Iterator[Frame[cache_pb2.PutRequest]]:
        for frame in payload:
            yield frame
            progress()
            sent = sum(piece.nbytes for piece in frame.pieces)
            self._planner.stats.count_stored_bytes(zone, {Transport.GRPC.value: sent})

    def _batches(self, blocks: Sequence[_Block]) -> Iterator[list[_Block]]:
        batch: list[_Block] = []
        size = 0
        for block in blocks:
            full = len(batch) == limits.BATCH_ITEMS_MAX
            if batch and (full or size + block.bytes > self._planner.settings.put_batch_bytes):
                yield batch
                batch, size = [], 0
            batch.append(block)
            size += block.bytes
        if batch:
            yield batch


def _apply_result(block: _Block, result: PutResult) -> None:
    stored = accepted_result(block.index, result)
    if stored is not None:
        block.result = stored
    else:
        _fail(block, result.error or InternalError("the node rejected the block without an error"))


def final_result(index: int, result: PutResult) -> StoredBlock | None:
    """Return a block's final result; None if it certainly was not stored and may be retried."""
    if isinstance(result.error, OutcomeUnknownError):
        return _refused(index, result.error)
    return accepted_result(index, result)


def accepted_results(
    indices: Sequence[int], results: Sequence[PutResult]
) -> list[StoredBlock] | None:
    """Return `accepted_result` of each block; None unless the node accepted all."""
    if len(results) != len(indices):
        return None
    outcomes, _, tiers, groups, zones, replicas = zip(*results, strict=True)
    if not _ACCEPTED.keys() >= set(outcomes) or len(set(tiers)) > 1:
        return None
    versions = groups if tiers[0] == STRONG else repeat(0)
    accepted = map(_ACCEPTED.__getitem__, outcomes)
    fields = zip(indices, accepted, repeat(None), groups, zones, replicas, versions)
    return records(StoredBlock, fields)


def accepted_result(index: int, result: PutResult) -> StoredBlock | None:
    """Return the result of a block that the node accepted; None if it was rejected."""
    outcome, _, tier, group, zones, replicas = result
    accepted = _ACCEPTED.get(outcome)
    if accepted is None:
        return None
    version = group if tier == STRONG else 0
    return StoredBlock(index, accepted, None, group, zones, replicas, version)


def _fail(block: _Block, error: KvorumError) -> None:
    clear_tracebacks(error)
    block.error = error
    if not can_fail_over(error):
        block.result = _refused(block.index, error)


def _refused(index: int, error: KvorumError) -> StoredBlock:
    return StoredBlock(index=index, outcome=StoreOutcome.REFUSED, error=error)


def _result(block: _Block) -> StoredBlock:
    if block.result is not None:
        return block.result
    error = block.error or UnavailableError("no replica of the block's slot is reachable")
    return _refused(block.index, error)
