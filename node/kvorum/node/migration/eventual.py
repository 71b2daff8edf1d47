"""EventualMover: what moves need of the eventual tier, asked of the members of both shards.

MoveCalls: asks the members of shards to carry out what moves need, this node included.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

import grpc.aio

from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.node.cluster.membership import MemberState
from kvorum.node.migration.context import MigrationContext
from kvorum.placement import Action, Member, MoveStep
from kvorum.placement.move_driver import Order
from kvorum.v1 import common_pb2, shard_pb2, shard_pb2_grpc, status

CALL_S: Final = 50.0
"""Seconds that one call may take: a few for the work, the rest for what is in the pipes."""

AnswerT = TypeVar("AnswerT")

HEAR_S: Final = 5.0
"""Seconds that a node may take to hear of a step."""
REST_S: Final = 35.0
"""Seconds for which the old owner serves on, once every node knows the new one.

Clients hear from a node at once, and one that cannot be told asks every 30 seconds.
"""
FEW: Final = 16
"""Blocks that may seem to be lacking because they were stored just now."""

_DELETES: Final = shard_pb2.BringScope.BRING_SCOPE_DELETES
_ZONE: Final = shard_pb2.BringScope.BRING_SCOPE_ZONE
_ALL: Final = shard_pb2.BringScope.BRING_SCOPE_ALL


class MoveClient:
    """Calls of `MoveService`.

    Args:
        ground: what it stands on.
    """

    def __init__(self, ground: MigrationContext) -> None:
        self._channels = ground.channels
        self._identity = ground.lifecycle.identity
        self._stubs: dict[str, shard_pb2_grpc.MoveServiceAsyncStub] = {}

    async def bring(
        self, member: Member, order: Order, scope: shard_pb2.BringScope.ValueType, share: int = 1
    ) -> shard_pb2.BringResponse:
        """Have a member bring what the other shard lacks, with one of `share` shares of the rate.

        Raises:
            KvorumError: it does not, or not all of it.
        """
        request = shard_pb2.BringRequest(
            context=self._context(), order=_order(order, share), scope=scope
        )
        return await self._call(member, self._stub(member).Bring, request)

    async def leave(self, member: Member, order: Order, share: int = 1) -> shard_pb2.LeaveResponse:
        """Have a member let slots go.

        Raises:
            KvorumError: it does not.
        """
        request = shard_pb2.LeaveRequest(context=self._context(), order=_order(order, share))
        return await self._call(member, self._stub(member).Leave, request)

    async def _call(
        self,
        member: Member,
        method: Callable[..., Awaitable[AnswerT]],
        request: Any,  # noqa: ANN401  # the method's
    ) -> AnswerT:
        try:
            return await method(request, timeout=CALL_S, metadata=self._channels.metadata)
        except grpc.aio.AioRpcError as error:
            raise status.from_rpc_error(error, member.name) from error

    def _context(self) -> common_pb2.RequestContext:
        return common_pb2.RequestContext(
            protocol_version=limits.PROTOCOL_VERSION,
            map_digest=self._identity.map_digest,
        )

    def _stub(self, member: Member) -> shard_pb2_grpc.MoveServiceAsyncStub:
        stub = self._stubs.get(member.name)
        if stub is None:
            stub = shard_pb2_grpc.MoveServiceStub(self._channels.open(member))
            self._stubs[member.name] = stub
        return stub


def _order(order: Order, share: int) -> shard_pb2.MoveOrder:
    return shard_pb2.MoveOrder(
        batch=order.number,
        step=order.step,
        token=order.fence.token,
        serial=order.fence.serial,
        bytes_per_s=max(order.bytes_per_s // share, 1),
    )


class EventualMigrator:
    """Carries out the actions of the eventual tier, on the node that drives; see `Carrier`.

    Args:
        ground: what it stands on.
        calls: asks members.
    """

    def __init__(self, ground: MigrationContext, calls: MoveClient) -> None:
        self._map = ground.standing.map
        self._groups = ground.groups
        self._own = ground.lifecycle.identity.member
        self._membership = ground.membership
        self._calls = calls

    async def carry_out(self, order: Order) -> bool:
        """See `Carrier`."""
        source, target, _ = order.batch
        match order.todo:
            case Action.SETTLE:
                await self._heard([*self._up(source), *self._up(target)])
            case Action.CARRY:
                self._up(target)  # somebody must be there to take it
                await self._carry(order)
            case Action.COMPARE:
                self._up(target)  # somebody must be there to take it
                await self._compare(order)
            case Action.REST:
                await self._heard([one for one in self._map.members if self._is_up(one)])
                await asyncio.sleep(REST_S)
            case Action.DROP:
                await self._drop(order, target if order.step is MoveStep.CANCEL else source)
            case _:
                return False
        return True

    async def _heard(self, members: Sequence[Member]) -> None:
        """Wait until members act by what the control group has decided so far.

        Raises:
            KvorumError: one does not.
        """
        control = self._groups.control
        if control is None:
            raise UnavailableError("no replica of the control group is here", field="group")
        settle, revision = self._groups.calls.settle, control.machine.revision
        await asyncio.gather(*(settle(one.name, revision, HEAR_S) for one in members))

    async def _carry(self, order: Order) -> None:
        """Bring deletes to all, and each zone its blocks, all zones at once."""
        members = self._up(order.batch.source)

        async def carry(member: Member) -> None:
            await self._calls.bring(member, order, _DELETES)
            while (await self._calls.bring(member, order, _ZONE, len(members))).more:
                pass

        carrying = [asyncio.ensure_future(carry(member)) for member in members]
        try:
            await asyncio.gather(*carrying)
        finally:
            for task in carrying:
                task.cancel()

    async def _compare(self, order: Order) -> None:
        """Bring what is still lacking, one member after the other, so that none comes twice.

        What a round finds has arrived when the round is over; another one sees whether it stayed.
        A few are on their way at any time. If a round finds no less than the one before, the target
        doesn't want them.
        """
        before: int | None = None
        while True:
            lacking = 0
            for member in self._up(order.batch.source):
                more = True
                while more:
                    answer = await self._calls.bring(member, order, _ALL)
                    lacking, more = lacking + answer.entries, answer.more
            if lacking <= FEW or (before is not None and lacking >= before):
                return
            before = lacking

    async def _drop(self, order: Order, shard: int) -> None:
        """Have the members of a shard let go of what they hold, one after the other."""
        for member in self._up(shard):
            while (await self._calls.leave(member, order)).more:
                pass

    def _up(self, shard: int) -> list[Member]:
        """Return the members of a shard that answer, as far as is known.

        Raises:
            UnavailableError: there is none.
        """
        found = [one for one in self._map.shard_members(shard) if self._is_up(one)]
        if not found:
            raise UnavailableError(f"nobody of shard {shard} answers", field="shard")
        return found

    def _is_up(self, member: Member) -> bool:
        if member == self._own:
            return True
        return self._membership.state(member.name) is not MemberState.DOWN
