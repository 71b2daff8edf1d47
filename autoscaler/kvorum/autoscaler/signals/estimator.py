"""Computes the signals from the nodes' load reports. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeAlias

from kvorum.autoscaler.model import MissRatioCurve
from kvorum.autoscaler.signals.catalog import SIGNALS
from kvorum.autoscaler.signals.demand import Demand, estimate_demand
from kvorum.autoscaler.signals.rates import Interval, RateTracker, total
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.autoscaler.signals.working_set import ReuseHistogram
from kvorum.core import limits
from kvorum.core.errors import KvorumError, ProtocolVersionError
from kvorum.core.histogram import Histogram
from kvorum.core.zone_prices import GB
from kvorum.placement import Member
from kvorum.v1.load_pb2 import GetLoadResponse

if TYPE_CHECKING:
    from kvorum.client.cluster.load import ClusterLoad, Report

Signals: TypeAlias = dict[str, float | None]

_NAMES: Final = tuple(signal.name for signal in SIGNALS)
_EDGE_PREFIX: Final = "edge/"
_AVERAGE_QPS_MIN: Final = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The state of the cluster at one read. None means unknown.

    Attributes:
        signals: all signals by name. Those of the forecast and the cost model are None.
        demand: in units of one shard's rated capacity.
        degraded: why the cluster must not be scaled in; empty if it is healthy.
        curve: the miss-ratio curve.
        arena_bytes: mean arena size of a node; 0 if no node responded.
        requests_per_s: data requests of clients, refused ones included.
        transfer_per_hour: the cost of the traffic between zones.
    """

    signals: Mapping[str, float | None] = field(default_factory=lambda: dict.fromkeys(_NAMES))
    demand: float | None = None
    degraded: str = ""
    curve: MissRatioCurve | None = None
    arena_bytes: int = 0
    requests_per_s: float | None = None
    transfer_per_hour: float = 0.0


class SignalEstimator:
    """Computes a `Reading` from each collection of reports and the one before it."""

    def __init__(self, settings: SignalSettings) -> None:
        self._settings = settings
        self._tracker = RateTracker(settings.stale_s)
        self._edges: dict[str, Interval] = {}
        self._average_qps: tuple[float, float] | None = None  # with its time
        self._under_replicated_since_s = math.inf

    def update(self, now_s: float, cluster: ClusterLoad) -> Reading:
        """Return the signals at `now_s`."""
        slots, zones = cluster.map.slots.counts(), len(cluster.map.zones)
        needed = [one for one in cluster.map.members if one.shard == 0 or slots.get(one.shard)]
        responses = _responses(cluster.nodes, "")
        reports = [responses[one.name] for one in needed if one.name in responses]
        of_edges = _responses(cluster.edges, _EDGE_PREFIX)
        intervals = self._tracker.update(now_s, responses | of_edges)
        nodes = {name: one for name, one in intervals.items() if name in responses}
        # A registered edge is serving clients, so its last rates stand in for a late report.
        known, names = self._edges | intervals, (_EDGE_PREFIX + name for name in cluster.edges)
        self._edges = {name: known[name] for name in names if name in known}
        edges = self._edges.values()
        signals: Signals = dict.fromkeys(_NAMES) | _gauges(reports)
        problems = [
            *_node_problems(needed, cluster.nodes),
            *self._replication_problems(now_s, reports, nodes.values()),
        ]
        reuse = ReuseHistogram(
            (one.reuse for one in reports), sum(map(_recent_hits, of_edges.values()))
        )
        arena_bytes = sum(report.arena_bytes for report in reports) // max(len(reports), 1)
        owners = [one for one in needed if slots.get(one.shard)]
        measured = [one for one in owners if one.name in nodes]
        demand = requests_per_s = None
        if 2 * len(measured) > len(owners) and arena_bytes:
            # Clients of a dead node fail over within its shard, so only whole shards are missing.
            coverage = sum(slots[shard] for shard in {one.shard for one in measured}) / limits.SLOTS
            served = estimate_demand(nodes.values(), edges, zones)
            offered = Demand._make(value / coverage for value in served)
            parts = self._shards_needed(offered, zones, reuse, arena_bytes)
            demand, requests_per_s = max(parts.values()), offered.requests_per_s
            shards = len({one.shard for one in owners})
            signals |= {name: part / shards for name, part in (parts | {"load": demand}).items()}
            signals |= _traffic(nodes.values(), edges)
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
        )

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


def _responses(reports: Mapping[str, Report], prefix: str) -> dict[str, GetLoadResponse]:
    return {prefix + name: one for name, one in reports.items() if not isinstance(one, KvorumError)}


def _recent_hits(report: GetLoadResponse) -> float:
    """Estimate how many of the tokens in a node's reuse sample it found."""
    hits, misses = report.counters.hit_tokens, report.counters.missed_tokens
    return report.reuse.tokens * hits / max(hits + misses, 1)


def _node_problems(members: Iterable[Member], reports: Mapping[str, Report]) -> Iterator[str]:
    for member in members:
        report = reports[member.name]
        if isinstance(report, ProtocolVersionError):
            yield f"the release of {member.name} has no load report"
        elif isinstance(report, KvorumError):
            yield f"no load report from {member.name}: {report.message}"
        elif report.not_ready:
            yield f"{member.name} is not ready: {report.not_ready}"


def _strong_under_replicated(reports: Iterable[GetLoadResponse]) -> int:
    """Return the sum over the shards, whose members all report the same blocks."""
    blocks: Counter[int] = Counter()
    for report in reports:
        blocks[report.shard] = max(blocks[report.shard], report.strong_under_replicated)
    return blocks.total()


def _gauges(reports: Collection[GetLoadResponse]) -> Signals:
    if not reports:
        return {}
    missing_copies = sum(report.missing_copies for report in reports)
    return {
        "queue_depth": _largest(report.in_progress for report in reports),
        "replication_lag": _largest(report.replication_lag_s for report in reports),
        "disk_fill": _largest(report.disk_fill for report in reports),
        "under_replicated": missing_copies + _strong_under_replicated(reports),
    }


def _traffic(nodes: Collection[Interval], edges: Collection[Interval]) -> Signals:
    core, edge = total(one.rates for one in nodes), total(one.rates for one in edges)
    both = total((core, edge))
    durations = zip(*(one.durations for one in (*nodes, *edges)), strict=True)
    client_bytes = max(core.sent_bytes - edge.fill_bytes, 0.0) + edge.sent_bytes
    # A miss at an edge node is looked up again in the core, which decides whether it is one.
    hit_tokens = core.hit_tokens + edge.hit_tokens
    return {
        "refused_share": _ratio(both.refused, max(both.requests, both.refused)),
        "token_hit_ratio": _ratio(hit_tokens, hit_tokens + core.missed_tokens),
        "edge_share": _ratio(edge.sent_bytes, client_bytes),
        "latency_p99": Histogram(list(map(sum, durations))).quantile_s(0.99) or None,
        "error_rate": both.errors,
        "eviction_rate": core.evicted_bytes,
        "evicted_miss_share": _ratio(core.evicted_misses, core.missed_blocks),
        "cross_zone_rate": both.cross_zone_bytes,
        "codec_gain": _ratio(core.saved_bytes, core.recoded_bytes),
    }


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
