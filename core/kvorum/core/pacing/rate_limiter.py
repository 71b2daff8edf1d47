"""Byte rate limiter for background work such as repair, migration, scrubbing and compaction."""

from __future__ import annotations

from typing import Final

UNLIMITED_BYTES_PER_S: Final = 1 << 40
"""The highest rate limit, which no node reaches."""


class RateLimiter:
    """A token bucket that starts empty and may go into debt. The caller sleeps.

    Attributes:
        bytes_per_s: the sustained rate, above 0. A change applies to later reservations.

    Args:
        burst_s: the most unused time that is credited to later reservations. The default
            compensates for the late wake-ups of a busy event loop.
    """

    __slots__ = ("_burst_s", "_ready_at_s", "bytes_per_s")

    def __init__(self, bytes_per_s: float, burst_s: float = 0.05) -> None:
        self.bytes_per_s = bytes_per_s
        self._burst_s = burst_s
        self._ready_at_s: float | None = None

    def reserve(self, size_bytes: int, now_s: float) -> float:
        """Account for `size_bytes` and return the seconds to wait before doing more work.

        A wait that the caller skips carries over to the next reservation.
        """
        ready_at_s = now_s if self._ready_at_s is None else self._ready_at_s
        self._ready_at_s = max(ready_at_s, now_s - self._burst_s) + size_bytes / self.bytes_per_s
        return max(self._ready_at_s - now_s, 0.0)
