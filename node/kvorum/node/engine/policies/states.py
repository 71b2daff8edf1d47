"""What tells candidates apart: four things that a row did, each in a few levels."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from typing import Final, NamedTuple

NO_PACE: Final = 0
"""The pace of a conversation that has not paused yet."""
# Paces are in quarters of a second, and a pause counts as 17 minutes at most.
_PACE_SHIFT: Final = 8
_PACE_MAX: Final = 4_096
_USES_MANY: Final = 65


class Levels(NamedTuple):
    """A state.

    Attributes:
        passed: 1 if its conversation has passed the row over, otherwise 0.
        uses: how often it was used: 1, 2, 3 to 5, 6 to 16, 17 to 64 times, or more.
        pace: 0 for none, 1 up to 8 s, one more for each doubling, 8 at most.
        depth: 0 for a chain of less than 16 blocks, one more for each doubling, 9 at most.
    """

    passed: int
    uses: int
    pace: int
    depth: int


def _levels(lasts: tuple[int, ...], value_max: int) -> tuple[int, ...]:
    """Return the level of each value, given the last value of each level but the highest."""
    return tuple(bisect_left(lasts, value) for value in range(value_max + 1))


_BY_USES: Final = _levels((1, 2, 5, 16, 64), _USES_MANY)
_BY_PACE: Final = _levels((NO_PACE, 32, 64, 128, 256, 512, 1_024, 2_048), _PACE_MAX)
_BY_DEPTH_BITS: Final = _levels(tuple(range(4, 13)), 32)


def paced(pace: int, pause_ms: int) -> int:
    """Return the pace after a pause: a mean of pauses, each weighing as much as all before it."""
    pause = (pause_ms >> _PACE_SHIFT) + 1 if pause_ms < _PACE_MAX << _PACE_SHIFT else _PACE_MAX
    return pause if pace == NO_PACE else (pace + pause) // 2


class States:
    """Numbers of states; `add` gives one to each that turns up."""

    def __init__(self, add: Callable[[Levels], int]) -> None:
        self._add = add
        self._numbers: dict[tuple[int, int, int, int], int] = {}

    def of(self, passed: int, uses: int, pace: int, depth: int) -> int:
        """Return the number of the state of a row."""
        levels = (
            passed,
            _BY_USES[uses] if uses < _USES_MANY else _BY_USES[_USES_MANY],
            _BY_PACE[pace],
            _BY_DEPTH_BITS[depth.bit_length()],
        )
        try:
            return self._numbers[levels]
        except KeyError:
            return self._numbers.setdefault(levels, self._add(Levels(*levels)))
