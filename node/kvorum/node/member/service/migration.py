"""The gRPC services for slot migration.

`ShardService` serves operators. `MoveService` (eventual tier) and `PassageService` (strong tier)
serve the migration coordinator.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from functools import partial
from typing import Final

from kvorum.consensus.machines.shard import slot_export
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.core import limits
from kvorum.core.pacing.rate_limiter import UNLIMITED_BYTES_PER_S
from kvorum.core.validation import check_count, check_range
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import ConcurrencyLimit, Context, remaining_s
from kvorum.node.member.migration.coordinator import Rebalancer, RebalanceTarget
from kvorum.node.member.migration.executor import MigrationExecutor
from kvorum.node.member.migration.pins import find_pins, pin_usage
from kvorum.node.member.replication.comparison import stored_groups
from kvorum.node.member.replication.throttle import NodeThrottle
from kvorum.node.member.strong.tier import StrongHost
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.moves import BATCH_SLOTS_MAX
from kvorum.v1 import shard_pb2, shard_pb2_grpc, strong_pb2, strong_pb2_grpc

BYTES_PER_S_MAX: Final = UNLIMITED_BYTES_PER_S

BARRIER_S: Final = 5.0
EXPORTS_MAX: Final = 16
"""Concurrent exports. Each lasts until its caller has imported all pages."""
FETCH_SHARE: Final = 0.9
"""Share of a call's remaining time that is spent fetching payloads."""
ROWS_MIN: Final = 512
"""Rows collected before packing, because one section may have few for the requested slots."""
STEP_ENTRIES: Final = 4_096
"""Entries scanned between yields to the event loop."""
_BYTES_PER_S_MAX: Final = 1 << 50
_STRONG_SENDER: Final = "strong tier"
"""Fetches of strong payloads count as one sender in the node's throttle."""


class ShardService(shard_pb2_grpc.ShardServiceServicer):
    """Handlers of `ShardService`."""

    def __init__(self, authorizer: Authorizer, rebalancer: Rebalancer) -> None:
        self._authorizer = authorizer
        self._rebalancer = rebalancer

    async def Rebalance(
        self, request: shard_pb2.RebalanceRequest, context: Context
    ) -> shard_pb2.RebalanceResponse:
        """Plan and start a rebalance."""
        self._authorizer.admin(request.context, context)
        check_count(request.add, limits.SHARDS_MAX, "add", low=0)
        check_count(request.remove, limits.SHARDS_MAX, "remove", low=0)
        check_range(request.bytes_per_s, 0, BYTES_PER_S_MAX, "bytes_per_s")
        goal = RebalanceTarget(
            request.add, request.remove, dict(request.weights), request.bytes_per_s, request.fence
        )
        planned = await self._rebalancer.rebalance(goal, remaining_s(), dry_run=request.dry_run)
        slots = Counter[tuple[int, int]]()
        for batch in planned:
            slots[batch.source, batch.target] += len(batch.slots)
        return shard_pb2.RebalanceResponse(
            moves=[
                shard_pb2.PlannedMove(source=source, target=target, slots=count)
                for (source, target), count in sorted(slots.items())
            ]
        )

    async def GetMoves(
        self, request: shard_pb2.GetMovesRequest, context: Context
    ) -> shard_pb2.GetMovesResponse:
        """Return the progress of the latest plan."""
        self._authorizer.admin(request.context, context)
        return await self._rebalancer.state(remaining_s())

    async def ThrottleMoves(
        self, request: shard_pb2.ThrottleMovesRequest, context: Context
    ) -> shard_pb2.ThrottleMovesResponse:
        """Set the migration rate limit."""
        self._authorizer.admin(request.context, context)
        check_range(request.bytes_per_s, 1, BYTES_PER_S_MAX, "bytes_per_s")
        await self._rebalancer.throttle(request.bytes_per_s, remaining_s())
        return shard_pb2.ThrottleMovesResponse()

    async def CancelMoves(
        self, request: shard_pb2.CancelMovesRequest, context: Context
    ) -> shard_pb2.CancelMovesResponse:
        """Cancel migration batches."""
        self._authorizer.admin(request.context, context)
        check_count(request.batches, limits.SLOTS, "batches", low=0)
        count = await self._rebalancer.cancel(request.batches, remaining_s(), fence=request.fence)
        return shard_pb2.CancelMovesResponse(batches=count)


class MoveService(shard_pb2_grpc.MoveServiceServicer):
    """Handlers of `MoveService`. `tenant_quotas` is updated in place."""

    def __init__(
        self,
        authorizer: Authorizer,
        executor: MigrationExecutor,
        throttle: NodeThrottle,
        driver: EngineClient,
        tenant_quotas: Mapping[str, int],
    ) -> None:
        self._tenant_quotas = tenant_quotas
        self._driver = driver
        self._throttle = throttle
        self._authorizer = authorizer
        self._executor = executor

    async def Bring(
        self, request: shard_pb2.BringRequest, context: Context
    ) -> shard_pb2.BringResponse:
        """Backfill the other shard of a batch."""
        self._authorizer.peer(request.context, context)
        result = await self._executor.backfill(request.order, request.scope)
        return shard_pb2.BringResponse(entries=result.entries, more=result.more)

    async def Leave(
        self, request: shard_pb2.LeaveRequest, context: Context
    ) -> shard_pb2.LeaveResponse:
        """Drop the slots of a batch."""
        self._authorizer.peer(request.context, context)
        return shard_pb2.LeaveResponse(more=await self._executor.drop_slots(request.order))

    async def GetPace(
        self, request: shard_pb2.GetPaceRequest, context: Context
    ) -> shard_pb2.GetPaceResponse:
        """Return the rate at which this node accepts blocks from the caller."""
        self._authorizer.peer(request.context, context)
        return self._throttle.pace(request)

    async def GetGroups(
        self, request: shard_pb2.GetGroupsRequest, context: Context
    ) -> shard_pb2.GetGroupsResponse:
        """Return the part groups of the requested blocks that this node has."""
        self._authorizer.peer(request.context, context)
        return await stored_groups(self._driver, request)

    async def GetPinUsage(
        self, request: shard_pb2.GetPinUsageRequest, context: Context
    ) -> shard_pb2.GetPinUsageResponse:
        """Return this node's limits on pins, and the pinned bytes under each."""
        self._authorizer.peer(request.context, context)
        return await pin_usage(self._driver, self._tenant_quotas)

    async def FindPins(
        self, request: shard_pb2.FindPinsRequest, context: Context
    ) -> shard_pb2.FindPinsResponse:
        """Return which of the requested blocks this node has pinned."""
        self._authorizer.peer(request.context, context)
        return await find_pins(self._driver, request)


class PassageService(strong_pb2_grpc.PassageServiceServicer):
    """Handlers of `PassageService`."""

    def __init__(self, authorizer: Authorizer, host: StrongHost, throttle: NodeThrottle) -> None:
        self._throttle = throttle
        self._authorizer = authorizer
        self._host = host
        self._exports = ConcurrencyLimit("exports", EXPORTS_MAX)

    async def ExportSlots(  # type: ignore[override]  # uses context.write
        self, request: strong_pb2.ExportSlotsRequest, context: Context
    ) -> None:
        """Stream the slots' entries: all of them, or those changed after a revision."""
        self._authorizer.peer(request.context, context)
        _check_slots(request.slots)
        group = self._host.tier.context.group
        with self._exports.enter():
            await group.barrier(BARRIER_S)
            await _export(request, group.machine, context)

    async def FetchSlots(
        self, request: strong_pb2.FetchSlotsRequest, context: Context
    ) -> strong_pb2.FetchSlotsResponse:
        """Fetch the slots' payloads that this member lacks."""
        self._authorizer.peer(request.context, context)
        _check_slots(request.slots)
        check_range(request.bytes_per_s, 1, _BYTES_PER_S_MAX, "bytes_per_s")
        tier, end = self._host.tier, time.monotonic() + remaining_s() * FETCH_SHARE
        await tier.context.group.barrier(min(remaining_s(), BARRIER_S))
        rate = partial(self._fetch_rate, request.bytes_per_s)
        on_fetched = partial(self._throttle.accept, _STRONG_SENDER)
        missing = await tier.migration_fetcher.fetch(set(request.slots), rate, end, on_fetched)
        return strong_pb2.FetchSlotsResponse(missing=missing)

    def _fetch_rate(self, limit_bytes_per_s: int) -> int:
        bytes_per_s = min(limit_bytes_per_s, self._throttle.accept(_STRONG_SENDER))
        self._throttle.record_migration(bytes_per_s)
        return bytes_per_s


async def _export(
    request: strong_pb2.ExportSlotsRequest, machine: ShardMachine, context: Context
) -> None:
    """Stream the requested entries. Call it directly after a read barrier."""
    slots = slot_export.encode_slot_set(request.slots)
    # Changes made during the scan may or may not be included; the next export covers them.
    head = strong_pb2.ExportSlotsResponse(revision=machine.revision)
    if not request.after_revision:
        await context.write(head)
        async for kind, rows in _all_rows(machine, slots):
            await _send(context, kind, rows)
        return
    changes = slot_export.changes_since(machine, request.after_revision, slots)
    if changes is None:
        head = strong_pb2.ExportSlotsResponse(outrun=True)
    await context.write(head)
    for kind, rows in changes or ():
        await _send(context, kind, rows)


async def _all_rows(
    machine: ShardMachine, slots: frozenset[bytes]
) -> AsyncIterator[slot_export.Rows]:
    """Yield all entries in `slots`, yielding to the event loop periodically."""
    waiting: dict[int, list[slot_export.Row]] = {slot_export.BLOCK: [], slot_export.NAMED: []}
    scanned = 0
    for number in range(slot_export.SECTIONS):
        kind, rows = slot_export.read_section(machine, number, slots)
        waiting[kind] += rows
        if len(waiting[kind]) >= ROWS_MIN:
            yield kind, waiting[kind]
            waiting[kind] = []
        scanned += slot_export.section_size(machine, number)
        if scanned >= STEP_ENTRIES:
            scanned = 0
            await asyncio.sleep(0)
    for kind, rows in waiting.items():
        yield kind, rows


async def _send(context: Context, kind: int, rows: Iterable[slot_export.Row]) -> None:
    for page in slot_export.pack_pages(kind, rows):
        await context.write(strong_pb2.ExportSlotsResponse(page=page))


def _check_slots(slots: Collection[int]) -> None:
    check_count(slots, BATCH_SLOTS_MAX, "slots")
    for slot in slots:
        check_range(slot, 0, limits.SLOTS - 1, "slots")
