"""What an eviction policy is told, and what it answers.

The engine and the simulator in `bench/eviction.py` drive the same objects. A policy knows *rows*:
nodes of the prefix tree, named by small whole numbers that the caller chooses and may use again
once a row was dropped. For the engine a row is a block; for the simulator it is a run of blocks
that no request has ever told apart, which is the same thing for any policy, and faster.

    store(…)   a request left new rows behind, each continuing the one before
    link(r, a)  the first row of a segment continues a, a row of an earlier segment
    use(…)     a request went along a path that is present
    insert(r, d)  r may be evicted from now on: nothing continues it, nothing holds it
    remove(r)  r may not be evicted any more, or is about to be dropped
    drop(r)    r is gone
    victims()  who goes next

A policy is pure and deterministic: time comes as an argument, there is no randomness, and it can
be wrong about value but never about safety, because only rows that it was given by `insert` are
ever evicted.

One call tells of a whole request, or of a whole segment of one, and should cost a policy the same
however long the path is: only the deepest row can be a candidate, so what happened to the rows
before it need not be known until the rows behind them are gone. `Lineage` does this bookkeeping.

What policies remember of rows, passed from the dropped to the row that it continued.

A request uses all rows of its path, but only the deepest is told of it. When that one is dropped,
the row before it inherits when it was used and how often, in time for its own turn to be judged.
So the cost of a use does not depend on the length of the path.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

NOTHING: Final = -1
"""In place of a row: there is none."""
USES_MAX: Final = 65_535


class EvictionPolicy(Protocol):
    """An order among the candidates, the rows that may be evicted at present."""

    def __len__(self) -> int:
        """Return the number of candidates."""

    def __contains__(self, row: int) -> bool:
        """Return whether `row` is a candidate."""

    def admits(self, blocks: int, *, is_partial: bool) -> bool:
        """Return whether to keep new blocks at all.

        Args:
            blocks: how many there are.
            is_partial: whether they hold fewer tokens than a block has; nothing can continue such
                a block, so it serves only a request that repeats its prompt word for word.
        """

    def store(
        self, now_ms: int, space: int, above: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Hear of rows that came to be; they are no candidates yet.

        Args:
            now_ms: time of the request, never less than before.
            space: number of the namespace.
            above: the row that `rows[0]` continues, or `NOTHING`.
            rows: the new rows, each continued by the next.
            keys: a name for each row that it has again if it comes back after it was dropped;
                for the engine the first 8 bytes of the block key as a whole number.
        """

    def link(self, row: int, above: int) -> None:
        """Attach the root `row` below `above`, which is no candidate; detach it with `NOTHING`."""

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        """Hear that a request used `row` and all that it continues.

        Call it before the `store` of what the same request left behind.

        Args:
            now_ms: time of the request, never less than before.
            row: the deepest row that was present.
            is_end: whether the request ended there; otherwise it went on to blocks that are
                absent, and what did continue `row` was passed over.
        """

    def insert(self, row: int, depth: int) -> None:
        """Take a candidate in; it is not one yet. It may have been used long ago.

        Args:
            row: the candidate.
            depth: how many blocks its chain has from the beginning of the prompt up to its end.
        """

    def remove(self, row: int) -> None:
        """Let a candidate go: it will be dropped, or may not be evicted for now."""

    def drop(self, row: int) -> None:
        """Forget a row that is no candidate and that nothing continues; its number is free."""

    def victims(self, now_ms: int, space: int | None = None) -> Iterator[int]:
        """Yield the candidates of one namespace, or of all, first to go first.

        Before it asks for the next, the caller evicts what it got (`remove`, `drop`, and perhaps
        `insert` of the row that it continued), or cuts a run shorter and stops asking.
        """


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
