"""What policies remember of rows, passed from the dropped to the row that it continued.

A request uses all rows of its path, but only the deepest is told of it. When that one is dropped,
the row before it inherits when it was used and how often, in time for its own turn to be judged.
So the cost of a use does not depend on the length of the path.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import Final

from kvorum.node.engine.policies.base import NOTHING

USES_MAX: Final = 65_535


class Lineage:
    """Columns by row.

    Attributes:
        above: the row that it continues, or `NOTHING`.
        space: its namespace.
        used_ms: when it was last used.
        stamp: number of the request that used it last; later requests have larger numbers.
        uses: requests that used it; `USES_MAX` at most. What continues the end of a chain takes
            over its uses: it is the same conversation.
        known: uses that the row before it counted too.
        heir: the youngest of the rows that continue it, or `NOTHING`.
    """

    def __init__(self) -> None:
        self.above = array("i")
        self.space = array("I")
        self.used_ms = array("q")
        self.stamp = array("Q")
        self.uses = array("H")
        self.known = array("H")
        self.heir = array("i")
        self.now = 0
        self.now_ms = 0

    def store(self, now_ms: int, space: int, above: int, rows: Sequence[int]) -> None:
        """Note new rows."""
        self.now_ms = now_ms
        uses = 1
        if above == NOTHING:
            self.now += 1
        elif self.heir[above] == NOTHING:
            uses = self.uses[above]
        for row in rows:
            if row >= len(self.above):
                self._grow(row + 1)
            self.above[row] = above
            self.space[row] = space
            self.used_ms[row] = now_ms
            self.stamp[row] = self.now
            self.uses[row] = self.known[row] = uses
            self.heir[row] = NOTHING
            if above != NOTHING:
                self.heir[above] = row
            above = row

    def link(self, row: int, above: int) -> None:
        """Attach the root `row` below `above`; detach it with `NOTHING`."""
        if above == NOTHING:
            for one in reversed(self.chain(row)):
                self._pass_up(one)
            if self.heir[self.above[row]] == row:
                self.heir[self.above[row]] = NOTHING
        else:
            if self.heir[above] == NOTHING:
                for one in self.chain(row):
                    self.uses[one] = self.known[one] = max(self.uses[one], self.uses[above])
            self.heir[above] = row
        self.above[row] = above

    def chain(self, row: int) -> list[int]:
        """Return `row` and its youngest descendants, down to a leaf."""
        rows = [row]
        while (row := self.heir[row]) != NOTHING:
            rows.append(row)
        return rows

    def use(self, now_ms: int, row: int) -> None:
        """Note that a request used `row`."""
        self.now += 1
        self.now_ms = now_ms
        self.used_ms[row] = now_ms
        self.stamp[row] = self.now
        if self.uses[row] < USES_MAX:
            self.uses[row] += 1

    def drop(self, row: int) -> None:
        """Pass on what is known of `row`."""
        above = self.above[row]
        if above == NOTHING:
            return
        self._pass_up(row)
        if self.heir[above] == row:
            self.heir[above] = NOTHING

    def _pass_up(self, row: int) -> None:
        above = self.above[row]
        if self.stamp[row] > self.stamp[above]:
            self.stamp[above] = self.stamp[row]
            self.used_ms[above] = self.used_ms[row]
        if more := self.uses[row] - self.known[row]:
            self.uses[above] = min(USES_MAX, self.uses[above] + more)
            self.known[row] = self.uses[row]

    def _grow(self, rows: int) -> None:
        more = max(rows, len(self.above) + (len(self.above) >> 4), 256) - len(self.above)
        for column in (
            self.above,
            self.space,
            self.used_ms,
            self.stamp,
            self.uses,
            self.known,
            self.heir,
        ):
            column.frombytes(bytes(more * column.itemsize))
