"""A latency histogram that is cheap enough for every request."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

BOUNDS_S: Final = (
    *(0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0, 60.0),
)
"""Inclusive upper bounds of the buckets. One is the 2 s target of the service dashboard."""


@dataclass(slots=True)
class Histogram:
    """Durations by bucket; the last bucket has no upper bound. Not thread-safe."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS_S) + 1))
    sum_s: float = 0.0

    @classmethod
    def merged(cls, histograms: Iterable[Histogram]) -> Histogram:
        """Return the sum of some histograms."""
        total = cls()
        for one in histograms:
            total.counts = [a + b for a, b in zip(total.counts, one.counts, strict=True)]
            total.sum_s += one.sum_s
        return total

    def observe(self, duration_s: float) -> None:
        """Count one duration."""
        self.counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s

    def since(self, earlier: Histogram) -> Histogram:
        """Return what was observed after the copy `earlier` was made."""
        counts = [a - b for a, b in zip(self.counts, earlier.counts, strict=True)]
        return Histogram(counts, self.sum_s - earlier.sum_s)

    def quantile_s(self, share: float) -> float:
        """Estimate a quantile by linear interpolation, as Prometheus does; 0 if it is empty."""
        rank, low = share * sum(self.counts), 0.0
        if not rank:
            return 0.0
        for high, count in zip(BOUNDS_S, self.counts, strict=False):
            if rank <= count:
                return low + (high - low) * rank / count
            rank, low = rank - count, high
        return low
