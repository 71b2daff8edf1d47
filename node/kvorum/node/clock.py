"""The node's only time source, created in `main` and injected everywhere else."""

from __future__ import annotations

import time
from collections.abc import Callable


class Clock:
    """Unix time in milliseconds that never decreases.

    With `steady_ns` it does not jump forward either: the wall clock is read once at startup and the
    monotonic clock is added to it. `ClockSkewEstimator` tracks the resulting drift.

    Args:
        unix_ns: the wall clock.
        steady_ns: a monotonic clock.
    """

    def __init__(
        self, unix_ns: Callable[[], int] = time.time_ns, steady_ns: Callable[[], int] | None = None
    ) -> None:
        self._unix_ns = unix_ns
        self._steady_ns = steady_ns or unix_ns
        self._start_ns = 0 if steady_ns is None else unix_ns() - steady_ns()
        self._last_ms = 0

    def now_ms(self) -> int:
        """Return the current time, never less than the previous result."""
        now_ms = (self._start_ns + self._steady_ns()) // 1_000_000
        if now_ms > self._last_ms:  # noqa: PLR1730  # `max` would double the time
            self._last_ms = now_ms
        return self._last_ms

    def unix_ms(self) -> int:
        """Return the raw wall-clock time, which may jump in either direction."""
        return self._unix_ns() // 1_000_000
