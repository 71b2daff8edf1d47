"""The status page: its static files, and the cluster summary that they display."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from functools import partial
from importlib import resources
from typing import Any, Final, TypeAlias

from kvorum.core.errors import KvorumError
from kvorum.core.status.disk_status import disk_status
from kvorum.core.status.host_status import USAGE, with_host_usage
from kvorum.core.status.members import Fault, MemberReport, group_leader, member_faults
from kvorum.core.status.node_latency import NodeLatency, node_latencies
from kvorum.core.status.supply import supply_status
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.peer import rpc_errors
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.node.http.routes import Access, Request, Response, Route
from kvorum.node.member.reporting.monitor import SAMPLE_S, SAMPLES_MAX, Monitor
from kvorum.placement.credentials import concealed
from kvorum.placement.edges import EDGES_POLICY, SHARE_POLICY, decode_edges, decode_share
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import cluster_pb2
from kvorum.v1.audit_status import describe_audit
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state
from kvorum.v1.model_status import (
    describe_model,
    limiting_resource,
    public_models,
    serving_problems,
)

_Status: TypeAlias = cluster_pb2.GetNodeStatusResponse
_Sample: TypeAlias = cluster_pb2.TrafficSample

STATUS_CALLS_MAX: Final = 128
"""Members whose status the page requests at once."""

_STATUS_S: Final = 4.0
_GATHER_S: Final = 8.0
_CACHE_S: Final = 1.0
_FILES: Final = {
    "/": ("index.html", "text/html; charset=utf-8"),
    "/status.css": ("status.css", "text/css; charset=utf-8"),
    "/status.js": ("status.js", "text/javascript; charset=utf-8"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}


async def _static(name: str, content_type: str, _: Request) -> Response:
    file = resources.files("kvorum.node.member.reporting") / "static" / name
    return Response(200, file.read_bytes(), content_type)


STATIC_ROUTES: Final = {
    path: Route(partial(_static, *file), Access.ADMIN) for path, file in _FILES.items()
}


class StatusPage:
    """The routes of the status page. Any number of viewers cause one round of RPCs per second."""

    def __init__(
        self,
        name: str,
        map_store: ClusterMapStore,
        channels: PeerChannels,
        policies: Mapping[str, bytes],
        monitor: Monitor,
    ) -> None:
        self.routes = {**STATIC_ROUTES, "/status.json": Route(self._serve, Access.ADMIN)}
        self._name = name
        self._map_store = map_store
        self._channels = channels
        self._policies = policies
        self._monitor = monitor
        self._lock = asyncio.Lock()
        self._cached: tuple[float, Response] | None = None

    async def _serve(self, _: Request) -> Response:
        async with self._lock:
            if self._cached is None or time.monotonic() >= self._cached[0]:
                cluster_map = self._map_store.map
                listed = decode_edges(self._policy(EDGES_POLICY))
                edges = [one.as_member() for one in listed]
                untrusted = {one.name for one in listed if one.has_host_token}
                of_members, of_edges = await asyncio.gather(
                    self._gather(cluster_map.members), self._gather(edges, untrusted)
                )
                value = summary(cluster_map, of_members, self._monitor.host_samples)
                value |= self._monitor.hosts.summary()
                value["limiting_resource"] = limiting_resource(value["host_total"])
                value["unserved"] = list(serving_problems(value["models"], value["hosts"]))
                counters = [one.counters for one in of_members.values()]
                value["supplied"] = supply_status([*counters, value["host_total"]])
                value["edges"] = _nodes(edges, of_edges, {})
                value["offloaded"] = decode_share(self._policy(SHARE_POLICY))
                value["autoscaler"] = _autoscaler(self._policy(STATE_POLICY))
                response = Response.json({**value, "served_by": self._name})
                self._cached = time.monotonic() + _CACHE_S, response
            return self._cached[1]

    def _policy(self, name: str) -> bytes:
        return self._policies.get(name, b"")

    async def _gather(
        self, members: Iterable[Member], untrusted: Container[str] = ()
    ) -> dict[str, _Status]:
        """Return the status of the members that respond in time. The `untrusted` get no token."""
        request = cluster_pb2.GetNodeStatusRequest(context=request_context(b""), with_activity=True)
        found: dict[str, _Status] = {}
        slots = asyncio.Semaphore(STATUS_CALLS_MAX)

        async def fetch(member: Member) -> None:
            peer = self._channels.peer(member)
            metadata = concealed(peer.metadata) if peer.name in untrusted else tuple(peer.metadata)
            async with slots:
                with contextlib.suppress(KvorumError), rpc_errors(peer.name):
                    found[peer.name] = await peer.cluster.GetNodeStatus(
                        request, timeout=_STATUS_S, metadata=metadata
                    )

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_GATHER_S), asyncio.TaskGroup() as group:
                for member in members:
                    group.create_task(fetch(member))
        return found


def summary(
    cluster_map: ClusterMap, statuses: Mapping[str, _Status], host_samples: Iterable[_Sample] = ()
) -> dict[str, Any]:
    """Return what the page displays. A member without a status is down."""
    latencies, slots = node_latencies(statuses), cluster_map.slots.counts()
    # The replica of the control group that has applied the most knows migrations and audits best.
    informed = max(statuses.values(), key=_control_index, default=_Status())
    return {
        "cluster": cluster_map.cluster,
        "epoch": cluster_map.epoch,
        "zones": sorted({member.zone for member in cluster_map.members}),
        "shards": [{"shard": shard, "slots": slots.get(shard, 0)} for shard in cluster_map.shards],
        "leaders": _leaders(statuses.values()),
        "nodes": _nodes(cluster_map.members, statuses, latencies),
        "namespaces": _namespaces(statuses.values()),
        "models": public_models([describe_model(model) for model in informed.models]),
        "audits": [describe_audit(audit) for audit in informed.audits],
        "samples": _samples(host_samples, *(one.activity.samples for one in statuses.values())),
        "moves": [
            {name: getattr(one, name) for name in ("source", "target", "slots", "step", "since_s")}
            for one in informed.activity.moves
        ],
    }


def _autoscaler(policy: bytes) -> dict[str, Any] | None:
    state = decode_state(policy)
    if state is None:
        return None
    fields = "holder actuator interval_s level shards edges offload reason progress error"
    return {name: getattr(state, name) for name in fields.split()} | {
        "age_s": max(time.time() - state.unix_s, 0.0),
        "signals": {name: value for name, value in state.signals.items() if math.isfinite(value)},
        "decisions": [
            {name: getattr(one, name) for name in ("unix_s", "level", "action", "reason")}
            for one in state.decisions
        ],
    }


def _control_index(status: _Status) -> int:
    return max((one.applied_index for one in status.groups if one.name == "control"), default=-1)


def _leaders(statuses: Iterable[_Status]) -> dict[str, str | None]:
    replicas = defaultdict(list)
    for status in statuses:
        for replica in status.groups:
            replicas[replica.name].append((replica.term, replica.leader))
    return {group: group_leader(found) for group, found in replicas.items()}


def _nodes(
    members: Sequence[Member], statuses: Mapping[str, _Status], latencies: Mapping[str, NodeLatency]
) -> list[dict[str, Any]]:
    faults = member_faults([_report(one, statuses.get(one.name)) for one in members])
    return [
        _node(one, statuses.get(one.name), latencies.get(one.name), faults.get(one.name))
        for one in members
    ]


def _report(member: Member, status: _Status | None) -> MemberReport:
    if status is None:
        return MemberReport(member.name, member.shard, "down", {})
    state = "draining" if status.state == cluster_pb2.MEMBER_STATE_DRAINING else "up"
    return MemberReport(member.name, member.shard, state, status.counters)


def _node(
    member: Member, status: _Status | None, latency: NodeLatency | None, fault: Fault | None
) -> dict[str, Any]:
    identity = {"name": member.name, "zone": member.zone, "shard": member.shard}
    if status is None:
        return {**identity, "state": "down", "address": member.address}
    state = "slow" if latency is not None and latency.is_slow else "up"
    return {
        **identity,
        "state": state if fault is None else fault.state,
        "address": member.address,
        "version": status.version,
        "uptime_s": status.uptime_s,
        "used_bytes": status.used_bytes,
        "arena_bytes": status.arena_bytes,
        "disk": disk_status(status.counters),
        "lookup_hits": status.lookup_hits,
        "lookup_misses": status.lookup_misses,
        "latency_s": None if latency is None else latency.latency_s,
        "lag_s": max((peer.lag_ms for peer in status.peers), default=0) / 1000,
    }


def _namespaces(statuses: Iterable[_Status]) -> list[dict[str, Any]]:
    uses = defaultdict(list)
    for status in statuses:
        for use in status.namespaces:
            uses[use.name].append(use)
    return [{"name": name, **_usage(found)} for name, found in sorted(uses.items())]


def _usage(uses: Sequence[cluster_pb2.NamespaceStatus]) -> dict[str, int]:
    fields = (*USAGE, "cross_zone_bytes")
    of_members = {field: sum(getattr(use, field) for use in uses) for field in fields}
    of_hosts = [{field: getattr(use.hosts, field) for field in USAGE} for use in uses]
    return with_host_usage(of_members, of_hosts)


def _samples(*sources: Iterable[_Sample]) -> list[dict[str, Any]]:
    """Merge the nodes' samples: counts add up, and the latencies are the slowest node's."""
    by_time = defaultdict(list)
    for samples in sources:
        for sample in samples:
            by_time[sample.unix_s].append(sample)
    return [
        {
            "unix_s": unix_s,
            "supplied": supply_status(one.supply for one in found),
            "lookup_hits": sum(one.lookup_hits for one in found),
            "lookup_misses": sum(one.lookup_misses for one in found),
            "requests_per_s": sum(one.requests for one in found) / SAMPLE_S,
            "p50_s": max(one.p50_s for one in found),
            "p99_s": max(one.p99_s for one in found),
        }
        for unix_s, found in sorted(by_time.items())[-SAMPLES_MAX:]
    ]
