"""Adapts the rate of background work to the delay that it causes for clients' requests."""

from __future__ import annotations

from typing import Final

IDLE_S: Final = 3.0
"""Time without a request after which nothing can be delayed."""
IDLE_BYTES_PER_S: Final = 1 << 30
"""The rate at which work starts on a node without clients."""

_INCREASE_PER_S: Final = 1.3
_DECREASE_MIN: Final = 0.5
_HEADROOM: Final = 2.0
"""A rate far above what the work achieves is untested, so it rises no further than this factor."""
_ACHIEVED_DECAY_PER_S: Final = 0.7
"""Work pauses for comparisons, so its peak is remembered for a few seconds."""
_DELAY_RATIO_MAX: Final = 1.5
"""The tolerated delay is this multiple of the usual one, plus `_JITTER_S`."""
_JITTER_S: Final = 0.002
"""Twice the resolution of the event loop's timers."""
_UNKNOWN_DELAY_S: Final = 0.005
"""The usual delay of a node that has had background work since its start."""
_MEMORY_S: Final = 30.0
"""The usual delay is the average over about this much time without background work."""


class AdaptiveRate:
    """Raises a rate until requests are delayed, and lowers it in proportion to that delay.

    While clients are active, work starts at the minimum, because a reaction to the first delays
    would come too late for the requests that had them.

    Attributes:
        bytes_per_s: the rate that is allowed now.
        achieved_bytes_per_s: the recent peak of the work's actual rate.

    Args:
        bytes_per_s_min: the rate at any delay, so that the work ends.
    """

    def __init__(self, bytes_per_s_min: float) -> None:
        self.bytes_per_s = max(IDLE_BYTES_PER_S, bytes_per_s_min)
        self.achieved_bytes_per_s = 0.0
        self._bytes_per_s_min = bytes_per_s_min
        self._usual_delay_s = _UNKNOWN_DELAY_S
        self._observed_s = 0.0
        self._idle_s = IDLE_S

    def observe(
        self, span_s: float, requests: int, delay_s: float, work_bytes: int, *, is_working: bool
    ) -> None:
        """Adapt to the last `span_s` seconds, which must be above 0.

        Args:
            span_s: the length of the interval.
            requests: the clients' requests in it.
            delay_s: the mean time that a request had to wait in it.
            work_bytes: what the background work transferred in it.
            is_working: whether the background work ran; otherwise the delay is the usual one.
        """
        self._idle_s = 0.0 if requests else self._idle_s + span_s
        remembered = self.achieved_bytes_per_s * _ACHIEVED_DECAY_PER_S**span_s
        self.achieved_bytes_per_s = max(work_bytes / span_s, remembered)
        if not is_working:
            self._observed_s = min(self._observed_s + span_s, max(_MEMORY_S, span_s))
            self._usual_delay_s += (delay_s - self._usual_delay_s) * span_s / self._observed_s
        wanted = self._next_rate(span_s, delay_s, is_working=is_working)
        self.bytes_per_s = max(wanted, self._bytes_per_s_min)

    def back_off(self, bytes_per_s: float) -> None:
        """Allow half of a rate that was too high for another reason than the delay."""
        lowered = min(bytes_per_s, self.achieved_bytes_per_s) * _DECREASE_MIN
        self.bytes_per_s = max(lowered, self._bytes_per_s_min)

    def _next_rate(self, span_s: float, delay_s: float, *, is_working: bool) -> float:
        ceiling = _HEADROOM * self.achieved_bytes_per_s
        if self._idle_s >= IDLE_S:
            return max(IDLE_BYTES_PER_S, ceiling)
        if not is_working:
            return 0.0
        delay_s_max = _DELAY_RATIO_MAX * self._usual_delay_s + _JITTER_S
        if delay_s > delay_s_max:
            decrease = max(delay_s_max / delay_s, _DECREASE_MIN)
            return min(self.bytes_per_s, self.achieved_bytes_per_s) * decrease
        raised: float = self.bytes_per_s * _INCREASE_PER_S ** min(span_s, 1.0)
        return max(self.bytes_per_s, min(raised, ceiling))
