"""Decides from measured speeds whether fetching a prefix is faster than recomputing it."""

from __future__ import annotations

import statistics
import threading
from collections import Counter, defaultdict, deque
from typing import Final

PREFILL_TOKENS_MIN: Final = 32
"""Shorter prefills are dominated by fixed costs and are ignored."""
_SAMPLES: Final = 5
_FETCHES_MIN: Final = 3
"""Fetches to measure before any is skipped; the first ones also pay for connections."""
PROBE_EVERY: Final = 8
"""Every this many fetches that would be skipped, one runs, so that a recovery is noticed."""


def _size_class(tokens: int) -> int:
    """Group lengths by powers of four, since neither cost is proportional to the length."""
    return tokens.bit_length() // 2


class BreakEven:
    """Recent prefill and fetch times per token, by prompt length. Thread-safe; reads no clock."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._prefills: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=_SAMPLES))
        self._fetches: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=_SAMPLES))
        self._slow_fetches: Counter[int] = Counter()

    def observe_prefill(self, tokens: int, seconds: float) -> None:
        """Record the time that the engine took to compute `tokens` tokens."""
        if tokens >= PREFILL_TOKENS_MIN:
            with self._lock:
                self._prefills[_size_class(tokens)].append(seconds / tokens)

    def observe_fetch(self, tokens: int, seconds: float) -> None:
        """Record the time that a fetch of `tokens` tokens took."""
        if tokens > 0:
            with self._lock:
                self._fetches[_size_class(tokens)].append(seconds / tokens)

    def prefill_s(self, tokens: int) -> float | None:
        """Estimate a prefill from those of the most similar length; None before the first."""
        size = _size_class(tokens)
        with self._lock:
            if not self._prefills:
                return None
            nearest = min(self._prefills, key=lambda known: abs(known - size))
            return tokens * statistics.median(self._prefills[nearest])

    def should_fetch(self, tokens: int, other_requests: int = 0) -> bool:
        """Return False if all recent fetches of this length cost more time than recomputing.

        A fetch delays only its own request. A prefill also delays the engine's `other_requests`.
        """
        if not self.is_slower(tokens, other_requests):
            return True
        size = _size_class(tokens)
        with self._lock:
            self._slow_fetches[size] += 1
            return self._slow_fetches[size] % PROBE_EVERY == 0

    def is_slower(self, tokens: int, other_requests: int = 0) -> bool:
        """Internal: the comparison of `should_fetch`, which does not count towards its probes."""
        size, prefill_s = _size_class(tokens), self.prefill_s(tokens)
        with self._lock:
            fetches = self._fetches[size]
            if prefill_s is None or len(fetches) < _FETCHES_MIN:
                return False
            return tokens * min(fetches) > prefill_s * (1 + other_requests)
