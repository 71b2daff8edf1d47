"""Computes the signals from the nodes' load reports. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeAlias

from kvorum.autoscaler.control.controller import strong_tier_shards
from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.cost import CostModel, CostSettings
from kvorum.autoscaler.model import NO_FLOOR, Floor, HostTraffic, MissRatioCurve
from kvorum.autoscaler.signals.catalog import SIGNALS
from kvorum.autoscaler.signals.demand import Demand, estimate_demand
from kvorum.autoscaler.signals.hosts import HostGrowth, growth_signals, host_growth, host_reports
from kvorum.autoscaler.signals.rates import Interval, RateTracker, total
from kvorum.autoscaler.signals.room import Pins, directory_shards, scale_in_floor
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.autoscaler.signals.working_set import ReuseHistogram
from kvorum.core import limits
from kvorum.core.config.zone_prices import GB
from kvorum.core.errors import KvorumError
from kvorum.core.status.histogram import Histogram
from kvorum.placement.topology import Member
from kvorum.v1.load_pb2 import GetLoadResponse

if TYPE_CHECKING:
    from kvorum.client.cluster.load import ClusterLoad, Report

Signals: TypeAlias = dict[str, float | None]

_NAMES: Final = tuple(signal.name for signal in SIGNALS)
_AVERAGE_QPS_MIN: Final = 1.0
_READ_SHARE_MIN: Final = 0.1
"""With host nodes, members with a smaller share of bulk reads are not offloaded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The state of the cluster at one read. None means unknown.

    Attributes:
        signals: all signals by name. Those of the forecast and the cost model are None.
        demand: in units of one shard's rated capacity.
        degraded: why the cluster must not be scaled in; empty if it is healthy.
        curve: the members' miss-ratio curve.
        arena_bytes: mean arena size of a node; 0 if no node responded.
        requests_per_s: data requests of clients, refused ones included.
        transfer_per_hour: the cost of the traffic between zones.
        offloadable: see `Observation`.
        floor: see `Observation`.
        hosts: the lookups at host nodes; None in a cluster without any.
        host_growth: what larger hosts would gain.
        shards: the shards that own slots.
    """

    signals: Mapping[str, float | None] = field(default_factory=lambda: dict.fromkeys(_NAMES))
    demand: float | None = None
    degraded: str = ""
    curve: MissRatioCurve | None = None
    arena_bytes: int = 0
    requests_per_s: float | None = None
    transfer_per_hour: float = 0.0
    offloadable: float | None = None
    floor: Floor = NO_FLOOR
    hosts: HostTraffic | None = None
    host_growth: tuple[HostGrowth, ...] = ()
    shards: int = 1

    def cost_model(self, settings: CostSettings, control: ControlSettings, zones: int) -> CostModel:
        """Return the cost model of a reading that has a demand."""
        stored = strong_tier_shards(self.signals.get("disk_fill") or 0.0, self.shards)
        return CostModel(
            settings=settings,
            control=control,
            curve=self.curve,
            demand=self.demand or 0.0,
            shard_bytes=self.arena_bytes * zones,
            zones=zones,
            transfer_per_hour=self.transfer_per_hour,
            hosts=self.hosts,
            shards_needed=max(self.floor.shards, stored),
            is_degraded=bool(self.degraded),
        )


class _HeldRates:
    """The rates of edges or hosts. A registered one serves, so its last rates cover a gap."""

    def __init__(self, stale_s: float) -> None:
        self._tracker = RateTracker(stale_s)
        self._latest: dict[str, Interval] = {}

    def update(self, now_s: float, reports: Mapping[str, Report]) -> Collection[Interval]:
        """Return the latest interval of each of these nodes that has one."""
        known = self._latest | self._tracker.update(now_s, _responses(reports))
        self._latest = {name: known[name] for name in reports if name in known}
        return self._latest.values()


class SignalEstimator:
    """Computes a `Reading` from each collection of reports and the one before it."""

    def __init__(self, settings: SignalSettings) -> None:
        self._settings = settings
        self._tracker = RateTracker(settings.stale_s)
        self._edges = _HeldRates(settings.stale_s)
        self._hosts = _HeldRates(settings.stale_s)
        self._average_qps: tuple[float, float] | None = None  # with its time
        self._under_replicated_since_s = math.inf

    def update(self, now_s: float, cluster: ClusterLoad) -> Reading:
        """Return the signals at `now_s`."""
        slots, zones = cluster.map.slots.counts(), len(cluster.map.zones)
        needed = [one for one in cluster.map.members if one.shard == 0 or slots.get(one.shard)]
        responses, of_edges = _responses(cluster.nodes), _responses(cluster.edges)
        by_member = {one: responses[one.name] for one in needed if one.name in responses}
        reports = by_member.values()
        of_hosts = host_reports(reports)
        nodes = self._tracker.update(now_s, responses)
        edges, hosts = self._edges.update(now_s, cluster.edges), self._hosts.update(now_s, of_hosts)
        directory, pins = directory_shards(reports), Pins(cluster.map.slots, by_member)
        filled = {"directory_fill": directory, "pin_fill": pins.shards()}
        stored = {name: part for name, part in filled.items() if part is not None}
        growth = host_growth(of_hosts.values())
        signals: Signals = (
            dict.fromkeys(_NAMES) | _gauges(reports, of_hosts.values()) | growth_signals(growth)
        )
        problems = [
            *_node_problems(needed, cluster.nodes),
            *self._replication_problems(now_s, reports, nodes.values()),
        ]
        reuse = ReuseHistogram(
            (one.reuse for one in reports), sum(map(_recent_hits, of_edges.values()))
        )
        arena_bytes = sum(report.arena_bytes for report in reports) // max(len(reports), 1)
        owners = [one for one in needed if slots.get(one.shard)]
        shards = len({one.shard for one in owners})
        measured = [one for one in owners if one.name in nodes]
        demand = requests_per_s = offloadable = host_traffic = None
        if 2 * len(measured) > len(owners) and arena_bytes:
            # Clients of a dead node fail over within its shard, so only whole shards are missing.
            coverage = sum(slots[shard] for shard in {one.shard for one in measured}) / limits.SLOTS
            served = estimate_demand(nodes.values(), edges, zones)
            offered = Demand._make(value / coverage for value in served)
            parts = self._shards_needed(offered, zones, reuse, arena_bytes)
            demand = max(parts.values())
            requests_per_s = offered.requests_per_s + sum(one.rates.requests for one in hosts)
            if directory is not None:
                demand = max(demand, *stored.values())
                offloadable = self._offloadable(offered, zones, parts)
                host_traffic = _host_traffic(nodes.values(), edges, hosts, directory, shards)
                signals["hosts"] = len(hosts)
            parts |= {**stored, "load": demand}
            signals |= {name: part / shards for name, part in parts.items()}
            signals |= _traffic(nodes.values(), edges, hosts)
            signals["shard_balance"] = _balance(measured, nodes)
            signals["qps_surge"] = self._surge(now_s, requests_per_s)
        price = _largest(report.cross_zone_price for report in reports)
        more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
        return Reading(
            signals=signals,
            demand=demand,
            degraded=problems[0] + more if problems else "",
            curve=reuse.curve(zones),
            arena_bytes=arena_bytes,
            requests_per_s=requests_per_s,
            transfer_per_hour=(signals["cross_zone_rate"] or 0.0) * 3_600 / GB * (price or 0.0),
            offloadable=offloadable,
            floor=scale_in_floor(directory, pins),
            hosts=host_traffic,
            host_growth=growth,
            shards=shards,
        )

    def _offloadable(self, offered: Demand, zones: int, parts: Mapping[str, float]) -> float:
        """Return the demand without the directory and the room for pins, which no edge takes."""
        if offered.read_bytes_per_s <= _READ_SHARE_MIN * offered.bytes_per_s:
            return 0.0
        cpu = offered.serving_cores / (zones * self._settings.rated_cpu_cores)
        return max(cpu, parts["bandwidth_load"], parts["working_set_pressure"])

    def _shards_needed(
        self, offered: Demand, zones: int, reuse: ReuseHistogram, arena_bytes: int
    ) -> dict[str, float]:
        rated = self._settings
        return {
            "cpu_load": offered.cpu_cores / (zones * rated.rated_cpu_cores),
            "bandwidth_load": offered.bytes_per_s / (zones * rated.rated_bytes_per_s),
            "working_set_pressure": reuse.working_set_bytes(rated.hit_goal) / arena_bytes,
        }

    def _surge(self, now_s: float, qps: float) -> float:
        average, at_s = self._average_qps or (qps, now_s)
        weight = -math.expm1(-max(now_s - at_s, 0.0) / self._settings.surge_window_s)
        self._average_qps = average + weight * (qps - average), now_s
        return max(qps, _AVERAGE_QPS_MIN) / max(average, _AVERAGE_QPS_MIN)

    def _replication_problems(
        self, now_s: float, reports: Collection[GetLoadResponse], nodes: Iterable[Interval]
    ) -> Iterator[str]:
        limit_s = self._settings.replication_lag_s_max
        for report in reports:
            name = report.answerer.node
            if report.missing_copies:
                yield f"the peers of {name} lack {report.missing_copies} copies"
            if not report.replication_lag_s <= limit_s:
                yield f"replication from {name} is {report.replication_lag_s:.0f} s behind"
        # A strong write reaches its last zone after it is acknowledged, so recent ones are normal.
        blocks = _strong_under_replicated(reports)
        is_behind = blocks > limit_s * sum(one.rates.strong_payloads for one in nodes)
        since_s = min(self._under_replicated_since_s, now_s) if is_behind else math.inf
        self._under_replicated_since_s = since_s
        if now_s - since_s >= limit_s:
            yield f"{blocks} strong-tier blocks are under-replicated"


def _responses(reports: Mapping[str, Report]) -> dict[str, GetLoadResponse]:
    return {name: one for name, one in reports.items() if not isinstance(one, KvorumError)}


def _recent_hits(report: GetLoadResponse) -> float:
    """Estimate how many of the tokens in a node's reuse sample it found."""
    hits, misses = report.counters.hit_tokens, report.counters.missed_tokens
    return report.reuse.tokens * hits / max(hits + misses, 1)


def _node_problems(members: Iterable[Member], reports: Mapping[str, Report]) -> Iterator[str]:
    for member in members:
        report = reports[member.name]
        if isinstance(report, KvorumError):
            yield f"no load report from {member.name}: {report.message}"
        elif report.not_ready:
            yield f"{member.name} is not ready: {report.not_ready}"


def _strong_under_replicated(reports: Iterable[GetLoadResponse]) -> int:
    """Return the sum over the shards, whose members all report the same blocks."""
    blocks: Counter[int] = Counter()
    for report in reports:
        blocks[report.shard] = max(blocks[report.shard], report.strong_under_replicated)
    return blocks.total()


def _gauges(reports: Collection[GetLoadResponse], hosts: Iterable[GetLoadResponse]) -> Signals:
    if not reports:
        return {}
    missing_copies = sum(report.missing_copies for report in reports)
    return {
        "queue_depth": _largest(report.in_progress for report in (*reports, *hosts)),
        "replication_lag": _largest(report.replication_lag_s for report in reports),
        "disk_fill": _largest(report.disk_fill for report in reports),
        "under_replicated": missing_copies + _strong_under_replicated(reports),
    }


def _traffic(
    nodes: Collection[Interval], edges: Collection[Interval], hosts: Collection[Interval]
) -> Signals:
    core, edge = total(one.rates for one in nodes), total(one.rates for one in edges)
    holders = total((core, *(one.rates for one in hosts)))
    whole = total((holders, edge))
    durations = zip(*(one.durations for one in (*nodes, *edges, *hosts)), strict=True)
    client_bytes = max(core.sent_bytes - edge.fill_bytes, 0.0) + edge.sent_bytes
    return {
        "refused_share": _ratio(whole.refused, max(whole.requests, whole.refused)),
        # A miss at an edge node is looked up again in the core, which decides whether it is one.
        "token_hit_ratio": _ratio(whole.hit_tokens, whole.hit_tokens + holders.missed_tokens),
        "edge_share": _ratio(edge.sent_bytes, client_bytes),
        "latency_p99": Histogram(list(map(sum, durations))).quantile_s(0.99) or None,
        "error_rate": whole.errors,
        "eviction_rate": holders.evicted_bytes,
        "evicted_miss_share": _ratio(holders.evicted_misses, holders.missed_blocks),
        "cross_zone_rate": whole.cross_zone_bytes,
        "codec_gain": _ratio(holders.saved_bytes, holders.recoded_bytes),
    }


def _host_traffic(
    nodes: Iterable[Interval],
    edges: Iterable[Interval],
    hosts: Iterable[Interval],
    directory: float,
    shards: int,
) -> HostTraffic:
    core, edge, host = (total(one.rates for one in group) for group in (nodes, edges, hosts))
    tokens = host.hit_tokens + host.missed_tokens
    if not tokens:
        return HostTraffic(directory_shards=directory)
    return HostTraffic(
        tokens_per_s=tokens,
        share=tokens / (tokens + core.hit_tokens + core.missed_tokens + edge.hit_tokens),
        local_hit_ratio=max(host.hit_tokens - host.remote_hit_tokens, 0.0) / tokens,
        remote_hit_ratio=host.remote_hit_tokens / tokens * max(directory / shards, 1.0),
        directory_shards=directory,
    )


def _balance(members: Iterable[Member], nodes: Mapping[str, Interval]) -> float | None:
    traffic: dict[int, float] = {}
    for member in members:
        bytes_per_s = nodes[member.name].rates.client_bytes
        traffic[member.shard] = traffic.get(member.shard, 0.0) + bytes_per_s
    return _ratio(sum(traffic.values()), len(traffic) * max(traffic.values()))


def _ratio(part: float, whole: float) -> float | None:
    return part / whole if whole else None


def _largest(values: Iterable[float]) -> float | None:
    return max(filter(math.isfinite, values), default=None)
