"""Decides when to busy-poll a socket instead of sleeping.

Waking a sleeping thread takes about 30 µs on a virtual machine and also costs the sender CPU. In a
request-response loop, polling for up to 200 µs is cheaper for both sides.
"""

from __future__ import annotations

import enum
from typing import Final

SPAN_S_DEFAULT: Final = 200e-6
SPAN_S_MAX: Final = 0.01

_WASTE_SHARE: Final = 0.01
"""Share of one CPU that unsuccessful polls may use in the long run."""
_CREDIT_SPANS: Final = 0.25
"""Budget that a successful poll earns, in spans."""
_BUDGET_SPANS_FIRST: Final = 4.0
_BUDGET_SPANS_MAX: Final = 16.0
"""Largest budget, in spans. It outlasts a burst of other work on the peer's CPU."""
_PREEMPTION_SPANS: Final = 2.0
"""Budget that a preemption costs. A single one may be due to a timer or an interrupt."""
_PREEMPTED_S: Final = 100e-6
"""A longer gap between two checks means that the thread was preempted."""


class PollOutcome(enum.IntEnum):
    """How the polling within one call of the native module ended."""

    NOT_POLLED = 0
    ARRIVED = 1
    EXPIRED = 2
    PREEMPTED = 3


_ARRIVED: Final = int(PollOutcome.ARRIVED)  # an enum member lookup costs 0.3 µs


class PollBudget:
    """Allows polls of up to `span_s` seconds (0 disables them) while a time budget lasts.

    An unsuccessful poll spends budget and a successful one earns it, so a client of a nearby node
    always polls and a client of a distant one rarely does. Preemption during a poll costs
    more: the thread may be competing for a CPU, possibly with the peer that it waits for. Times are
    seconds of one monotonic clock.
    """

    __slots__ = ("_began_s", "_budget_s", "_budget_s_max", "_checked_s", "_refilled_s", "span_s")

    def __init__(self, span_s: float) -> None:
        self.span_s = span_s
        self._budget_s = _BUDGET_SPANS_FIRST * span_s
        self._budget_s_max = _BUDGET_SPANS_MAX * span_s
        self._began_s = self._checked_s = self._refilled_s = 0.0

    def begin(self, now_s: float) -> bool:
        """Return whether to start a poll instead of sleeping."""
        span_s = self.span_s
        if self._budget_s < span_s:
            self._budget_s += _WASTE_SHARE * (now_s - self._refilled_s)
            self._budget_s = min(self._budget_s, _BUDGET_SPANS_FIRST * span_s)
            self._refilled_s = now_s
            if self._budget_s < span_s:
                return False
        self._began_s = self._checked_s = now_s
        return span_s > 0

    def should_continue(self, now_s: float) -> bool:
        """Return whether to keep polling after a check found no data."""
        if now_s - self._checked_s > _PREEMPTED_S:
            self._spend(_PREEMPTION_SPANS, now_s)
            return False
        self._checked_s = now_s
        if now_s - self._began_s < self.span_s:
            return True
        self._spend(1.0, now_s)
        return False

    def record(self, outcome: int, now_s: float) -> None:
        """Record the `PollOutcome` of a poll that ran without `should_continue`."""
        if outcome == _ARRIVED:
            if self._budget_s < self._budget_s_max:
                self.record_arrival()
        elif outcome:
            self._spend(1.0 if outcome == PollOutcome.EXPIRED else _PREEMPTION_SPANS, now_s)

    def _spend(self, spans: float, now_s: float) -> None:
        self._budget_s = max(self._budget_s - spans * self.span_s, 0.0)
        self._refilled_s = now_s

    def record_arrival(self) -> None:
        """Record that data arrived during a poll."""
        self._budget_s = min(self._budget_s + _CREDIT_SPANS * self.span_s, self._budget_s_max)
