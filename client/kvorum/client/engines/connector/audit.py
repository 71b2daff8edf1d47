"""Selects the hits whose last block an engine computes again, and judges the results."""

from __future__ import annotations

from collections import deque
from enum import StrEnum
from typing import Final

REQUEST_KEY: Final = "kvorum_audit"
"""Marks a request in `kv_transfer_params`, in the mode `DOCTOR`."""
RECENT_AUDITS: Final = 10
DIFFERENCES_MAX: Final = 3
"""This many differences among the recent audits are a failure."""
_RESTORED_PER_COMPUTED: Final = 100
_HITS_PER_AUDIT: Final = 16
"""Long hits would otherwise pay for an audit each."""


class AuditMode(StrEnum):
    """The connector's option `audit`."""

    STOP = "stop"
    REPORT = "report"
    DOCTOR = "doctor"
    """Internal: audit exactly the marked requests, and only report."""


class AuditPolicy:
    """The audits of one engine. Reads no clock.

    Invariant: unless the mode is `DOCTOR`, they have cost at most 1 % of the restored tokens.
    """

    def __init__(self, mode: AuditMode) -> None:
        self.mode = mode
        self._restored_tokens = 0
        """Those that have not paid for an audit yet."""
        self._hits = 0
        self._differences: deque[bool] = deque(maxlen=RECENT_AUDITS)

    @property
    def has_failed(self) -> bool:
        """Whether the recent audits differed repeatedly."""
        return sum(self._differences) >= DIFFERENCES_MAX

    def observe_hit(self, tokens: int) -> None:
        """Record that a request runs with `tokens` restored tokens."""
        self._restored_tokens += tokens
        self._hits += 1

    def admit(self, tokens: int, *, is_marked: bool = False) -> bool:
        """Return whether to compute `tokens` of a hit, and if so charge for them."""
        if self.mode is AuditMode.DOCTOR:
            return is_marked
        is_confirming = any(self._differences) and not self.has_failed
        if self._hits < _HITS_PER_AUDIT and not is_confirming:
            return False
        price = _RESTORED_PER_COMPUTED * tokens
        if price > self._restored_tokens:
            return False
        # Keep only enough to confirm a difference. More would pay for recomputing long hits whole.
        self._restored_tokens = min(self._restored_tokens, DIFFERENCES_MAX * price) - price
        self._hits = 0
        return True

    def observe_result(self, *, differs: bool) -> None:
        """Record a comparison."""
        self._differences.append(differs)
