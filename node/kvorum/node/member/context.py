"""The components that all gRPC handlers of a member share."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.core.errors import UnavailableError
from kvorum.core.keys import tenant_salt
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.control.rpc.interceptor import remaining_s
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.groups.control_client import ControlClient
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.host_log import HostLog
from kvorum.node.member.groups.prices import ClusterPrices
from kvorum.placement.cluster_file import ClusterFile


@dataclass(frozen=True, slots=True)
class ServiceContext(ReadContext):
    """The node components that all handlers share. `cluster` is the file as of bootstrap."""

    cluster: ClusterFile
    map_store: ClusterMapStore
    groups: Groups
    control: ControlClient
    prices: ClusterPrices
    host_log: HostLog

    def salt(self, tenant: str) -> bytes:
        """Return a tenant's key salt."""
        return tenant_salt(self.cluster.key_secret, tenant)

    async def confirm_if_absent(self, name: NamespaceId) -> None:
        """Sync with a quorum if this node lacks a namespace, which may have been created since.

        Raises:
            UnavailableError: this node lacks it, and may be behind.
        """
        record = self.driver.record(name)
        if record is not None and not record.deleted:
            return
        try:
            await self.control.require_current(remaining_s())
        except UnavailableError as error:
            raise UnavailableError(
                f"namespace {name.name} not found, but {error.message}",
                field=error.field,
                hint=error.hint,
                retry_after_s=error.retry_after_s,
            ) from error

    def owns(self, slot: int) -> bool:
        """Whether this node's shard owns a slot in the current cluster map."""
        return self.map_store.map.shard_of(slot) == self.lifecycle.identity.member.shard
