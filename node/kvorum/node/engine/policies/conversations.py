"""Which rows belong to one conversation, and where each conversation went on last.

All that a prompt stores belongs together, and so does what later prompts store behind it. When a
prompt goes another way than its conversation went before, the end that it leaves is *passed over*:
the context was compacted or edited, or a side question was asked.

Only a fork where prompts begin alike starts a conversation of its own: there prompts of different
users part that have the same instructions or tools, and nobody who sees only prefixes knows
whether the old branch goes on. That is so at the root of a tree, and up to each row of the first
chain from there that has forked eight times.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import Final

from kvorum.node.engine.policies.base import NOTHING

_FORKS_OPENING: Final = 8


class Conversations:
    """Conversations by number, and the row at which each was used last: its tip.

    The number of one is that of its first row, which goes last. So it costs no object: every row
    may be a conversation.
    """

    def __init__(self) -> None:
        self._of = array("I")
        self._place = array("I")
        self._forks = bytearray()
        self._tips = array("i")
        # Of conversations that hold a root: where prompts part that begin alike, if not there.
        self._opening: dict[int, int] = {}

    def store(self, above: int, rows: Sequence[int]) -> int:
        """Note new rows; return the row that was passed over by them, or `NOTHING`.

        Args:
            above: the row that `rows[0]` continues, or `NOTHING`.
            rows: the new rows, each continued by the next.
        """
        places = self._place
        if above == NOTHING:
            number, place, tip = rows[0], 0, NOTHING
        else:
            number, place = self._of[above], places[above]
            tip = self._tips[number]
            if tip != above and self._is_opening(number, above):
                number, tip = rows[0], NOTHING
            place += 1
        for row in rows:
            if row >= len(places):
                self._grow(row + 1)
            self._of[row] = number
            self._forks[row] = 0
            places[row] = place
            place += 1
        self._tips[number] = rows[-1]
        return NOTHING if tip == above else tip

    def use(self, row: int) -> int:
        """Note that a prompt ended at `row`; return the row that it passed over, or `NOTHING`."""
        number = self._of[row]
        tip = self._tips[number]
        if tip == row or self._place[row] <= self._opening.get(number, 0):
            return NOTHING
        self._tips[number] = row
        return tip

    def drop(self, row: int, above: int) -> bool:
        """Forget a row; return whether the row before it is of the same conversation."""
        number = self._of[row]
        is_same = above != NOTHING and self._of[above] == number
        if self._tips[number] == row:
            self._tips[number] = above if is_same else NOTHING
        if above == NOTHING:
            self._opening.pop(number, None)
        return is_same

    def _is_opening(self, number: int, row: int) -> bool:
        """Note a fork at `row`; return whether prompts begin alike up to there."""
        if self._place[number]:  # it began behind the root
            return False
        if self._place[row] <= self._opening.get(number, 0):
            return True
        self._forks[row] += 1
        if self._forks[row] < _FORKS_OPENING:
            return False
        self._opening[number] = self._place[row]
        return True

    def _grow(self, rows: int) -> None:
        more = max(rows, len(self._of) + (len(self._of) >> 4), 256) - len(self._of)
        for column in (self._of, self._place, self._tips):
            column.frombytes(bytes(more * column.itemsize))
        self._forks.extend(bytes(more))
