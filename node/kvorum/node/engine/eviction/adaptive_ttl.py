"""How long each block of a namespace with adaptive lifetimes may stay, chosen with every use.

A block's span is chosen when it is stored and with each use, so what a lookup promises stands. A
row costs 5 bytes here, and only if there is such a namespace; a use costs the same whatever else is
stored.

How long a block may live without a use: a Markov predictor between two clocks.

A namespace bounds a block's life twice: it may be idle for `idle_ms` at least, and it ends
`absolute_ms` after it was stored at the latest. Between these two the predictor chooses. It moves a
block through four states, by how soon it was used again, and learns how likely each leads to
another use: what hardly ever comes back goes when the idle clock runs out, what does stays longer.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass
from typing import Final

from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import NOTHING, Rows

STATES: Final = 4
"""Never used again, and used again late, soon, or at once, as a share of the idle bound."""
_AT_ONCE_SHARE: Final = 4
_SAME_SHARE: Final = 64
"""Pauses shorter than this share of the idle bound are within one use: a lookup, then its read."""
_PRIOR: Final = 4.0
_COUNT_MAX: Final = 1_024.0
_STATE_BITS: Final = 2
_STATE_MASK: Final = (1 << _STATE_BITS) - 1
_USES_MAX: Final = 63
_SPAN_MS_MAX: Final = 0xFFFF_FFFF
_NAMESPACES_MIN: Final = 64


@dataclass(frozen=True, slots=True)
class Bounds:
    """A namespace's two clocks, in milliseconds; 0 for a clock that does not run.

    Attributes:
        idle_ms: time without a use that a block is granted in any case.
        absolute_ms: longest time after the store, and so longest without a use.
    """

    idle_ms: int
    absolute_ms: int


@dataclass(frozen=True, slots=True)
class Habit:
    """What is known of one block.

    Attributes:
        state: where the chain stands; 0 for a new block.
        uses: how often it was used.
        related: share, from 0 to 1, of the blocks around it that were used since it was: those
            that it continues, by requests that went on elsewhere.
    """

    state: int = 0
    uses: int = 0
    related: float = 0.0


class Lifetimes:
    """The transition counts of the chain, and the lifetimes that follow from them."""

    def __init__(self) -> None:
        self._used = [_PRIOR / 2] * STATES
        self._seen = [_PRIOR] * STATES

    def used(self, habit: Habit, pause_ms: int, bounds: Bounds) -> Habit:
        """Learn that a block was used after a pause; return its habit from now on."""
        if pause_ms * _SAME_SHARE < bounds.idle_ms:
            return habit
        self._count(habit.state, 1.0)
        return Habit(_state(pause_ms, bounds.idle_ms), habit.uses + 1, habit.related)

    def ended(self, habit: Habit) -> None:
        """Learn that a block's time ended without another use."""
        self._count(habit.state, 0.0)

    def idle_ms(self, habit: Habit, bounds: Bounds) -> int:
        """Return how long the block may stay without a use, between the bounds; 0 for ever.

        The chance of another use is the chain's, raised by frequency, which decays as one over
        the uses, and by relatedness: a block amid used ones will be walked through.
        """
        if not bounds.idle_ms:
            return 0
        chance = self._used[habit.state] / self._seen[habit.state]
        chance += (1.0 - chance) * (1.0 - 1.0 / (1.0 + habit.uses / 2.0)) / 2.0
        chance += (1.0 - chance) * min(max(habit.related, 0.0), 1.0) / 2.0
        more = max(bounds.absolute_ms - bounds.idle_ms, 0)
        return bounds.idle_ms + int(more * min(1.0, chance))

    def ends_ms(self, habit: Habit, bounds: Bounds, stored_ms: int, used_ms: int) -> int:
        """Return when the block's life ends unless it is used again; 0 for never."""
        idle_ms = self.idle_ms(habit, bounds)
        ends = []
        if idle_ms:
            ends.append(used_ms + idle_ms)
        if bounds.absolute_ms:
            ends.append(stored_ms + bounds.absolute_ms)
        return min(ends, default=0)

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


class Lifespans:
    """Spans by row.

    Attributes:
        spaces: the namespaces whose uses are to be told, by number, and what their predictors
            have learned.
    """

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._habits = bytearray()
        self._spans_ms = array("I")
        self.spaces: dict[int, tuple[Namespace, Lifetimes]] = {}

    def ends_ms(self, namespace: Namespace, row: int) -> int:
        """Return when a block's life ends unless it is used again."""
        bounds, rows = _bounds(namespace), self._rows
        span_ms = self._spans_ms[row] if row < len(self._spans_ms) else 0
        if not span_ms:
            span_ms = self._choose(namespace, row, self._habit(row), bounds)
        # The policy may have changed since the choice: its bounds hold at once.
        idle_ms = min(max(span_ms, bounds.idle_ms), bounds.absolute_ms)
        return min(rows.used_ms[row] + idle_ms, rows.stored_ms[row] + bounds.absolute_ms)

    def use(self, row: int, now_ms: int) -> None:
        """Learn of a use, before the row's `used_ms` says so."""
        namespace, lifetimes = self.spaces[self._rows.space[row]]
        if not namespace.adaptive:
            return
        bounds, used_ms = _bounds(namespace), self._rows.used_ms
        above = self._rows.above[row]
        related = float(above != NOTHING and used_ms[above] > used_ms[row])
        habit = lifetimes.used(self._habit(row), now_ms - used_ms[row], bounds)
        self._choose(namespace, row, Habit(habit.state, habit.uses, related), bounds)

    def end(self, row: int, now_ms: int, *, is_over: bool) -> None:
        """Forget a block that goes; `is_over`: because its time was over."""
        if row >= len(self._spans_ms) or not self._spans_ms[row]:
            return
        if is_over and now_ms - self._rows.used_ms[row] >= self._spans_ms[row]:
            known = self.spaces.get(self._rows.space[row])
            if known is not None:
                known[1].ended(self._habit(row))
        self._spans_ms[row] = self._habits[row] = 0

    def _habit(self, row: int) -> Habit:
        packed = self._habits[row] if row < len(self._habits) else 0
        return Habit(packed & _STATE_MASK, packed >> _STATE_BITS)

    def _choose(self, namespace: Namespace, row: int, habit: Habit, bounds: Bounds) -> int:
        if row >= len(self._habits):
            more = max(row + 1 - len(self._habits), row >> 4, 256)
            self._habits.extend(bytes(more))
            self._spans_ms.frombytes(bytes(more * self._spans_ms.itemsize))
        self._habits[row] = habit.state | min(habit.uses, _USES_MAX) << _STATE_BITS
        span_ms = min(self._predictor(namespace).idle_ms(habit, bounds), _SPAN_MS_MAX)
        self._spans_ms[row] = span_ms
        return span_ms

    def _predictor(self, namespace: Namespace) -> Lifetimes:
        known = self.spaces.get(namespace.number)
        if known is None:
            self._forget_gone()
            known = self.spaces[namespace.number] = namespace, Lifetimes()
        return known[1]

    def _forget_gone(self) -> None:
        if len(self.spaces) >= _NAMESPACES_MIN:
            for number in [n for n, (one, _) in self.spaces.items() if one.gone]:
                del self.spaces[number]


def _bounds(namespace: Namespace) -> Bounds:
    policy = namespace.record.policy
    return Bounds(policy.idle_ttl_ms, policy.ttl_ms)
