"""Applies changes of members, slots and credentials to the components of a running node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from kvorum.core.errors import KvorumError
from kvorum.node.control.auth import Audience, Authenticator
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.slot_map import ClusterMapStore, ServedSlots
from kvorum.node.control.data_launcher import slot_runs
from kvorum.node.ipc.messages import SetSlots, SetTenants
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.credentials import Credential, effective
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap


class Reconfigurer:
    """Listens to `store`. `stop` ends the node.

    Attributes:
        served_slots: the slots that the node serves.
        authenticator: accepts the current tokens.
        on_tokens_changed: called after `authenticator` has changed.
        failure: why the node was stopped, unless it was retired.
    """

    def __init__(
        self,
        store: ClusterMapStore,
        membership: Membership,
        channels: PeerChannels,
        driver: EngineClient,
        stop: Callable[[], None],
        audience: Audience,
    ) -> None:
        self.served_slots = ServedSlots(store.member.shard, store.map, self._on_slots)
        self.authenticator = Authenticator(store.state.bootstrap, driver.clock.unix_ms, audience)
        self.authenticator.update(store.state.credentials)
        self.on_tokens_changed: list[Callable[[], Awaitable[None]]] = []
        self.failure: KvorumError | None = None
        self._store = store
        self._membership = membership
        self._channels = channels
        self._driver = driver
        self._stop = stop
        channels.addresses |= {one.name: one.address for one in store.map.members} | store.moved
        store.listeners.append(self)

    async def on_map(self, cluster_map: ClusterMap) -> None:
        """See `StateListener`."""
        # Other addresses stay: a heartbeat may have announced a newer one.
        for member in set(cluster_map.members) - set(self._store.map.members):
            self._channels.set_address(member.name, member.address)
        self._membership.update(cluster_map)
        await self.served_slots.adopt(cluster_map)

    async def on_credentials(self, changed: Sequence[Credential]) -> None:
        """See `StateListener`."""
        # The data process stops sharing the arena before a second tenant can connect.
        found = effective(self._store.state.bootstrap, changed).values()
        await self._driver.apply(SetTenants(tuple(one.principal for one in found if one.is_tenant)))
        self.authenticator.update(changed)
        for callback in self.on_tokens_changed:
            await callback()

    def on_removed(self, error: KvorumError | None) -> None:
        """See `StateListener`."""
        self.failure = error
        self._stop()

    async def _on_slots(self, slots: SlotMap) -> None:
        await self._driver.apply(SetSlots(slot_runs(slots), self._membership.has_peers))
