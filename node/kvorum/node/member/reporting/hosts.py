"""The host nodes on the status page, from the reports that they send to every member."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any, Final, NamedTuple

from kvorum.core.status.histogram import BOUNDS_S, Histogram
from kvorum.core.status.host_status import (
    USAGE,
    by_urgency,
    current_problem,
    host_status,
    host_totals,
)
from kvorum.core.status.supply import SUPPLY_COUNTS
from kvorum.node.member.cluster.hosts import HostEntry, HostRegistry
from kvorum.v1 import cluster_pb2

_COUNT_MAX: Final = 2**64 - 1
_SAMPLED: Final = ("local_hit_blocks", "remote_hit_blocks", "missed_blocks", *SUPPLY_COUNTS)


class _Totals(NamedTuple):
    """A host's `_SAMPLED` counters, and its requests by duration, since it started."""

    counts: list[int]
    durations: list[int]


class HostActivity:
    """Describes the hosts of a registry, and their traffic from one sample to the next."""

    def __init__(self, registry: HostRegistry) -> None:
        self._registry = registry
        self._counted: dict[HostEntry, _Totals] = {}

    def sample(self, unix_s: int) -> cluster_pb2.TrafficSample:
        """Return the traffic since the last call, with the latencies of the slowest host."""
        before = self._counted
        self._counted = {entry: _totals(entry) for entry in self._registry.hosts.values()}
        added, durations = Counter[str](), list[Histogram]()
        for entry, totals in self._counted.items():
            earlier = before.get(entry, totals)  # the traffic of a new entry may be of any age
            if totals == earlier:
                continue
            added.update(dict(zip(_SAMPLED, _growth(totals.counts, earlier.counts), strict=True)))
            if len(totals.durations) == len(earlier.durations) == len(BOUNDS_S) + 1:
                durations.append(Histogram(_growth(totals.durations, earlier.durations)))
        hits = added["local_hit_blocks"] + added["remote_hit_blocks"]
        return cluster_pb2.TrafficSample(
            unix_s=unix_s,
            lookup_hits=min(hits, _COUNT_MAX),
            lookup_misses=min(added["missed_blocks"], _COUNT_MAX),
            requests=min(sum(sum(one.counts) for one in durations), _COUNT_MAX),
            p50_s=max((one.quantile_s(0.5) for one in durations), default=0.0),
            p99_s=max((one.quantile_s(0.99) for one in durations), default=0.0),
            supply={name: min(added[name], _COUNT_MAX) for name in SUPPLY_COUNTS if added[name]},
        )

    def add_usage(self, status: cluster_pb2.GetNodeStatusResponse, tenant: str | None) -> None:
        """Add the connected hosts' usage to the namespaces of a status for `tenant`."""
        reported = defaultdict(list)
        for entry in self._registry.hosts.values():
            if entry.is_up:
                for name, usage in entry.report.namespaces.items():
                    reported[name].append(usage)
        for use in status.namespaces:
            if usages := reported.get(f"{tenant}/{use.name}" if tenant else use.name):
                for figure in USAGE:
                    total = sum(getattr(usage, figure) for usage in usages)
                    setattr(use.hosts, figure, min(total, _COUNT_MAX))

    def summary(self) -> dict[str, Any]:
        """Return the hosts' part of status.json."""
        hosts = [
            {
                "name": name,
                "zone": entry.report.host.zone,
                **host_status(
                    current_problem(entry.report.problem, is_up=entry.is_up),
                    dict(entry.report.counters),
                ),
            }
            for name, entry in sorted(self._registry.hosts.items())
        ]
        directory = self._registry.directory
        return {
            "hosts": by_urgency(hosts),
            "host_total": host_totals(hosts),
            "directory_fill": directory.entries / directory.entries_max,
        }


def _totals(entry: HostEntry) -> _Totals:
    counters = entry.report.counters
    return _Totals([counters.get(name, 0) for name in _SAMPLED], list(entry.report.load.durations))


def _growth(counts: list[int], earlier: list[int]) -> list[int]:
    return [max(now - then, 0) for now, then in zip(counts, earlier, strict=True)]
