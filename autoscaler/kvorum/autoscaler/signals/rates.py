"""Turns successive load reports into rates."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from operator import attrgetter, sub
from typing import Final, NamedTuple

from kvorum.core.status.histogram import BOUNDS_S
from kvorum.v1.load_pb2 import GetLoadResponse, LoadCounters


class Rates(NamedTuple):
    """The fields of `kvorum.v1.LoadCounters` per second, then the data requests per second."""

    bulk_cpu_s: float
    control_cpu_s: float
    sent_bytes: float
    received_bytes: float
    grpc_bytes: float
    grpc_requests: float
    refused: float
    errors: float
    hit_tokens: float
    missed_tokens: float
    missed_blocks: float
    evicted_misses: float
    evicted_bytes: float
    peer_bytes: float
    cross_zone_bytes: float
    recoded_bytes: float
    saved_bytes: float
    strong_payloads: float
    fill_bytes: float
    fill_requests: float
    remote_hit_tokens: float
    directory_lookups: float
    host_upkeep_calls: float
    grpc_sent_bytes: float
    requests: float

    @property
    def client_bytes(self) -> float:
        """Bytes exchanged with clients in both directions."""
        return self.sent_bytes + self.received_bytes

    @property
    def bulk_sent_bytes(self) -> float:
        """Bytes that were read on the bulk plane, where edge nodes can take over."""
        return self.sent_bytes - self.grpc_sent_bytes


_COUNTERS: Final = attrgetter(*Rates._fields[:-1])
_BUCKETS: Final = len(BOUNDS_S) + 1


def total(rates: Iterable[Rates]) -> Rates:
    """Return the sum of some rates."""
    return Rates(*map(sum, zip((0.0,) * len(Rates._fields), *rates, strict=True)))


class Interval(NamedTuple):
    """One node between two reports.

    Attributes:
        durations: its requests by bucket of `Histogram`.
        lifetime: its totals since it started.
    """

    rates: Rates
    durations: list[int]
    lifetime: Rates


class _Totals(NamedTuple):
    read_s: float
    incarnation: int
    uptime_s: float
    counters: Rates
    durations: list[int]


class RateTracker:
    """Keeps each node's latest counters for up to `stale_s`."""

    def __init__(self, stale_s: float) -> None:
        self._stale_s = stale_s
        self._previous: dict[str, _Totals] = {}
        self._read_s = -math.inf

    def update(self, now_s: float, reports: Mapping[str, GetLoadResponse]) -> dict[str, Interval]:
        """Return the intervals of the nodes that have a valid report and a recent earlier one."""
        elapsed_s, self._read_s = now_s - self._read_s, now_s
        previous = {
            name: one for name, one in self._previous.items() if now_s - one.read_s <= self._stale_s
        }
        intervals = {}
        for name, report in reports.items():
            durations = list(report.durations)
            counters = Rates._make((*_COUNTERS(report.counters), sum(durations)))
            if not math.isfinite(sum(counters) + report.uptime_s) or len(durations) != _BUCKETS:
                continue
            now = _Totals(now_s, report.answerer.incarnation, report.uptime_s, counters, durations)
            before, previous[name] = previous.get(name), now
            if before is None or before.incarnation != now.incarnation:
                if not now.uptime_s <= elapsed_s <= self._stale_s:
                    continue
                # The node started during this interval, so all of its counts belong to it.
                zero = Rates._make((*_COUNTERS(LoadCounters()), 0))
                before = _Totals(now_s, 0, now.uptime_s - elapsed_s, zero, [0] * _BUCKETS)
            if (span_s := now.uptime_s - before.uptime_s) > 0:
                changes = map(sub, counters, before.counters)
                rates = Rates._make([change / span_s if change > 0 else 0.0 for change in changes])
                counts = list(map(sub, durations, before.durations))
                intervals[name] = Interval(rates, counts, counters)
        self._previous = previous
        return intervals
