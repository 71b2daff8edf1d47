"""GroupService: what other members ask of this node's consensus groups."""

from __future__ import annotations

import asyncio

from kvorum.consensus.machines import Kind
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.groups import Groups
from kvorum.node.groups.control_view import ControlUpdate
from kvorum.node.service.context import Authorizer
from kvorum.node.service.interceptor import Context, WatchStreams, remaining_s, send_update
from kvorum.v1 import group_pb2, group_pb2_grpc


class GroupService(group_pb2_grpc.GroupServiceServicer):
    """The handlers of `GroupService`.

    Args:
        gatekeeper: checks who calls.
        groups: this node's.
    """

    def __init__(self, gatekeeper: Authorizer, groups: Groups) -> None:
        self._gatekeeper = gatekeeper
        self._groups = groups
        self._followers = WatchStreams("followers", limits.MEMBERS_MAX)

    def end(self) -> None:
        """End what would never end by itself: the node goes."""
        self._followers.end()

    async def Propose(
        self, request: group_pb2.ProposeRequest, context: Context
    ) -> group_pb2.ProposeResponse:
        """Propose a command here."""
        self._gatekeeper.peer(request.context, context)
        group = self._groups.named(request.group)
        index, term, result = await group.propose(request.command, remaining_s())
        group.spread()  # the caller's replica waits for it
        return group_pb2.ProposeResponse(index=index, term=term, result=result)

    async def Barrier(
        self, request: group_pb2.BarrierRequest, context: Context
    ) -> group_pb2.BarrierResponse:
        """Confirm that this node leads."""
        self._gatekeeper.peer(request.context, context)
        group = self._groups.named(request.group)
        index = await group.confirm(remaining_s())
        group.spread()
        return group_pb2.BarrierResponse(index=index)

    async def Submit(
        self, request: group_pb2.SubmitRequest, context: Context
    ) -> group_pb2.SubmitResponse:
        """Carry a command out for a node that is no member."""
        self._gatekeeper.peer(request.context, context)
        group = self._groups.named(request.group)
        result = await group.submit(_kind(request.kind), request.body, remaining_s())
        return group_pb2.SubmitResponse(result=result.encode(), revision=group.machine.revision)

    async def Settle(
        self, request: group_pb2.SettleRequest, context: Context
    ) -> group_pb2.SettleResponse:
        """Wait until this node obeys the control group's state as of a revision."""
        self._gatekeeper.peer(request.context, context)
        view = self._groups.view
        async with asyncio.timeout(remaining_s()):
            await view.reached(request.revision)
        return group_pb2.SettleResponse(revision=view.revision)

    async def Follow(  # type: ignore[override]  # it writes, and returns nothing
        self, request: group_pb2.FollowRequest, context: Context
    ) -> None:
        """Tell of the control group's state, and of every change."""
        self._gatekeeper.peer(request.context, context)
        feeding = self._groups.feeding
        async with self._followers.one():
            async for step in feeding.steps(request.revision):
                await send_update(context, _message(step))


def _message(step: ControlUpdate) -> group_pb2.FollowResponse:
    changes = [
        group_pb2.ControlChange(
            revision=change.revision, kind=change.kind, name=change.name, value=change.value
        )
        for change in step.changes
    ]
    return group_pb2.FollowResponse(
        whole=step.whole, revision=step.revision, changes=changes, more=step.more
    )


def _kind(number: int) -> Kind:
    try:
        return Kind(number)
    except ValueError:
        raise InvalidArgumentError(
            f"there is no kind {number}", field="kind", limit="a kind of version 1"
        ) from None
