"""Limits on extra requests and on the time of a lookup, and which errors allow another request.

Extra requests add load just when a cluster is slow. So hedges, and retries after an overload error,
each have a budget that first requests refill (5 % by default). Failover from a dead node is free,
because no node has done that work yet.
"""

from __future__ import annotations

import math
import threading
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    DrainingError,
    IncarnationError,
    InternalError,
    KvorumError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
    OverloadedError,
)

_NODE_LOCAL_ERRORS: Final = (
    ChecksumError,
    DeadlineError,
    IncarnationError,
    InternalError,
    MapMismatchError,
    NamespaceNotFoundError,
    NotOwnerError,
)
"""Errors that are final at one node but may not occur at another."""
_TOKEN_S: Final = 20e-6
"""Prefill time that a hit saves per token, at 50,000 tokens per second."""
_ROUND_TRIPS: Final = 6
"""Opening the namespace, the lookup and a failover, with a factor of two for jitter."""
_SLICE_S: Final = 0.002
EDGE_WAIT_S_MAX: Final = 0.1
"""Longest wait for an edge node before the core is queried too."""


class RequestBudget:
    """Token bucket for extra requests: each first request adds `share`, up to `burst`.

    Attributes:
        is_full: whether `earn` would add nothing, which is the case while nodes are healthy.
    """

    def __init__(self, share: float, burst: int) -> None:
        self._share = share
        self._tokens = float(burst)
        self._tokens_max = max(self._tokens, 1.0)
        self.is_full = False
        self._lock = threading.Lock()  # shared by the event loop and caller threads

    def earn(self) -> None:
        """Credit one first request."""
        with self._lock:
            self._tokens = min(self._tokens_max, self._tokens + self._share)
            self.is_full = self._tokens == self._tokens_max

    @property
    def available(self) -> bool:
        """Whether a token is available."""
        return self._tokens >= 1.0

    def spend(self) -> bool:
        """Take a token; return False if there is none."""
        with self._lock:
            if self._tokens < 1.0:
                return False
            self._tokens -= 1.0
            self.is_full = False
            return True

    def allows(self, error: KvorumError) -> bool:
        """Return whether to retry elsewhere after `error`; an overload error costs a token."""
        return can_fail_over(error) and (not is_overloaded(error) or self.spend())


class RequestBudgets(NamedTuple):
    """The hedge and retry budgets of one kind of operation."""

    hedges: RequestBudget
    retries: RequestBudget

    def earn(self) -> None:
        """Credit one first request."""
        hedges, retries = self
        if not (hedges.is_full and retries.is_full):
            hedges.earn()
            retries.earn()


def can_fail_over(error: KvorumError) -> bool:
    """Return whether another replica may succeed after `error`."""
    return error.retryable or isinstance(error, _NODE_LOCAL_ERRORS)


def is_overloaded(error: KvorumError) -> bool:
    """Return whether the node shed load, which a retry would add to."""
    return isinstance(error, OverloadedError) and not isinstance(error, DrainingError)


def share_deadline(deadline: float, replicas: int, now: float) -> float:
    """Return the deadline for one of `replicas` equal shares of the remaining time."""
    return now + max(deadline - now, 0.0) / replicas


def default_budget_s(tokens: int, round_trip_s: float) -> float:
    """Return the budget of a lookup for which neither the call nor the settings give one."""
    budget_s = limits.LOOKUP_BUDGET_S_DEFAULT + _TOKEN_S * tokens + _ROUND_TRIPS * round_trip_s
    return min(budget_s, limits.LOOKUP_BUDGET_S_CAP)


@dataclass(slots=True)
class LookupBudget:
    """The time left to one lookup.

    `wait_s` is what remains of the default budget, which is charged only for waiting on nodes, not
    for time spent in the client. It is infinite for an explicit budget.
    """

    deadline: float
    wait_s: float = math.inf

    def left_s(self, now: float) -> float:
        """Return the seconds left; 0 or less once the budget is spent."""
        return min(self.deadline - now, self.wait_s)

    def edge_wait_s(self, now: float) -> float:
        """Return how long to wait for an edge node, leaving most of the budget for the core."""
        return min(self.left_s(now) / 3, EDGE_WAIT_S_MAX)

    def slice_s(self, now: float) -> float:
        """Return how long the next wait on the event loop may be.

        The default budget waits in short slices and is charged at most their nominal length, so a
        busy interpreter that delays the loop does not use it up.
        """
        return self.left_s(now) if self.wait_s == math.inf else min(self.left_s(now), _SLICE_S)
