"""The clock for a node's timestamps, leases and TTLs, and for the stalls of its event loop.

Each process creates one in its `main` and injects it. Local timeouts and measurements of latency
may read `time.monotonic` directly.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Final

from kvorum.system import periodic

_TICK_S: Final = 0.25
_TICK_MS_MAX: Final = 400
"""The most running time between two ticks. The rest of a longer interval is a stall."""


class Clock:
    """Unix time in milliseconds that never decreases.

    With `steady_ns` it does not jump forward either: the wall clock is read once at startup and the
    monotonic clock is added to it. `ClockSkewEstimator` tracks the resulting drift.

    A failure detector measures silence with `running_ms`, because a process reads no responses
    while it is stalled. A lease, a TTL or a caller's deadline must use `now_ms`.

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
        self._tick_ms: int | None = None
        self._stalled_ms = 0
        self._measurers = 0
        self._is_ticking = False

    def now_ms(self) -> int:
        """Return the current time, never less than the previous result."""
        now_ms = (self._start_ns + self._steady_ns()) // 1_000_000
        if now_ms > self._last_ms:  # noqa: PLR1730  # `max` would double the time
            self._last_ms = now_ms
        return self._last_ms

    def running_ms(self) -> int:
        """Return `now_ms` less `stalled_ms`. Each tick advances it, however late the tick is."""
        now_ms = self.now_ms()
        return now_ms - self._stalled_until(now_ms)

    def stalled_ms(self) -> int:
        """Return the total time for which the event loop has stalled while that was measured."""
        return self._stalled_until(self.now_ms())

    def _stalled_until(self, now_ms: int) -> int:
        if self._tick_ms is None:
            return self._stalled_ms
        # After a stall, other callbacks may run before the overdue tick.
        return self._stalled_ms + max(now_ms - self._tick_ms - _TICK_MS_MAX, 0)

    def tick(self) -> None:
        """Record that the event loop runs. Without `run`, call it at least three times a second."""
        now_ms = self.now_ms()
        self._stalled_ms = self._stalled_until(now_ms)
        self._tick_ms = now_ms

    async def run(self) -> None:
        """Measure the stalls of the event loop until cancelled."""
        with self.measuring_stalls():
            await asyncio.Event().wait()

    @contextlib.contextmanager
    def measuring_stalls(self) -> Iterator[None]:
        """Measure stalls until the exit. A process that needs them only in calls can then sleep."""
        self._measurers += 1
        if not self._is_ticking:
            self._on_tick()
        try:
            yield
        finally:
            self._measurers -= 1

    def _on_tick(self) -> None:
        self.tick()
        self._is_ticking = self._measurers > 0
        if self._is_ticking:
            periodic.call_at_tick(_TICK_S, self._on_tick)
        else:
            self._tick_ms = None

    def unix_ms(self) -> int:
        """Return the raw wall-clock time, which may jump in either direction."""
        return self._unix_ns() // 1_000_000
