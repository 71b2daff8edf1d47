"""Adapts the rate of background work to the delay that it causes for clients' requests."""

from __future__ import annotations

from typing import Final

SHARE_MIN: Final = 1 / 16
BYTES_PER_S_MIN: Final = 1 << 20
"""Lower rate limits are not reduced, because they would save almost no CPU time."""
IDLE_S: Final = 3.0
"""Time without a request after which nothing can be delayed."""

_INCREASE_PER_S: Final = 1 / 64
_DECREASE: Final = 0.5
_DELAY_RATIO_MAX: Final = 1.5
_DELAY_S_MIN: Final = 0.001
"""Shorter usual delays count as this long; it is the resolution of the event loop's timers."""
_MEMORY_S: Final = 30.0


class AdaptiveRate:
    """Chooses a share of a rate limit by additive increase and multiplicative decrease.

    While clients are active, work starts at `SHARE_MIN`, because a reaction to the first delays
    would come too late for the requests that had them.

    Attributes:
        share: from `SHARE_MIN` to 1.
    """

    def __init__(self) -> None:
        self.share = 1.0
        self._usual_delay_s = 0.0
        self._observed_s = 0.0
        self._idle_s = IDLE_S

    def observe(self, span_s: float, requests: int, delay_s: float, *, is_working: bool) -> None:
        """Adapt to the last `span_s` seconds, which must be above 0.

        Args:
            span_s: the length of the interval.
            requests: the clients' requests in it.
            delay_s: the mean time that a request had to wait in it.
            is_working: whether the background work ran; otherwise the delay is the usual one.
        """
        self._idle_s = 0.0 if requests else self._idle_s + span_s
        if not is_working:
            self._observed_s = min(self._observed_s + span_s, max(_MEMORY_S, span_s))
            self._usual_delay_s += (delay_s - self._usual_delay_s) * span_s / self._observed_s
        if self._idle_s >= IDLE_S:
            self.share = 1.0
        elif not is_working:
            self.share = SHARE_MIN
        elif delay_s > _DELAY_RATIO_MAX * max(self._usual_delay_s, _DELAY_S_MIN):
            self.share = max(self.share * _DECREASE, SHARE_MIN)
        else:
            self.share = min(self.share + _INCREASE_PER_S * span_s, 1.0)


def reduced_rate(limit_bytes_per_s: int, share: float) -> int:
    """Return a share of a rate limit, which is never above the limit or below the minimums."""
    floor = max(limit_bytes_per_s * SHARE_MIN, BYTES_PER_S_MIN)
    return int(min(limit_bytes_per_s, max(floor, limit_bytes_per_s * share)))
