"""Administration of edge nodes and of the share of slots that they serve."""

from __future__ import annotations

import builtins
from dataclasses import dataclass

from kvorum.client.admin.policies import Policies
from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.client.cluster.status import member_statuses
from kvorum.client.transport.rpc import RpcClient
from kvorum.client.types.topology import NodeStatus
from kvorum.placement.edges import SHARE_POLICY, decode_share, encode_share


@dataclass(frozen=True, slots=True)
class EdgeInfo:
    """A registered edge node. It is `ready` if it responded and holds its leases."""

    name: str
    address: str
    zone: str
    ready: bool
    status: NodeStatus


class Edges:
    """Lists edge nodes and offloads slots to them. Raises `KvorumError` if no node responds."""

    def __init__(
        self, rpc: RpcClient, discovery: MapDiscovery, policies: Policies, timeout_s: float
    ) -> None:
        self._rpc = rpc
        self._discovery = discovery
        self._policies = policies
        self._timeout_s = timeout_s

    async def list(self) -> builtins.list[EdgeInfo]:
        """Return the registered edges by name. Any valid token is accepted."""
        topology = await self._discovery.fetch_topology(None)
        edges = self._discovery.validated_edges(topology.offload)
        untrusted = {one.name for one in topology.offload.edges if one.has_host_token}
        found = await member_statuses(
            self._rpc, edges, topology.map_digest, self._timeout_s, untrusted
        )
        return [
            EdgeInfo(edge.name, edge.address, edge.zone, bool(status.counters.get("ready")), status)
            for edge, status in zip(edges, found, strict=True)
        ]

    async def offloaded(self) -> float:
        """Return the share that `offload` set, whether or not an edge is running. Operator only."""
        return decode_share(await self._policies.get(SHARE_POLICY))

    async def offload(self, share: float, *, fence: int | None = None) -> None:
        """Have edges serve a share of the slots, from 0 to 1. Operator only; safe to retry.

        Raises:
            InvalidArgumentError: the share is out of range.
            LeaseExpiredError: `fence` is not the autoscaler's current fencing token.
        """
        await self._policies.set(SHARE_POLICY, encode_share(share), fence=fence)
