"""The coordinator's side of eventual-tier migration: sends each action to the shards' members."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvorum.node.control.cluster.channels import request_context
from kvorum.node.control.cluster.group import require_control
from kvorum.node.member.migration.context import MigrationContext, is_up, live_members
from kvorum.node.member.timers import scaled_s
from kvorum.placement.move_driver import Order
from kvorum.placement.moves import Action, MoveStep
from kvorum.placement.topology import Member
from kvorum.v1 import shard_pb2

CALL_S: Final = 50.0
"""RPC timeout: a few seconds of work, and the rest for the replication queues to drain."""


SYNC_TIMEOUT_S: Final = 5.0
"""Timeout for a node to apply a committed step."""
GRACE_S: Final = 35.0
"""How long the old owner keeps serving after every node knows the new one.

Clients that watch the topology are notified immediately; others poll every 30 seconds.
"""
MISSING_TOLERATED: Final = 16
"""Number of missing blocks that is attributed to concurrent writes."""

_DELETES: Final = shard_pb2.BringScope.BRING_SCOPE_DELETES
_ZONE: Final = shard_pb2.BringScope.BRING_SCOPE_ZONE
_ALL: Final = shard_pb2.BringScope.BRING_SCOPE_ALL
_PINS: Final = shard_pb2.BringScope.BRING_SCOPE_PINS


class MoveClient:
    """Client of `MoveService`. A failed RPC raises `KvorumError`."""

    def __init__(self, context: MigrationContext) -> None:
        self._channels = context.channels
        self._request_context = request_context(context.lifecycle.identity.map_digest)

    async def backfill(
        self, member: Member, order: Order, scope: shard_pb2.BringScope.ValueType, share: int = 1
    ) -> shard_pb2.BringResponse:
        """Have a member backfill the other shard, at 1/`share` of the rate limit."""
        request = shard_pb2.BringRequest(
            context=self._request_context, order=_order(order, share), scope=scope
        )
        peer = self._channels.peer(member)
        return await peer.call(peer.moves.Bring, request, CALL_S)

    async def drop_slots(self, member: Member, order: Order) -> shard_pb2.LeaveResponse:
        """Have a member drop a batch's slots."""
        request = shard_pb2.LeaveRequest(context=self._request_context, order=_order(order, 1))
        peer = self._channels.peer(member)
        return await peer.call(peer.moves.Leave, request, CALL_S)


def _order(order: Order, share: int) -> shard_pb2.MoveOrder:
    return shard_pb2.MoveOrder(
        batch=order.number,
        step=order.step,
        token=order.fence.token,
        serial=order.fence.serial,
        bytes_per_s=max(order.bytes_per_s // share, 1),
    )


class EventualMigrator:
    """The `TierMigrator` of the eventual tier."""

    def __init__(self, context: MigrationContext, client: MoveClient) -> None:
        self._served_slots = context.standing
        self._groups = context.groups
        self._live_members = partial(live_members, context)
        self._is_up = partial(is_up, context)
        self._client = client

    async def carry_out(self, order: Order) -> bool:
        """See `TierMigrator.carry_out`."""
        source, target, _ = order.batch
        match order.todo:
            case Action.AWAIT_MEMBERS:
                await self._wait_applied([*self._live_members(source), *self._live_members(target)])
            case Action.COPY_BLOCKS:
                self._live_members(target)  # raises if no target member is up
                await self._copy(order)
            case Action.COMPARE:
                self._live_members(target)  # raises if no target member is up
                await self._compare(order)
                for member in self._live_members(source):
                    await self._client.backfill(member, order, _PINS)
            case Action.AWAIT_REQUESTS:
                await self._wait_applied(
                    [member for member in self._served_slots.map.members if self._is_up(member)]
                )
                await asyncio.sleep(scaled_s(GRACE_S))
            case Action.DROP:
                await self._drop(order, target if order.step is MoveStep.CANCEL else source)
            case _:
                return False
        return True

    async def _wait_applied(self, members: Sequence[Member]) -> None:
        """Wait until `members` have applied the control group's current revision."""
        control = require_control(self._groups.control)
        wait_applied, revision = self._groups.client.wait_applied, control.machine.revision
        await asyncio.gather(*(wait_applied(one.name, revision, SYNC_TIMEOUT_S) for one in members))

    async def _copy(self, order: Order) -> None:
        """Send tombstones to all targets and blocks within each zone, with zones in parallel."""
        members = self._live_members(order.batch.source)

        async def copy(member: Member) -> None:
            await self._client.backfill(member, order, _DELETES)
            while (await self._client.backfill(member, order, _ZONE, len(members))).more:
                pass

        tasks = [asyncio.ensure_future(copy(member)) for member in members]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _compare(self, order: Order) -> None:
        """Backfill what is still missing, one member at a time so that no block is sent twice.

        Each round verifies the previous one. Rounds stop when only a few blocks are missing, or
        when their number stops falling because the target rejects them.
        """
        before: int | None = None
        while True:
            missing = 0
            for member in self._live_members(order.batch.source):
                more = True
                while more:
                    response = await self._client.backfill(member, order, _ALL)
                    missing, more = missing + response.entries, response.more
            if missing <= MISSING_TOLERATED or (before is not None and missing >= before):
                return
            before = missing

    async def _drop(self, order: Order, shard: int) -> None:
        """Have the members of a shard drop the batch's blocks, one member at a time."""
        for member in self._live_members(shard):
            while (await self._client.drop_slots(member, order)).more:
                pass
