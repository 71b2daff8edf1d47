"""Collects the nodes' load reports."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.client.transport.rpc import RpcClient
from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import load_pb2
from kvorum.v1.context import request_context

CALLS_MAX: Final = 256
"""Concurrent requests for load reports; more than the nodes of one zone in the largest cluster."""

Report: TypeAlias = "load_pb2.GetLoadResponse | KvorumError"


@dataclass(frozen=True, slots=True)
class ClusterLoad:
    """The report or error of each member of `map`, and of each edge node, by name."""

    map: ClusterMap
    nodes: Mapping[str, Report]
    edges: Mapping[str, Report] = field(default_factory=dict)


class LoadReports:
    """Reads load reports. Needs the admin token."""

    def __init__(self, rpc: RpcClient, discovery: MapDiscovery) -> None:
        self._rpc = rpc
        self._discovery = discovery
        self._addresses: set[str] = set()

    async def collect(self, timeout_s: float) -> ClusterLoad:
        """Fetch the map, then all reports; each of the two steps takes at most `timeout_s`.

        Raises:
            KvorumError: no endpoint returned the cluster map.
        """
        try:
            async with asyncio.timeout(timeout_s):
                topology = await self._discovery.fetch_topology(None)
        except TimeoutError:
            raise DeadlineError("timed out fetching the cluster map") from None
        cluster_map = self._discovery.validated_map(topology)
        edges = self._discovery.validated_edges(topology.offload)
        untrusted = {one.address for one in topology.offload.edges if one.has_host_token}
        request = load_pb2.GetLoadRequest(context=request_context(topology.map_digest))
        deadline_s, calls = time.monotonic() + timeout_s, asyncio.Semaphore(CALLS_MAX)

        async def read(member: Member) -> tuple[str, Report]:
            is_trusted = member not in edges or member.address not in untrusted
            rpc = self._rpc if is_trusted else self._rpc.without_token()
            async with calls:
                try:
                    method = rpc.link(member).load.GetLoad
                    left_s = deadline_s - time.monotonic()
                    report = await rpc.unary_untracked(member.name, method, request, left_s)
                    await rpc.check_answerer(member, report.answerer)
                except KvorumError as error:
                    return member.name, error
                return member.name, report

        members = {member.name: member for member in (*edges, *cluster_map.members)}
        nodes = dict(await asyncio.gather(*map(read, members.values())))
        departed, self._addresses = self._addresses, {one.address for one in members.values()}
        for address in departed - self._addresses:
            await self._rpc.pool.drop(address)
        of_edges = {name: nodes.pop(name) for name in members if not cluster_map.has_member(name)}
        return ClusterLoad(cluster_map, nodes, of_edges)
