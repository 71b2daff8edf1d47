"""Adaptive TTL: predicts each block's idle TTL between its namespace's two TTLs.

A four-state Markov chain classifies a block by how soon it was reused and learns each state's reuse
probability. Blocks unlikely to be reused expire at the idle TTL; others stay longer, up to the
absolute TTL. The TTL is chosen at each store and access, so a lease stays valid. This costs 5 bytes
per row, only if an adaptive namespace exists.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass
from typing import Final

from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import NO_ROW, BlockTable

STATES: Final = 4
"""Never reused, or reused late, soon or immediately, relative to the idle TTL."""
_AT_ONCE_SHARE: Final = 4
_SAME_SHARE: Final = 64
"""Gaps below 1/64 of the idle TTL count as one access, such as a lookup followed by its read."""
_PRIOR: Final = 4.0
_COUNT_MAX: Final = 1_024.0
_STATE_BITS: Final = 2
_STATE_MASK: Final = (1 << _STATE_BITS) - 1
_USES_MAX: Final = 63
_SPAN_MS_MAX: Final = 0xFFFF_FFFF
_NAMESPACES_MIN: Final = 64


@dataclass(frozen=True, slots=True)
class TtlBounds:
    """A namespace's minimum idle TTL and absolute TTL; 0 disables either."""

    idle_ms: int
    absolute_ms: int


@dataclass(frozen=True, slots=True)
class AccessPattern:
    """Access history of one block.

    Attributes:
        state: Markov state; 0 for a new block.
        uses: number of accesses.
        related: fraction of its ancestors that other requests used since its last access.
    """

    state: int = 0
    uses: int = 0
    related: float = 0.0


class TtlPredictor:
    """Transition counts of the Markov chain, and the TTLs derived from them."""

    def __init__(self) -> None:
        self._used = [_PRIOR / 2] * STATES
        self._seen = [_PRIOR] * STATES

    def used(self, pattern: AccessPattern, pause_ms: int, bounds: TtlBounds) -> AccessPattern:
        """Record a reuse after `pause_ms`; return the block's updated pattern."""
        if pause_ms * _SAME_SHARE < bounds.idle_ms:
            return pattern
        self._count(pattern.state, 1.0)
        return AccessPattern(_state(pause_ms, bounds.idle_ms), pattern.uses + 1, pattern.related)

    def ended(self, pattern: AccessPattern) -> None:
        """Record that a block expired without reuse."""
        self._count(pattern.state, 0.0)

    def idle_ms(self, pattern: AccessPattern, bounds: TtlBounds) -> int:
        """Return the predicted idle TTL, 0 for none.

        The state's reuse probability is raised for frequent use and for recently used ancestors.
        """
        if not bounds.idle_ms:
            return 0
        chance = self._used[pattern.state] / self._seen[pattern.state]
        chance += (1.0 - chance) * (1.0 - 1.0 / (1.0 + pattern.uses / 2.0)) / 2.0
        chance += (1.0 - chance) * min(max(pattern.related, 0.0), 1.0) / 2.0
        more = max(bounds.absolute_ms - bounds.idle_ms, 0)
        return bounds.idle_ms + int(more * min(1.0, chance))

    def _count(self, state: int, used: float) -> None:
        self._used[state] += used
        self._seen[state] += 1.0
        if self._seen[state] > _COUNT_MAX:
            self._used[state] /= 2.0
            self._seen[state] /= 2.0


def _state(pause_ms: int, idle_ms: int) -> int:
    if pause_ms * _AT_ONCE_SHARE <= idle_ms:
        return 3
    return 2 if pause_ms <= idle_ms else 1


class AdaptiveTtl:
    """Predicted idle TTL per row; `namespaces` maps namespace numbers to their predictors."""

    def __init__(self, rows: BlockTable) -> None:
        self._rows = rows
        self._patterns = bytearray()
        self._spans_ms = array("I")
        self.namespaces: dict[int, tuple[Namespace, TtlPredictor]] = {}

    def ends_ms(self, namespace: Namespace, row: int) -> int:
        """Return the expiry time if the block is not used again."""
        bounds, rows = _bounds(namespace), self._rows
        span_ms = self._spans_ms[row] if row < len(self._spans_ms) else 0
        if not span_ms:
            span_ms = self._choose(namespace, row, self._pattern(row), bounds)
        # Clamp, because the namespace policy may have changed since the prediction.
        idle_ms = min(max(span_ms, bounds.idle_ms), bounds.absolute_ms)
        return min(rows.used_ms[row] + idle_ms, rows.stored_ms[row] + bounds.absolute_ms)

    def use(self, row: int, now_ms: int) -> None:
        """Record an access; call before updating the row's `used_ms`."""
        namespace, predictor = self.namespaces[self._rows.ns_id[row]]
        if not namespace.adaptive:
            return
        bounds, used_ms = _bounds(namespace), self._rows.used_ms
        parent_row = self._rows.parent_row[row]
        related = float(parent_row != NO_ROW and used_ms[parent_row] > used_ms[row])
        pattern = predictor.used(self._pattern(row), now_ms - used_ms[row], bounds)
        self._choose(namespace, row, AccessPattern(pattern.state, pattern.uses, related), bounds)

    def end(self, row: int, now_ms: int, *, is_over: bool) -> None:
        """Reset the row of a dropped block; `is_over` if it expired."""
        if row >= len(self._spans_ms) or not self._spans_ms[row]:
            return
        if is_over and now_ms - self._rows.used_ms[row] >= self._spans_ms[row]:
            known = self.namespaces.get(self._rows.ns_id[row])
            if known is not None:
                known[1].ended(self._pattern(row))
        self._spans_ms[row] = self._patterns[row] = 0

    def _pattern(self, row: int) -> AccessPattern:
        packed = self._patterns[row] if row < len(self._patterns) else 0
        return AccessPattern(packed & _STATE_MASK, packed >> _STATE_BITS)

    def _choose(
        self, namespace: Namespace, row: int, pattern: AccessPattern, bounds: TtlBounds
    ) -> int:
        if row >= len(self._patterns):
            more = max(row + 1 - len(self._patterns), row >> 4, 256)
            self._patterns.extend(bytes(more))
            self._spans_ms.frombytes(bytes(more * self._spans_ms.itemsize))
        self._patterns[row] = pattern.state | min(pattern.uses, _USES_MAX) << _STATE_BITS
        span_ms = min(self._predictor(namespace).idle_ms(pattern, bounds), _SPAN_MS_MAX)
        self._spans_ms[row] = span_ms
        return span_ms

    def _predictor(self, namespace: Namespace) -> TtlPredictor:
        known = self.namespaces.get(namespace.number)
        if known is None:
            self._drop_deleted()
            known = self.namespaces[namespace.number] = namespace, TtlPredictor()
        return known[1]

    def _drop_deleted(self) -> None:
        if len(self.namespaces) >= _NAMESPACES_MIN:
            for number in [n for n, (one, _) in self.namespaces.items() if one.deleted]:
                del self.namespaces[number]


def _bounds(namespace: Namespace) -> TtlBounds:
    policy = namespace.record.policy
    return TtlBounds(policy.idle_ttl_ms, policy.ttl_ms)
