"""Tracks an engine's unfinished loads, and detects when computing has become faster than waiting.

`BreakEven` judges by loads that have ended, which is too late for a burst that is already queued.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

BYTES_PER_S_MIN: Final = 100 << 20
"""Slowest transfer that the time limits allow for."""
_REPORT_STEPS: Final = 3
"""Steps until the scheduler sees the end of even the fastest load. They may be long."""
_COMPUTE_FACTOR: Final = 4
"""How much longer than its prefill a load may run. Ending it wastes the bytes in flight, and the
prefill then delays the other requests too."""
_COMPUTE_SAMPLES: Final = 16
LEAD_S_MAX: Final = 4.0
"""The longest stall that earlier fast loads can make up for."""


@dataclass(slots=True)
class _Load:
    tokens: int
    size_bytes: int
    deadline_s: float
    steps: int = 0
    is_given_up: bool = False


class LoadQueue:
    """The loads that are queued or running. Reads no clock.

    The *lag* is the time spent on loads, less the time to compute the tokens that they delivered.
    Time in which the engine computes other tokens does not count, because it could not have
    computed these too. The lag also falls while no load is slow.

    Fast loads make the lag negative. Later loads may use that *lead*, so that a short stall does
    not make the engine compute its whole queue.

    Args:
        base_s: the time that any load may take, and the lag that is always accepted.
        uses_break_even: if False, a load is given up only at its time limit.
    """

    def __init__(self, base_s: float, *, uses_break_even: bool) -> None:
        self._base_s = base_s
        self._uses_break_even = uses_break_even
        self._loads: dict[Hashable, _Load] = {}
        self._computed: deque[tuple[int, float]] = deque(maxlen=_COMPUTE_SAMPLES)
        self._s_per_token = 0.0
        self._lag_s = 0.0
        self._stepped_s = 0.0
        self._busy_s = 0.0

    def observe_compute(self, tokens: int, seconds: float) -> None:
        """Record the tokens of all requests that the engine computed during one prefill."""
        self._computed.append((tokens, seconds))
        all_tokens = sum(count for count, _ in self._computed)
        self._s_per_token = sum(time_s for _, time_s in self._computed) / all_tokens

    def add(self, key: Hashable, tokens: int, size_bytes: int, now_s: float) -> float:
        """Queue a load, and return its time limit from now on."""
        earlier = [load for load in self._loads.values() if not load.is_given_up]
        compute_s = self._s_per_token * (
            _COMPUTE_FACTOR * tokens + sum(load.tokens for load in earlier)
        )
        allowed_bytes = size_bytes
        if not self.can_compare:
            allowed_bytes += sum(load.size_bytes for load in earlier)
        limit_s = max(self._base_s + allowed_bytes / BYTES_PER_S_MIN, compute_s)
        limit_s += max(0.0, -self._lag_s)
        self._loads[key] = _Load(tokens, size_bytes, now_s + limit_s)
        return limit_s

    def remove(self, key: Hashable, arrived_share: float) -> None:
        """Record the end of a load."""
        if load := self._loads.pop(key, None):
            saved_s = self._s_per_token * load.tokens * arrived_share
            self._lag_s = max(-LEAD_S_MAX, self._lag_s - saved_s)

    def is_too_slow_for(self, tokens: int) -> bool:
        """Return whether to compute `tokens` instead of waiting for the earlier loads."""
        if not (self._loads and self.can_compare):
            return False
        return self._lag_s > self._base_s + self._s_per_token * tokens

    def step(self, now_s: float, tokens: int = 0) -> list[Hashable]:
        """Begin a step that computes `tokens`.

        Returns, once each, the loads to give up unless they have started.
        """
        elapsed_s = now_s - self._stepped_s
        spare_s = max(0.0, elapsed_s - self._busy_s)
        self._stepped_s = now_s
        self._busy_s = self._s_per_token * tokens
        slow = {key: load for key, load in self._loads.items() if load.steps > _REPORT_STEPS}
        for load in self._loads.values():
            load.steps += 1
        if not slow:
            if self._lag_s > 0:
                self._lag_s = max(0.0, self._lag_s - elapsed_s)
            return []
        # The limit lets hits return soon after a long outage.
        longest = max(load.tokens for load in slow.values())
        self._lag_s = min(self._lag_s + spare_s, 2 * (self._base_s + self._s_per_token * longest))
        given_up = []
        for key, load in slow.items():
            is_late = now_s > load.deadline_s or self.is_too_slow_for(load.tokens)
            if is_late and not load.is_given_up:
                load.is_given_up = True
                given_up.append(key)
        return given_up

    @property
    def can_compare(self) -> bool:
        """Whether the time to compute tokens is known, and may decide against a load."""
        return self._uses_break_even and self._s_per_token > 0
