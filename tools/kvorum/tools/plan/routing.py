"""The hits of separate caches behind a router, derived from those of one cache. Does no I/O.

An LRU cache keeps a block for about the same time T after each use (Che's approximation). If it
hits a share h(t) with a time t, it holds the traffic's rate times the integral of 1 - h(t) up to T.
Separate caches hit less at every t, so the same T takes more memory: they hold duplicates.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np

from kvorum.tools.plan.policy_curve import Floats
from kvorum.tools.plan.reuse import ReuseCurve

_BEYOND: Final = np.geomspace(1.05, 1_000, 60)
"""Multiples of a curve's longest time. They add hits on the copies of earlier uses."""
_DEVIATIONS: Final = np.array([-1.4, -0.53, 0.0, 0.53, 1.4])
"""The means of a normal distribution's fifths."""
_SPREAD_MAX: Final = 0.5
_TINY: Final = 1e-12


class Hits(NamedTuple):
    """The share of the tokens in any cache, in a random one, and in the one that is routed to."""

    pooled: float
    scattered: float
    local: float


class RoutedCaches:
    """Equal caches. A `sticky` share of the reuse goes to its last one, and the rest at random.

    With `reads_others`, a remote hit also counts as a use of the copy that it reads.
    """

    def __init__(
        self, curve: ReuseCurve, count: int, sticky: float, *, reads_others: bool = False
    ) -> None:
        pooled = np.asarray(curve.hit_ratios, np.float64)
        # Time is counted in tokens of traffic.
        times = _integral(1 / (1 - pooled), np.asarray(curve.tokens, np.float64))
        times = np.append(times, max(times[-1], 1) * _BEYOND)
        pooled = np.append(pooled, np.full(len(_BEYOND), pooled[-1]))
        earlier = _earlier_use(times, pooled, (1 - sticky) / count)
        scattered = pooled * (1 + (count - 1) * earlier) / count
        local = sticky * pooled + (1 - sticky) * scattered
        self._count = count
        self._ratios = np.array([pooled, scattered, local])
        self._tokens = _integral(1 - local, times)
        if reads_others:
            self._tokens += _integral(times, np.maximum.accumulate(pooled - local))

    @property
    def unlimited(self) -> Hits:
        """The hits of caches without a size limit."""
        return Hits(*self._ratios[:, -1].tolist())

    def hits(self, tokens: float, prompt_tokens: int) -> Hits:
        """Return the hits if all caches together hold `tokens`."""
        # The number of prompts that reach one cache is binomial, which matters if it holds few.
        spread = min(math.sqrt((self._count - 1) * prompt_tokens / max(tokens, 1)), _SPREAD_MAX)
        sizes = tokens * (1 + spread * _DEVIATIONS)
        return Hits(*(float(np.interp(sizes, self._tokens, row).mean()) for row in self._ratios))


def _integral(values: Floats, over: Floats) -> Floats:
    return np.append(0.0, np.cumsum((values[1:] + values[:-1]) / 2 * np.diff(over)))


def _earlier_use(times: Floats, pooled: Floats, moved: float) -> Floats:
    """Return the chance that a cache still has a block from a use before the last one.

    Each step back reaches that cache with the chance `moved`. The steps must fit in the time that
    the last gap between uses leaves.
    """
    mean_gaps = _integral(times, pooled) / np.maximum(pooled, _TINY)
    left = np.maximum(times - mean_gaps, 0)
    kept = np.interp(left, times, pooled)
    steps = left / np.maximum(np.interp(left, times, mean_gaps), _TINY)
    passed = kept * (1 - moved)
    chances: Floats = kept * moved * (1 - passed**steps) / (1 - passed)
    return chances
