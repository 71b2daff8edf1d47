"""The `EvictionPolicy` interface, and the usage bookkeeping that policies share.

A policy orders *rows*: prefix-tree nodes identified by small integers that the caller reuses after
a drop. In the engine a row is a block; in the simulator (`bench/eviction.py`) it is a run of blocks
that are always accessed together.
Policies are deterministic and get the time as an argument. They cannot break safety, because only
rows passed to `insert` are ever evicted. A call covers a whole request or segment and should take
constant time in the path length: only the deepest row can be a candidate, so ancestors can be
updated when their children are dropped. `UsageTree` does this.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from kvorum.core.structures.columns import fill, scatter

NO_ROW: Final = -1
"""The null row."""
USES_MAX: Final = 65_535


def policy_key(key: bytes) -> int:
    """Return the number by which a policy knows a block key."""
    return int.from_bytes(key[:8], "little")


class EvictionPolicy(Protocol):
    """Orders the *candidates*, the rows that are currently evictable."""

    def __len__(self) -> int:
        """Return the number of candidates."""

    def __contains__(self, row: int) -> bool:
        """Return whether `row` is a candidate."""

    def admits(self, blocks: int, *, is_partial: bool) -> bool:
        """Return whether to cache `blocks` new blocks. Only the simulator calls this.

        `is_partial` marks blocks with fewer tokens than a full one; only an exact repeat of the
        prompt can use them.
        """

    def store(
        self, now_ms: int, ns_id: int, parent_row: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Record a chain of new rows below `parent_row`; they are not candidates yet.

        `parent_row` may be `NO_ROW`. `keys` identify rows across eviction; the engine passes the
        first 8 bytes of each block key. `now_ms` never decreases.
        """

    def link(self, row: int, parent_row: int) -> None:
        """Attach the root `row` below a non-candidate row, or detach it with `NO_ROW`."""

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        """Record an access to `row` and its ancestors; call before the same request's `store`.

        `row` is the deepest present row. `is_end` is false if the request continued into absent
        blocks, bypassing the existing children of `row`.
        """

    def insert(self, row: int, depth: int) -> None:
        """Add a candidate; `depth` is the number of blocks from the prompt's start through it."""

    def remove(self, row: int) -> None:
        """Remove a candidate that is about to be dropped or is no longer evictable."""

    def drop(self, row: int) -> None:
        """Forget a leaf that is not a candidate; its row number may be reused."""

    def victims(self, now_ms: int, ns_id: int | None = None) -> Iterator[int]:
        """Yield the candidates of one namespace, or of all, in eviction order.

        Before advancing, the caller evicts the yielded row (`remove`, `drop`, and possibly `insert`
        of its parent), or shortens a run and stops iterating. It may also `drop` ancestors that
        were last used together with that row.
        """


class UsageTree:
    """Per-row usage, propagated to the parent when a row is dropped.

    Attributes:
        parent_row: the parent, or `NO_ROW`.
        ns_id: namespace number.
        used_ms: time of the last access.
        stamp: sequence number of the last request that used the row.
        uses: access count, capped at `USES_MAX`; a row that extends a chain inherits it.
        known: the part of `uses` already counted in the parent.
        last_child: the newest child, or `NO_ROW`.
    """

    def __init__(self) -> None:
        self.parent_row = array("i")
        self.ns_id = array("I")
        self.used_ms = array("q")
        self.stamp = array("Q")
        self.uses = array("H")
        self.known = array("H")
        self.last_child = array("i")
        self.now = 0
        self.now_ms = 0

    def store(self, now_ms: int, ns_id: int, parent_row: int, rows: Sequence[int]) -> None:
        """Record new rows."""
        self.now_ms = now_ms
        uses = 1
        if parent_row == NO_ROW:
            self.now += 1
        elif self.last_child[parent_row] == NO_ROW:
            uses = self.uses[parent_row]
        if max(rows) >= len(self.parent_row):
            self._grow(max(rows) + 1)
        if parent_row != NO_ROW:
            self.last_child[parent_row] = rows[0]
        scatter(self.parent_row, rows, (parent_row, *rows[:-1]))
        scatter(self.last_child, rows, (*rows[1:], NO_ROW))
        fill((self.ns_id,), rows, ns_id)
        fill((self.used_ms,), rows, now_ms)
        fill((self.stamp,), rows, self.now)
        fill((self.uses, self.known), rows, uses)

    def link(self, row: int, parent_row: int) -> None:
        """Attach the root `row` below `parent_row`; detach it with `NO_ROW`."""
        if parent_row == NO_ROW:
            for one in reversed(self.chain(row)):
                self._propagate(one)
            if self.last_child[self.parent_row[row]] == row:
                self.last_child[self.parent_row[row]] = NO_ROW
        else:
            if self.last_child[parent_row] == NO_ROW:
                for one in self.chain(row):
                    self.uses[one] = self.known[one] = max(self.uses[one], self.uses[parent_row])
            self.last_child[parent_row] = row
        self.parent_row[row] = parent_row

    def chain(self, row: int) -> list[int]:
        """Return `row` and its youngest descendants, down to a leaf."""
        rows = [row]
        while (row := self.last_child[row]) != NO_ROW:
            rows.append(row)
        return rows

    def use(self, now_ms: int, row: int) -> None:
        """Record an access."""
        self.now += 1
        self.now_ms = now_ms
        self.used_ms[row] = now_ms
        self.stamp[row] = self.now
        if self.uses[row] < USES_MAX:
            self.uses[row] += 1

    def drop(self, row: int) -> None:
        """Pass the row's usage to its parent."""
        parent_row = self.parent_row[row]
        if parent_row == NO_ROW:
            return
        self._propagate(row)
        if self.last_child[parent_row] == row:
            self.last_child[parent_row] = NO_ROW

    def _propagate(self, row: int) -> None:
        parent_row = self.parent_row[row]
        if self.stamp[row] > self.stamp[parent_row]:
            self.stamp[parent_row] = self.stamp[row]
            self.used_ms[parent_row] = self.used_ms[row]
        if more := self.uses[row] - self.known[row]:
            self.uses[parent_row] = min(USES_MAX, self.uses[parent_row] + more)
            self.known[row] = self.uses[row]

    def _grow(self, rows: int) -> None:
        more = max(rows, len(self.parent_row) + (len(self.parent_row) >> 4), 256) - len(
            self.parent_row
        )
        for column in (
            self.parent_row,
            self.ns_id,
            self.used_ms,
            self.stamp,
            self.uses,
            self.known,
            self.last_child,
        ):
            column.frombytes(bytes(more * column.itemsize))
