"""Chooses how many connections a large transfer uses, from the throughput of earlier ones."""

from __future__ import annotations

from typing import Final

_WIDER_GAIN: Final = 1.2
_NARROWER_GAIN: Final = 0.85
"""A new width is adopted if it reaches this multiple of the current throughput.

Where flows are capped, the multiples are 2 and 0.5, and elsewhere about 1. One transfer's rate
easily varies by a tenth, so the thresholds keep that distance from 1.
"""
_INTERVAL_MIN: Final = 3
_INTERVAL_MAX: Final = 32
"""Transfers from one probe to the next; doubled after each probe that changes nothing."""
_WEIGHT: Final = 0.4


class StripeWidth:
    """Starts at `limit`, and occasionally probes half or twice the current width.

    Too few connections divide the throughput, while too many only cost some CPU. So the start is
    wide. Threads may share an instance: a lost update only delays a probe.
    """

    def __init__(self, limit: int) -> None:
        self._limit = self._width = limit
        self._bytes_per_s = 0.0
        self._interval = self._until_probe = _INTERVAL_MIN
        self._probes_wider = False

    def choose(self) -> int:
        """Return the width for the next transfer."""
        self._until_probe -= 1
        if self._until_probe > 0 or not self._bytes_per_s:
            return self._width
        self._until_probe = self._interval
        if self._width == 1 or (self._probes_wider and self._width < self._limit):
            return min(2 * self._width, self._limit)
        return self._width // 2

    def record(self, width: int, bytes_per_s: float) -> None:
        """Record the throughput of a complete transfer for which `choose` returned `width`."""
        current = self._bytes_per_s or bytes_per_s
        if width == self._width:
            self._bytes_per_s = current + _WEIGHT * (bytes_per_s - current)
            return
        is_wider = width > self._width
        if bytes_per_s >= current * (_WIDER_GAIN if is_wider else _NARROWER_GAIN):
            self._width, self._bytes_per_s, self._probes_wider = width, bytes_per_s, is_wider
            self._interval = _INTERVAL_MIN
            self._until_probe = 1 if 1 < width < self._limit else _INTERVAL_MIN
        else:
            self._interval = self._until_probe = min(2 * self._interval, _INTERVAL_MAX)
            self._probes_wider = not is_wider
