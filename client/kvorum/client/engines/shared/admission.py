"""Decides from the measured store rate which saves may hold memory that other requests need."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

BACKLOG_S_MAX: Final = 3.0
"""Queued work that keeps the stores busy, and so the longest that saves delay a request."""
_DECAY: Final = 0.8


class SaveAdmission:
    """The recent store rate, in the caller's unit of size. Reads no clock.

    When an engine computes KV faster than it can be stored, storing some prompts whole gives more
    hits than storing the start of each, and holds less of the engine's memory.
    """

    def __init__(self) -> None:
        self._size = 0.0
        self._seconds = 0.0

    def observe(self, size: int, seconds: float) -> None:
        """Record that `size` was stored in `seconds` of all threads' time; 0 for a failure."""
        self._size = self._size * _DECAY + size
        self._seconds = self._seconds * _DECAY + seconds

    def admits(self, size: float, backlog: int, capacity: float) -> bool:
        """Return whether to queue `size` after `backlog`, which may grow to `capacity`."""
        is_quick = backlog * self._seconds <= BACKLOG_S_MAX * self._size
        return not backlog or (is_quick and backlog + size <= capacity)

    def count_admitted(self, sizes: Sequence[int], capacity: float) -> int:
        """Return how many leading prompts of a queue would be admitted."""
        backlog = 0
        for count, size in enumerate(sizes):
            if not self.admits(size, backlog, capacity):
                return count
            backlog += size
        return len(sizes)
