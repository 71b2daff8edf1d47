"""How long a lookup waits for the cluster, and the warning about repeated timeouts."""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from dataclasses import dataclass
from typing import Final

from kvorum.core import limits

_LOG: Final = logging.getLogger(__name__)

_TOKEN_S: Final = 20e-6
"""Prefill time that a hit saves per token, at 50,000 tokens per second."""
_ROUND_TRIPS: Final = 6
"""Opening the namespace, the lookup and a failover, with a factor of two for jitter."""
_SLICE_S: Final = 0.002
_WARN_TIMEOUTS: Final = 3
_WARN_WINDOW_S: Final = 300.0


def default_budget_s(tokens: int, round_trip_s: float) -> float:
    """Return the budget of a lookup for which neither the call nor the settings give one."""
    budget_s = limits.LOOKUP_BUDGET_S_DEFAULT + _TOKEN_S * tokens + _ROUND_TRIPS * round_trip_s
    return min(budget_s, limits.LOOKUP_BUDGET_S_CAP)


@dataclass(slots=True)
class LookupBudget:
    """The time left to one lookup.

    Attributes:
        end: the deadline, in seconds of the monotonic clock.
        wait_s: for the default budget, the seconds left to wait for nodes. Only waiting is charged
            to it, not time spent in the client. Infinite for an explicit budget.
    """

    end: float
    wait_s: float = math.inf

    def left_s(self) -> float:
        """Return the seconds left; 0 or less once the budget is spent."""
        return min(self.end - time.monotonic(), self.wait_s)

    def slice_s(self) -> float:
        """Return how long the next wait on the event loop may be.

        The default budget waits in short slices and is charged at most their nominal length, so a
        busy interpreter that delays the loop does not use it up.
        """
        return self.left_s() if self.wait_s == math.inf else min(self.left_s(), _SLICE_S)


class TimeoutWarning:
    """Logs one warning when lookups time out repeatedly, and again only after a quiet period."""

    def __init__(self) -> None:
        self._times = deque[float](maxlen=_WARN_TIMEOUTS)
        self._logged = False

    def record(self, budget_s: float | None) -> None:
        """Record a timeout of a lookup with this budget; None for the default."""
        now, times = time.monotonic(), self._times
        if times and now - times[-1] > _WARN_WINDOW_S:
            self._logged = False
        times.append(now)
        if not self._logged and len(times) == _WARN_TIMEOUTS and now - times[0] <= _WARN_WINDOW_S:
            self._logged = True
            _LOG.warning(
                "lookups time out repeatedly and count as misses: budget=%s; check `kvorum status`,"
                " or raise ClientSettings.lookup_budget_s or the call's budget_s",
                "default" if budget_s is None else f"{budget_s:g} s",
            )
