"""Decides which holders a host avoids, from the outcome of its own copies. No I/O.

An avoided holder is still used for the blocks that no other host has, so a wrong verdict costs a
second request to the directory. One slow copy does not show which side is at fault. So the holder
is avoided briefly, and for long only if it is slow again after another one has performed well.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final

from kvorum.core.pacing.backoff import Backoff
from kvorum.core.status.host_status import RECENT_MINUTES

BRIEF_S: Final = 5.0
LONG_S_MIN: Final = 30.0
LONG_S_MAX: Final = 300.0
"""Each new trial can cost a remote hit, on every host of the fleet."""
SUSPECTS_MAX: Final = 64
_FORGET_S: Final = 1_800.0
"""Among hundreds of hosts, minutes pass between two copies from the same one."""
_GRACE_S: Final = 0.25
"""For a new connection, and for the 128 MiB that can be in transit before any is counted."""
_SLOW_FACTOR: Final = 4
_RATES_MAX: Final = 15
_RATED_BYTES_MIN: Final = 1 << 20
"""The time of a smaller copy is mostly latency."""
_DEFAULT_BYTES_PER_S: Final = 100e6
_MINUTE_S: Final = 60


@dataclass(slots=True)
class _Suspect:
    """A holder with a slow, failed or interrupted call.

    Attributes:
        seen_s: the end of the latest such call.
        overdue_s: the time of interrupted copies that their bytes do not account for.
        since_s: when its latest avoidance began.
        is_confirmed: whether that is a long one.
    """

    seen_s: float = -math.inf
    overdue_s: float = 0.0
    since_s: float = -math.inf
    until_s: float = -math.inf
    is_confirmed: bool = False
    backoff: Backoff = field(default_factory=lambda: Backoff(LONG_S_MIN, LONG_S_MAX))


class HolderHealth:
    """Compares each holder with the others, so that no network speed has to be configured."""

    def __init__(self) -> None:
        self._suspects: dict[str, _Suspect] = {}  # the least recently seen first
        self._rates: dict[str, float] = {}  # bytes/s of each holder's last copy, the oldest first
        self._good_s = -math.inf  # the start of the latest copy at the usual rate

    def avoided(self, now_s: float) -> set[str]:
        """Return the holders to use only if no other has the blocks."""
        return {name for name, one in self._suspects.items() if now_s < one.until_s}

    def confirmed(self, now_s: float) -> list[str]:
        """Return the avoided holders that were repeatedly worse than others."""
        return sorted(name for name in self.avoided(now_s) if self._suspects[name].is_confirmed)

    def record_copy(self, name: str, size_bytes: int, started_s: float, now_s: float) -> None:
        """Record a copy that ran to its end."""
        overdue_s = now_s - started_s - self._allowed_s(name, size_bytes)
        suspect = self._suspects.get(name)
        if overdue_s > _GRACE_S:
            self.record_failure(name, started_s, now_s)
        elif overdue_s <= 0:
            self._good_s = max(self._good_s, started_s)
            if suspect is not None and started_s >= suspect.since_s:
                del self._suspects[name]
        elif suspect is not None:  # too small to show that a slow link has recovered
            suspect.overdue_s = 0.0
        if size_bytes >= _RATED_BYTES_MIN and now_s > started_s:
            self._rates.pop(name, None)
            self._rates[name] = size_bytes / (now_s - started_s)
            if len(self._rates) > _RATES_MAX:
                del self._rates[next(iter(self._rates))]

    def record_interrupted(
        self, name: str, size_bytes: int, started_s: float, now_s: float
    ) -> None:
        """Record a copy that the reader's deadline ended after `size_bytes`."""
        overdue_s = now_s - started_s - self._allowed_s(name, size_bytes)
        if overdue_s > _GRACE_S:
            self.record_failure(name, started_s, now_s)
        elif overdue_s > 0:
            # These add up, or short deadlines would hide a silent holder. Parallel ones count once.
            suspect = self._suspect(name, now_s)
            suspect.overdue_s += min(overdue_s, now_s - suspect.seen_s)
            suspect.seen_s = now_s
            if suspect.overdue_s > _GRACE_S and started_s >= suspect.until_s:
                _avoid(suspect, now_s, is_confirmed=False)

    def record_failure(self, name: str, started_s: float, now_s: float) -> None:
        """Record a call that failed or got no response."""
        suspect = self._suspect(name, now_s)
        suspect.seen_s = now_s
        if started_s >= suspect.until_s:  # a prompt's parallel copies are one trial
            _avoid(suspect, now_s, is_confirmed=-math.inf < suspect.since_s <= self._good_s)

    def _allowed_s(self, name: str, size_bytes: int) -> float:
        rates = sorted(rate for other, rate in self._rates.items() if other != name)
        median = rates[len(rates) // 2] if rates else _DEFAULT_BYTES_PER_S
        return _SLOW_FACTOR * size_bytes / median

    def _suspect(self, name: str, now_s: float) -> _Suspect:
        suspect = self._suspects.pop(name, None)
        if suspect is None or now_s - suspect.seen_s > _FORGET_S:
            suspect = _Suspect()
        self._suspects[name] = suspect
        if len(self._suspects) > SUSPECTS_MAX:
            del self._suspects[next(iter(self._suspects))]
        return suspect


def _avoid(suspect: _Suspect, now_s: float, *, is_confirmed: bool) -> None:
    suspect.overdue_s = 0.0
    suspect.since_s = now_s
    suspect.until_s = now_s + (suspect.backoff.next_s() if is_confirmed else BRIEF_S)
    suspect.is_confirmed = is_confirmed


class RecentCopies:
    """Counts the copies of the last `RECENT_MINUTES`, because a status has no history."""

    def __init__(self) -> None:
        self._minutes: deque[tuple[float, Counter[str]]] = deque(maxlen=RECENT_MINUTES)

    def record(self, now_s: float, *, has_failed: bool) -> None:
        """Count one copy."""
        if not self._minutes or now_s - self._minutes[-1][0] >= _MINUTE_S:
            self._minutes.append((now_s, Counter()))
        self._minutes[-1][1].update(recent_copies=1, recent_failed_copies=int(has_failed))

    def counters(self, now_s: float) -> Counter[str]:
        """Return those that are not zero."""
        since_s = now_s - RECENT_MINUTES * _MINUTE_S
        return sum((counts for at_s, counts in self._minutes if at_s > since_s), Counter())
