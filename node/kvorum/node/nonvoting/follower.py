"""Applies the control group's state to a node that is no member: an edge or a host node."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field

from kvorum.consensus.machines.change_feed import Change
from kvorum.core.errors import IncarnationError, UnavailableError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.control_view import (
    SILENCE_S_MAX,
    ControlUpdate,
    ControlView,
    control_changes,
    update_of,
)
from kvorum.node.control.cluster.group import CONTROL_SHARD
from kvorum.node.control.cluster.peer import rpc_errors
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.ipc.messages import SetTenants
from kvorum.node.nonvoting.refusals import Refusals
from kvorum.placement.credentials import Credential, RedactedFile, effective
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import group_pb2, group_pb2_grpc


@dataclass(frozen=True, slots=True)
class NonVotingContext(ReadContext):
    """The components that the handlers of an edge or a host node share."""

    cluster_name: str
    cluster: RedactedFile
    salts: dict[str, bytes] = field(repr=False)

    def salt(self, tenant: str) -> bytes:
        """Return a tenant's key salt, or raise `UnavailableError`."""
        if tenant not in self.salts:
            raise UnavailableError(f"the key salt of {tenant} has not arrived", field="token_ids")
        return self.salts[tenant]


class ControlFollower:
    """The control state of a node that is no member.

    An edge runs `view`, which streams it from one member of the control group after another. A host
    node gets it with its polls, and calls `catch_up`.

    `on_rebuilt` is called when the control group belongs to another incarnation of the cluster.

    Attributes:
        view: the node's copy of the control state.
        map: the newest map of the members.
        protocol_level: the cluster's; 0 until the first sync.
        refusals: how the control group has answered the node's requests for a lease.
        on_map: called with each map.
        on_tokens_changed: called after the authenticator has changed.
    """

    def __init__(
        self,
        node: NonVotingContext,
        cluster_map: ClusterMap,
        channels: PeerChannels,
        on_rebuilt: Callable[[], None],
    ) -> None:
        self.view = ControlView(self._updates, node.driver, self, _ignore_move)
        self.map = cluster_map
        self.protocol_level = 0
        self.refusals = Refusals()
        self.on_map: Callable[[ClusterMap], Awaitable[None]] | None = None
        self.on_tokens_changed: list[Callable[[], Awaitable[None]]] = []
        self._on_rebuilt = on_rebuilt
        self._cluster_incarnation: int | None = None
        self._context = request_context(node.lifecycle.identity.map_digest)
        self._node = node
        self._channels = channels
        self._feeder = node.lifecycle.identity.incarnation  # spreads the followers
        self._credentials_revision = 0
        self._wanted_revision = 0

    @property
    def group(self) -> Sequence[Member]:
        """The members of the control group."""
        return self.map.shard_members(CONTROL_SHARD)

    @property
    def refusal(self) -> str:
        """Why the control group refuses this node; empty if it does not."""
        return self.refusals.reason(self.group)

    def controller(self, number: int) -> Member:
        """Return a member of the control group; consecutive numbers cycle through all."""
        members = self.group
        return members[number % len(members)]

    async def wait_applied(self, revision: int) -> None:
        """Wait for a revision that some member has. The caller sets the timeout."""
        self._wanted_revision = max(self._wanted_revision, revision)
        await self.view.wait_applied(revision)

    async def catch_up(
        self, member: Member, recent: Iterable[group_pb2.ControlChange], revision: int
    ) -> None:
        """Apply a member's recent changes, and fetch whatever else its `revision` needs."""
        if changes := [one for one in control_changes(recent) if one.revision > self.view.revision]:
            await self.view.apply_update(ControlUpdate((*changes,), changes[-1].revision))
        while self.view.revision < revision:
            await self.view.apply_update(await self._next_update(member))

    async def _next_update(self, member: Member) -> ControlUpdate:
        """Return one update, with all pages if it is a snapshot."""
        peer, changes = self._channels.peer(member), list[Change]()
        request = group_pb2.FollowRequest(context=self._context, revision=self.view.revision)
        call = peer.groups.Follow(request, timeout=SILENCE_S_MAX, metadata=peer.metadata)
        try:
            with rpc_errors(member.name):
                async for update in call:
                    changes += control_changes(update.changes)
                    if changes and not update.more:
                        return ControlUpdate((*changes,), update.revision, update.whole)
        finally:
            call.cancel()
        raise UnavailableError("the control feed ended")

    def check_incarnation(self, found: int, *, has_quorum: bool = True) -> None:
        """Raise `IncarnationError` if a response came from another incarnation of the cluster."""
        known = self._cluster_incarnation
        if known is not None and found != known:
            if found > known or has_quorum:  # otherwise that member has outlived its cluster
                self._on_rebuilt()
            raise IncarnationError(f"cluster incarnation mismatch: expected {known}, got {found}")

    async def adopt(
        self, epoch: int, slots: SlotMap, members: Sequence[Member], incarnation: int
    ) -> None:
        """See `StateStore`."""
        if self._cluster_incarnation is None:
            self._cluster_incarnation = incarnation
        if epoch > self.map.epoch:
            self.map = ClusterMap(self.map.cluster, epoch, (*members,), slots)
        if self.on_map is not None:
            await self.on_map(self.map)

    async def adopt_if_newer(self, cluster_map: ClusterMap) -> None:
        """Take a map of this cluster that came from a seed."""
        if cluster_map.epoch > self.map.epoch:
            self.map = cluster_map
            if self.on_map is not None:
                await self.on_map(cluster_map)

    async def adopt_level(self, level: int) -> None:
        """See `StateStore`. It may exceed this release's, because such nodes are upgraded last."""
        self.protocol_level = max(self.protocol_level, level)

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

    async def _updates(self, revision: int) -> AsyncIterator[ControlUpdate]:
        self._feeder += 1
        overdue = 0
        member = self.controller(self._feeder)
        request = group_pb2.FollowRequest(context=self._context, revision=revision)
        async with self._channels.connect(member.address) as channel:
            stub = group_pb2_grpc.GroupServiceStub(channel)
            with rpc_errors(member.name):
                async for update in stub.Follow(request, metadata=self._channels.metadata):
                    if not update.changes and update.revision < overdue:
                        raise UnavailableError(f"{member.name} lacks revision {overdue}")
                    overdue = self._wanted_revision  # an idle member reports once a second
                    self._node.salts.update(update.tenant_salts)
                    yield update_of(update)


async def _ignore_move(*_: object) -> None:
    """Do nothing: such a node needs only the slot map that results from a migration."""
