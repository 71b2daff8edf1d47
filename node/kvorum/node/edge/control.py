"""An edge node's link to the control group: its registration, its lease and the control state."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, NoReturn

from kvorum.consensus.machines import Change
from kvorum.core.errors import IncarnationError, KvorumError
from kvorum.node.cluster.channels import PeerChannels, request_context
from kvorum.node.cluster.peer import rpc_errors
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.driver import EngineClient
from kvorum.node.edge.edge_mirror import EdgeMirror
from kvorum.node.groups.control_view import ControlUpdate, ControlView
from kvorum.node.groups.edge_registry import edge_message
from kvorum.node.groups.group import CONTROL_SHARD
from kvorum.node.ipc.messages import SetTenants
from kvorum.node.ipc.mirror_messages import LEASE_S, POLL_S
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.rpc.context import Authorizer
from kvorum.node.rpc.interceptor import Admission
from kvorum.placement import ClusterFile, ClusterMap, Member, SlotMap
from kvorum.placement.credentials import Credential, effective
from kvorum.placement.edges import EDGES_POLICY, Edge, decode_edges
from kvorum.v1 import edge_pb2, group_pb2, group_pb2_grpc

_LOG: Final = logging.getLogger(__name__)

_CALL_S: Final = 2.0
_RETRY_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class EdgeContext:
    """The components that an edge's handlers share; see `ReadContext`."""

    cluster: ClusterFile
    served_slots: ServedSlots
    driver: EngineClient
    authorizer: Authorizer
    lifecycle: Lifecycle
    admission: Admission


class ControlLink:
    """Applies the control group's state to an edge, and renews the edge's lease.

    Attributes:
        view: the edge's copy of the control state.
        problem: why the lease was not renewed; empty if it was.
        on_tokens_changed: called after the authenticator has changed.
        on_rebuilt: called when the control group belongs to another incarnation of the cluster.
    """

    def __init__(self, node: EdgeContext, mirror: EdgeMirror, channels: PeerChannels) -> None:
        self.view = ControlView(self._updates, node.driver, self, _ignore_move)
        self.view.watch_policy(EDGES_POLICY, self._on_edges)
        self.problem = "the edge is starting"
        self.on_tokens_changed: list[Callable[[], Awaitable[None]]] = []
        self.on_rebuilt: Callable[[], None] = lambda: None
        self._cluster_incarnation: int | None = None
        identity = node.lifecycle.identity
        own = identity.member
        self._edge = Edge(own.name, own.zone, own.address, identity.incarnation)
        self._context = request_context(identity.map_digest)
        self._node = node
        self._mirror = mirror
        self._channels = channels
        self._leader = self._feeder = self._credentials_revision = 0

    async def run(self) -> NoReturn:
        """Renew the lease until cancelled."""
        failures: list[str] = []
        while True:
            sent_s = time.monotonic()
            try:
                async with asyncio.timeout(LEASE_S):
                    await self.view.wait_applied(await self._renew(leave=False))
                await self._mirror.renew(sent_s + LEASE_S)
            except (KvorumError, TimeoutError) as error:
                self._leader += 1
                failures.append(str(error) or "the control state is behind")
                if len(failures) >= len(self._mirror.map.shard_members(CONTROL_SHARD)):
                    problem, failures = "; ".join(sorted(set(failures))), []
                    if problem != self.problem:
                        _LOG.warning("lease not renewed: %s", problem)
                    self.problem = problem
                    await asyncio.sleep(_RETRY_S)
            else:
                self.problem, failures = "", []
                await asyncio.sleep(POLL_S)

    async def leave(self) -> None:
        """Deregister, after `run` has ended. If that fails, the registration expires."""
        try:
            await self._renew(leave=True)
        except KvorumError as error:
            _LOG.warning("failed to deregister: %s", error)

    async def adopt(
        self, epoch: int, slots: SlotMap, members: Sequence[Member], incarnation: int
    ) -> None:
        """See `StateStore`."""
        if self._cluster_incarnation is None:
            self._cluster_incarnation = incarnation
        await self._mirror.adopt(ClusterMap(self._mirror.map.cluster, epoch, (*members,), slots))

    async def adopt_credentials(self, revision: int, changed: tuple[Credential, ...]) -> None:
        """See `StateStore`."""
        if revision > self._credentials_revision:
            # The data process stops sharing the arena before a second tenant can connect.
            found = effective(self._node.cluster, changed).values()
            tenants = tuple(one.principal for one in found if one.is_tenant)
            await self._node.driver.apply(SetTenants(tenants))
            self._node.authorizer.authenticator.update(changed)
            for callback in self.on_tokens_changed:
                await callback()
            self._credentials_revision = revision

    def _controller(self, number: int) -> Member:
        members = self._mirror.map.shard_members(CONTROL_SHARD)
        return members[number % len(members)]

    async def _renew(self, *, leave: bool) -> int:
        peer = self._channels.peer(self._controller(self._leader))
        request = edge_pb2.RenewEdgeRequest(
            context=self._context, edge=edge_message(self._edge), leave=leave
        )
        response = await peer.call(peer.edges.RenewEdge, request, _CALL_S)
        known, found = self._cluster_incarnation, response.cluster_incarnation
        if not leave and response.HasField("cluster_incarnation") and known not in (None, found):
            self.on_rebuilt()
            raise IncarnationError(f"cluster incarnation mismatch: expected {known}, got {found}")
        return response.revision

    async def _updates(self, revision: int) -> AsyncIterator[ControlUpdate]:
        self._feeder += 1
        member = self._controller(self._feeder)
        request = group_pb2.FollowRequest(context=self._context, revision=revision)
        async with self._channels.connect(member.address) as channel:
            stub = group_pb2_grpc.GroupServiceStub(channel)
            with rpc_errors(member.name):
                async for update in stub.Follow(request, metadata=self._channels.metadata):
                    changes = [Change(c.revision, c.kind, c.name, c.value) for c in update.changes]
                    yield ControlUpdate((*changes,), update.revision, update.whole, update.more)

    async def _on_edges(self, value: bytes) -> None:
        await self._mirror.assign(edge.as_member() for edge in decode_edges(value))


async def _ignore_move(*_: object) -> None:
    """Do nothing: an edge needs only the slot map that results from a migration."""
