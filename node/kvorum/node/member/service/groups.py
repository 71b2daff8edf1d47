"""`GroupService`: gives other members access to this node's consensus groups."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from kvorum.consensus.machines.command import Kind, Result
from kvorum.consensus.machines.control.commands import decode_join_node
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.control.cluster.control_view import ControlUpdate
from kvorum.node.control.cluster.group import CONTROL, require_control
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import Context, WatchStreams, remaining_s, send_update
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.member_changes import MemberChange
from kvorum.placement.hosts.grants import Scope
from kvorum.v1 import group_pb2, group_pb2_grpc


class GroupService(group_pb2_grpc.GroupServiceServicer):
    """Handlers of `GroupService`."""

    def __init__(
        self,
        authorizer: Authorizer,
        groups: Groups,
        salt: Callable[[str], bytes],
        hosts: HostRegistry,
    ) -> None:
        self._hosts = hosts
        self._salt = salt
        self._authorizer = authorizer
        self._groups = groups
        self._followers = WatchStreams("followers", limits.MEMBERS_MAX)

    def end(self) -> None:
        """Close all `Follow` streams."""
        self._followers.close()

    async def Propose(
        self, request: group_pb2.ProposeRequest, context: Context
    ) -> group_pb2.ProposeResponse:
        """Propose a command that a follower forwarded."""
        self._authorizer.peer(request.context, context)
        group = self._groups.named(request.group)
        index, term, result = await group.propose(request.command, remaining_s())
        group.spread()  # the caller's replica is waiting to apply it
        return group_pb2.ProposeResponse(index=index, term=term, result=result)

    async def Barrier(
        self, request: group_pb2.BarrierRequest, context: Context
    ) -> group_pb2.BarrierResponse:
        """Confirm leadership and return a read index."""
        self._authorizer.peer(request.context, context)
        group = self._groups.named(request.group)
        index = await group.read_index(remaining_s())
        group.spread()
        return group_pb2.BarrierResponse(index=index)

    async def Submit(
        self, request: group_pb2.SubmitRequest, context: Context
    ) -> group_pb2.SubmitResponse:
        """Submit a command for a node outside the group."""
        self._authorizer.peer(request.context, context)
        group = self._groups.named(request.group)
        if request.group == CONTROL and request.kind == Kind.JOIN_NODE:
            result = await self._register(request)
        else:
            result = await group.submit(_kind(request.kind), request.body, remaining_s())
        return group_pb2.SubmitResponse(result=result.encode(), revision=group.machine.revision)

    async def _register(self, request: group_pb2.SubmitRequest) -> Result:
        try:
            member, incarnation = decode_join_node(request.body)
        except MalformedError as error:
            raise InvalidArgumentError(f"invalid command: {error}", field="command") from error
        change = MemberChange(require_control(self._groups.control), remaining_s())
        return await change.register(member, incarnation, only_if_listed=request.only_if_listed)

    async def Settle(
        self, request: group_pb2.SettleRequest, context: Context
    ) -> group_pb2.SettleResponse:
        """Wait for a control revision, pass a read barrier, or return the hosts' leases."""
        self._authorizer.peer(request.context, context)
        view = self._groups.view
        if request.barrier:
            machine = await self._groups.read_control(remaining_s())
            return group_pb2.SettleResponse(
                revision=view.revision, committed_revision=machine.revision
            )
        if request.hosts:
            grants, now_s = self._hosts.grants, time.monotonic()
            scope = Scope(request.tenant, request.namespace)
            left_ms = {one: round(1000 * grants.left_s(one, scope, now_s)) for one in request.hosts}
            return group_pb2.SettleResponse(revision=view.revision, leases_left_ms=left_ms)
        async with asyncio.timeout(remaining_s()):
            await view.wait_applied(request.revision)
        if self._groups.control is not None:  # the caller waits for the hosts, which get it here
            self._hosts.notify()
        return group_pb2.SettleResponse(revision=view.revision)

    async def Follow(  # type: ignore[override]  # uses context.write
        self, request: group_pb2.FollowRequest, context: Context
    ) -> None:
        """Stream the control group's state and its changes, while the caller's token is valid."""
        self._authorizer.host(request.context, context)
        feeding, authenticator = self._groups.feeding, self._authorizer.authenticator
        salted: tuple[str, ...] = ()
        async with self._followers.register():
            async for update in feeding.updates(request.revision):
                message = _message(update)
                if salted is not authenticator.tenants:
                    for tenant in set(authenticator.tenants).difference(salted):
                        message.tenant_salts[tenant] = self._salt(tenant)
                    salted = authenticator.tenants
                await send_update(context, message)
                # Only now, so that a follower learns of the revocation and rejects the token too.
                authenticator.require_host(context.invocation_metadata())


def _message(update: ControlUpdate) -> group_pb2.FollowResponse:
    changes = [
        group_pb2.ControlChange(
            revision=change.revision, kind=change.kind, name=change.name, value=change.value
        )
        for change in update.changes
    ]
    return group_pb2.FollowResponse(
        whole=update.whole, revision=update.revision, changes=changes, more=update.more
    )


def _kind(number: int) -> Kind:
    try:
        return Kind(number)
    except ValueError:
        raise InvalidArgumentError(
            f"unknown command kind {number}",
            field="kind",
            hint="check that all nodes run the same release",
        ) from None
