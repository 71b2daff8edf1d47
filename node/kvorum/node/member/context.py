"""The components that all gRPC handlers of a member share."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.core.keys import tenant_salt
from kvorum.node.control.cluster.slot_map import ClusterMapStore, ServedSlots
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import Admission
from kvorum.node.groups import Groups
from kvorum.node.groups.control_client import ControlClient
from kvorum.node.groups.host_log import HostLog
from kvorum.node.groups.prices import ClusterPrices
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement import ClusterFile


@dataclass(frozen=True, slots=True)
class ServiceContext:
    """The node components that all handlers share. `cluster` is the file as of bootstrap."""

    cluster: ClusterFile
    map_store: ClusterMapStore
    served_slots: ServedSlots
    driver: EngineClient
    authorizer: Authorizer
    lifecycle: Lifecycle
    admission: Admission
    groups: Groups
    control: ControlClient
    prices: ClusterPrices
    host_log: HostLog

    def salt(self, tenant: str) -> bytes:
        """Return a tenant's key salt."""
        return tenant_salt(self.cluster.key_secret, tenant)

    def owns(self, slot: int) -> bool:
        """Whether this node's shard owns a slot in the current cluster map."""
        return self.map_store.map.shard_of(slot) == self.lifecycle.identity.member.shard
