"""The host nodes of a cluster, as its members see them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvorum.client.cluster.attempts import attempts_at, successes
from kvorum.client.cluster.checks import NodeHealth, node_health
from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.client.transport.rpc import RpcClient
from kvorum.core.limits import CALL_S_MAX
from kvorum.core.status.host_status import current_problem
from kvorum.placement.topology import Member
from kvorum.v1 import host_pb2
from kvorum.v1.context import request_context

_CONTROL_SHARD: Final = 0
_GRACE_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class HostInfo:
    """A host node's latest report.

    Attributes:
        name: its name.
        zone: its zone.
        address: host:port of its gRPC server.
        problem: why it does not serve; empty if it does.
        silent_s: seconds since the report.
        version: its Kvorum version.
        http_url: URL of its probes and metrics; empty if it serves no HTTP.
        counters: its use of memory and disk, its hits and its traffic, by name.
    """

    name: str
    zone: str
    address: str
    problem: str
    silent_s: float
    version: str
    http_url: str
    counters: Mapping[str, int]


async def list_hosts(rpc: RpcClient, discovery: MapDiscovery, timeout_s: float) -> list[HostInfo]:
    """Merge the lists of the control group's members, of which one may have just started."""
    cluster_map, digest = await discovery.current(None)
    request = host_pb2.ListHostsRequest(context=request_context(digest))
    members = cluster_map.shard_members(_CONTROL_SHARD)
    calls = attempts_at(rpc, members, lambda link: link.directory.ListHosts, request, timeout_s)
    states = [state for response in await successes(calls, _GRACE_S) for state in response.hosts]
    states.sort(key=lambda state: (state.is_up, -state.silent_ms))
    latest = {state.report.host.name: state for state in states}
    return [_info(latest[name]) for name in sorted(latest)]


async def drain_host(
    rpc: RpcClient, discovery: MapDiscovery, name: str, wait_s: float, timeout_s: float
) -> int:
    """Drain a host through the members, and return the blocks that its drives lack."""
    cluster_map, digest = await discovery.current(None)
    request = host_pb2.DrainHostRequest(
        context=request_context(digest), name=name, timeout_ms=round(wait_s * 1000)
    )
    call_s = (wait_s or CALL_S_MAX) + timeout_s
    members = cluster_map.shard_members(_CONTROL_SHARD)
    calls = attempts_at(rpc, members, lambda link: link.directory.DrainHost, request, call_s)
    return min(response.drain.unwritten_blocks for response in await successes(calls, _GRACE_S))


async def host_health(
    rpc: RpcClient, host: HostInfo, digest: bytes, timeout_s: float
) -> NodeHealth:
    """Return a host node's checks without sending it the token."""
    node = Member(host.name, host.zone, 0, host.address)
    return await node_health(rpc.without_token(), node, digest, timeout_s)


def _info(state: host_pb2.HostState) -> HostInfo:
    report = state.report
    return HostInfo(
        name=report.host.name,
        zone=report.host.zone,
        address=report.host.address,
        problem=current_problem(report.problem, is_up=state.is_up),
        silent_s=state.silent_ms / 1000,
        version=report.version,
        http_url=report.http_url,
        counters=dict(report.counters),
    )
