"""Selects the hits that an engine computes again, and keeps their cost within a budget."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from kvorum.core.audit.rules import DIFFERENCES_MAX, RECENT_AUDITS

REQUEST_KEY: Final = "kvorum_audit"
"""Marks a request in `kv_transfer_params`, in the mode `DOCTOR`."""
_RESTORED_PER_COMPUTED: Final = 100
_HITS_PER_AUDIT: Final = 16
"""Long hits would otherwise pay for an audit each."""
_HITS_PER_WHOLE_AUDIT: Final = 128
"""Over 100, so that these prefills do not determine the 99th percentile of the latency."""
_SKIPPED_MAX: Final = 16
"""Hits for which an audit that is due waits, if they have matched before."""


class AuditMode(StrEnum):
    """The connector's option `audit`."""

    STOP = "stop"
    REPORT = "report"
    DOCTOR = "doctor"
    """Internal: audit exactly the marked requests, and only report."""


@dataclass(slots=True)
class _Budget:
    """The restored tokens that one kind of audit has not spent, and the hits since its last."""

    tokens: float = 0.0
    hits: int = 0
    due_at_hits: int | None = None

    def spend(self, price: int, is_new: Callable[[], bool]) -> bool:
        if price > self.tokens:
            return False
        if self.due_at_hits is None:
            self.due_at_hits = self.hits
        if self.hits < self.due_at_hits + _SKIPPED_MAX and not is_new():
            return False
        self.tokens -= price
        self.hits = 0
        self.due_at_hits = None
        return True


class AuditPolicy:
    """The audits of one engine. Reads no clock.

    Short audits get half of the budget, and whole audits get all that those do not use.

    Invariant: unless the mode is `DOCTOR`, they have cost at most 1 % of the restored tokens.
    """

    def __init__(self, mode: AuditMode) -> None:
        self.mode = mode
        self._short = _Budget()
        self._whole = _Budget()
        self._whole_price = 0
        """Of the hit at which the next whole audit became due."""
        self._differences: deque[bool] = deque(maxlen=RECENT_AUDITS)

    @property
    def has_failed(self) -> bool:
        """Whether the recent audits differed repeatedly."""
        return sum(self._differences) >= DIFFERENCES_MAX

    @property
    def is_urgent(self) -> bool:
        """Whether an audit should not wait for a later hit."""
        differences = [*self._differences]  # a copy, because lookups call this in their threads
        return self.mode is AuditMode.DOCTOR or 0 < sum(differences) < DIFFERENCES_MAX

    @property
    def is_due(self) -> bool:
        """Whether `admit` may take the next hit."""
        return self.is_urgent or self._short.hits >= _HITS_PER_AUDIT

    def observe_hit(self, tokens: int) -> None:
        """Record that a request runs with `tokens` restored tokens."""
        for budget in (self._short, self._whole):
            budget.tokens += tokens / 2
            budget.hits += 1

    def admit(
        self, tokens: int, *, is_marked: bool = False, is_new: Callable[[], bool] = lambda: True
    ) -> bool:
        """Return whether to compute the last `tokens` of a hit, and if so charge for them."""
        if self.mode is AuditMode.DOCTOR:
            return is_marked
        if not self.is_due:
            return False
        price = _RESTORED_PER_COMPUTED * tokens
        if not self._short.spend(price, is_new):
            return False
        # Keep only enough to confirm a difference.
        surplus = max(0.0, self._short.tokens - (DIFFERENCES_MAX - 1) * price)
        self._short.tokens -= surplus
        self._whole.tokens += surplus
        return True

    def admit_whole(self, tokens: int, *, is_new: Callable[[], bool] = lambda: True) -> bool:
        """Return whether to compute all `tokens` of a hit, and if so charge for them."""
        if self.mode is AuditMode.DOCTOR or self._whole.hits < _HITS_PER_WHOLE_AUDIT:
            return False
        price = _RESTORED_PER_COMPUTED * tokens
        # Without saving up, short prompts would spend the budget before it covers a long one.
        self._whole_price = self._whole_price or price
        if self._whole.tokens < self._whole_price or not self._whole.spend(price, is_new):
            return False
        self._whole_price = 0
        return True

    def observe_result(self, *, differs: bool) -> None:
        """Record a comparison."""
        self._differences.append(differs)

    def forget_results(self) -> None:
        """Start counting differences anew."""
        self._differences.clear()
