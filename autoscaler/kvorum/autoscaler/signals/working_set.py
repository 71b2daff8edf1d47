"""Merges the nodes' reuse samples into a miss-ratio curve and a working-set size."""

from __future__ import annotations

import math
from collections.abc import Iterable
from operator import add
from typing import Final

from kvorum.autoscaler.model import MissRatioCurve
from kvorum.core.status.reuse import BUCKETS, bound_bytes
from kvorum.v1 import load_pb2

_TOKENS_TOLERATED: Final = 0.01
"""Share of all looked-up tokens whose hits never justify more memory."""
SAMPLES_TOLERATED: Final = 32
"""Sampled lookups whose hits never justify more memory, because they may be noise."""


class ReuseHistogram:
    """The sum of some nodes' samples. Samples that are not finite are left out.

    `edge_tokens` were found at edge nodes, and count as hits at any size.

    Attributes:
        tokens: all looked-up tokens.
        samples: the sampled lookups of reused blocks.
    """

    def __init__(self, samples: Iterable[load_pb2.ReuseSample], edge_tokens: float = 0.0) -> None:
        self.tokens = edge_tokens if math.isfinite(edge_tokens) else 0.0
        self._compulsory = self.samples = 0.0
        reused = [0.0] * BUCKETS
        for one in samples:
            tokens, first = one.reused_tokens[:], one.first_bucket
            total = sum(tokens) + one.tokens + one.compulsory_tokens + one.samples
            if math.isfinite(total) and first + len(tokens) <= BUCKETS:
                self.tokens += one.tokens
                self._compulsory += one.compulsory_tokens
                self.samples += one.samples
                buckets = slice(first, first + len(tokens))
                reused[buckets] = map(add, reused[buckets], tokens)
        self._reused = [(bound_bytes(at), count) for at, count in enumerate(reused) if count > 0]
        self._compulsory = min(max(self._compulsory, 0.0), self.tokens)

    def tokens_between(self, low_bytes: float, high_bytes: float) -> float:
        """Return the tokens that hit in a cache of `high_bytes`, but not in one of `low_bytes`."""
        return sum(count for size, count in self._reused if low_bytes < size <= high_bytes)

    def working_set_bytes(self, hit_goal: float) -> float:
        """Return the memory per zone that turns `hit_goal` of the avoidable misses into hits."""
        if not self._reused or self.samples <= SAMPLES_TOLERATED:
            return 0.0
        sampled = sum(count for _, count in self._reused)
        tolerated = max(
            (1 - hit_goal) * (self.tokens - self._compulsory),
            _TOKENS_TOLERATED * self.tokens,
            SAMPLES_TOLERATED * sampled / self.samples,
        )
        for size_bytes, count in reversed(self._reused):
            tolerated -= count
            if tolerated < 0:
                return size_bytes
        return 0.0

    def curve(self, zones: int) -> MissRatioCurve | None:
        """Return the curve, or None if there are too few lookups.

        It is summed from the largest size down. The error from sampling or missing a very popular
        block then affects only the smallest sizes.
        """
        if self.tokens < 1 or (self._reused and self.samples <= SAMPLES_TOLERATED):
            return None
        points, missed = [], self._compulsory
        for size_bytes, count in reversed(self._reused):
            points.append((size_bytes * zones, min(missed / self.tokens, 1.0)))
            missed += count
        points.append((0.0, 1.0))
        capacities, ratios = zip(*reversed(points), strict=True)
        return MissRatioCurve(capacities, ratios)
