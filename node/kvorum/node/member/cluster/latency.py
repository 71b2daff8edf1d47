"""Recent latencies, which show a slow node even while it serves no request."""

from __future__ import annotations

from collections import deque
from typing import Final

WINDOW_S: Final = 30.0
QUANTILE: Final = 0.9


class LatencyWindow:
    """The latencies of the last `WINDOW_S` seconds."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque()

    def record(self, now_s: float, latency_s: float) -> None:
        """Add a latency."""
        self._samples.append((now_s, latency_s))
        self._expire(now_s)

    def quantile_s(self, now_s: float) -> float | None:
        """Return the `QUANTILE` of the latencies; None if there is none."""
        self._expire(now_s)
        ordered = sorted(latency_s for _, latency_s in self._samples)
        return ordered[round(QUANTILE * (len(ordered) - 1))] if ordered else None

    def _expire(self, now_s: float) -> None:
        while self._samples and self._samples[0][0] < now_s - WINDOW_S:
            self._samples.popleft()
