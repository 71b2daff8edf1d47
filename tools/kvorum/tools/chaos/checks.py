"""Checks of a chaos run: client histories, replica convergence and replication queues."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, Self

import grpc.aio

from kvorum.client import AsyncClient, NodeStatus, Tls
from kvorum.client.history import Kind, Operation, Report, check, read_histories
from kvorum.client.history.check import NEVER_WRITTEN
from kvorum.client.history.check import judge as judged
from kvorum.client.history.linearizability import STEPS_MAX
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.control.auth import credentials
from kvorum.node.engine.events.cluster import BUCKETS
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.topology import ClusterMap, Member
from kvorum.system.channels import open_channel
from kvorum.tools.health import Health, health, idle_shards
from kvorum.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    common_pb2,
    replication_pb2,
    replication_pb2_grpc,
)

_CALL_S: Final = 5.0
_OPTIONS: Final = (("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 500))

Sums = Mapping[str, tuple[int, ...]]
"""Each responding node's bucket digests of a namespace."""

Place = tuple[int, int]
"""A shard and one of its buckets."""

_PERIOD_S: Final = 1.0


def check_histories(histories: Sequence[Path], audit: Path) -> tuple[Report, Report]:
    """Check all histories, and then the writes against the auditor's reads only.

    The second check finds lost acknowledged writes, as opposed to reordered reads.
    """
    history = read_histories(histories)
    audited = read_histories([audit]).by_key
    last = {key: [*_writes(history.by_key[key]), *_reads(audited[key])] for key in audited}
    return judged(history, STEPS_MAX), check(last)


def invented(report: Report) -> int:
    """Return how many keys had a value that was never written."""
    return sum(violation.kind == NEVER_WRITTEN for violation in report.violations)


def _writes(operations: Sequence[Operation]) -> list[Operation]:
    return [one for one in operations if one.writes]


def _reads(operations: Sequence[Operation]) -> list[Operation]:
    return [one for one in operations if one.op is Kind.GET]


async def has_lease(host: Member) -> bool | None:
    """Return whether a host node without TLS has a lease; None if it does not respond."""
    context = common_pb2.RequestContext(protocol_version=limits.PROTOCOL_VERSION)
    request = cluster_pb2.GetNodeStatusRequest(context=context)
    async with open_channel(host.address, None, _OPTIONS) as channel:
        stub: cluster_pb2_grpc.ClusterServiceAsyncStub = cluster_pb2_grpc.ClusterServiceStub(
            channel
        )
        try:
            status = await stub.GetNodeStatus(request, timeout=_CALL_S)
        except grpc.aio.AioRpcError:
            return None
    return bool(status.counters["lease_ms"])


class ReplicaComparer:
    """Compares the nodes' anti-entropy digests of a namespace, using the peer token.

    `cluster_map` is the current map, if shards were added since `file` was written.
    """

    def __init__(  # two are optional
        self,
        file: ClusterFile,
        namespace: str,
        replicas: int,
        tenant: str,
        *,
        cluster_map: ClusterMap | None = None,
        tls: Tls | None = None,
    ) -> None:
        self._map = cluster_map or file.map
        self._tls = None if tls is None else tls.source()
        self._replicas = replicas
        self._metadata = credentials(file.peer_token)
        self._request = replication_pb2.DigestRequest(
            context=common_pb2.RequestContext(
                protocol_version=limits.PROTOCOL_VERSION, map_digest=file.digest()
            ),
            tenant=tenant,
            namespace=namespace,
        )
        self._channels: dict[str, grpc.aio.Channel] = {}

    async def __aenter__(self) -> Self:
        for member in self._map.members:
            self._channels[member.name] = open_channel(member.address, self._tls, _OPTIONS)
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        for channel in self._channels.values():
            await channel.close()

    async def sums(self, names: Collection[str] | None = None) -> Sums:
        """Return the digests of the named nodes, or of all."""
        members = [one for one in self._map.members if names is None or one.name in names]
        answers = await asyncio.gather(*map(self._sums, members))
        return {name: found for name, found in answers if found}

    async def is_converged(self) -> bool:
        """Return whether all replicas agree on every bucket."""
        return await self.converged() == self.places

    async def converged(self) -> frozenset[Place]:
        """Return the buckets on which all replicas currently agree."""
        sums = await self.sums()
        return frozenset(place for place in self.places if self._agree(place, sums))

    @property
    def places(self) -> frozenset[Place]:
        """All buckets of all shards."""
        shards = {member.shard for member in self._map.members}
        return frozenset((shard, bucket) for shard in shards for bucket in range(BUCKETS))

    def _agree(self, place: Place, sums: Sums) -> bool:
        shard, bucket = place
        homes = self._map.homes(shard, bucket, self._replicas)
        found = {sums[home.name][bucket] if home.name in sums else None for home in homes}
        return len(found) == 1 and None not in found

    async def _sums(self, member: Member) -> tuple[str, tuple[int, ...]]:
        stub: replication_pb2_grpc.ReplicationServiceAsyncStub = (
            replication_pb2_grpc.ReplicationServiceStub(self._channels[member.name])
        )
        try:
            answer = await stub.Digest(self._request, timeout=_CALL_S, metadata=self._metadata)
        except grpc.aio.AioRpcError:
            return member.name, ()  # down, or has not applied the namespace yet
        return member.name, tuple(answer.sums)


class StatusMonitor:
    """Samples the cluster's health and the nodes' replication queues once a second.

    Attributes:
        fill: the highest fill ratio seen; None before the first sample.
        healthy: the periods between consecutive samples whose health was ok.
    """

    def __init__(self, watcher: AsyncClient, now_s: Callable[[], float]) -> None:
        self.healthy: list[tuple[float, float]] = []
        self._now_s = now_s
        self.fill: float | None = None
        self._watcher = watcher
        self._overflowed: dict[tuple[str, int, str], int] = {}

    @property
    def overflows(self) -> int:
        """Entries dropped from full queues."""
        return sum(self._overflowed.values())

    async def watch(self, over: asyncio.Event) -> None:
        """Sample until `over` is set."""
        healthy_s: float | None = None
        while not over.is_set():
            previous_s, healthy_s = healthy_s, None
            with contextlib.suppress(KvorumError):  # all nodes may be down
                topology, nodes = await self._watcher.topology(), await self._watcher.status()
                self._sample(nodes)
                if health(nodes, idle_shards(topology, nodes)) is Health.OK:
                    healthy_s = self._now_s()
                    self.healthy.append(
                        (healthy_s if previous_s is None else previous_s, healthy_s)
                    )
            await asyncio.sleep(_PERIOD_S)

    def _sample(self, nodes: Sequence[NodeStatus]) -> None:
        for node in nodes:
            for peer in node.peers:
                self.fill = max(self.fill or 0.0, peer.fill)
                life = node.info.name, node.info.incarnation, peer.node
                self._overflowed[life] = peer.overflowed_entries
