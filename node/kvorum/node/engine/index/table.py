"""Tables whose columns are arrays: what a million blocks need without a million objects.

A row is a small whole number. One row costs the bytes of its columns and nothing else; a batch of
rows is read and written with one operation of numpy for each column. A row that was given back is
handed out again, so whoever keeps a row's number must know that the row is still the one meant.

The visible blocks, one row each: place in the segment's tree, use, what holds it, what it is.

    segment's first block ── child ── child        above, child, and the siblings' next and before
                               └───── child        at most `blocks_per_segment` deep

A row that was dropped while somebody holds it (`holds`) is not handed out again until they let go.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final

import numpy as np
from numpy.typing import NDArray

NOTHING: Final = -1
"""In place of a row: there is none."""

_FEWEST: Final = 256
_GROWTH_SHIFT: Final = 4
_DTYPES: Final = {
    "B": np.uint8,
    "H": np.uint16,
    "i": np.int32,
    "I": np.uint32,
    "q": np.int64,
    "Q": np.uint64,
}
LIVE: Final = 1
"""The block is visible."""
CANDIDATE: Final = 2
"""The eviction policy, or the queue of orphans, holds it."""
ORPHANED: Final = 4
"""It is a candidate in the queue of orphans."""
KNOWN: Final = 8
"""The eviction policy was told that it came and not yet that it went."""
REACHABLE: Final = 16
"""All blocks before it in its segment are visible; lookups find no other."""
PINNED: Final = 32
"""It was pinned itself."""
PARKED: Final = 64
"""The queue of leases holds it."""
OVERWRITE: Final = 128
"""The store at its origin was an overwrite."""
COLD: Final = 256
"""Its bytes are not in the arena."""
COPIED: Final = 512
"""It has a copy in the cold tier."""
FUTILE: Final = 1_024
"""Not to be encoded in the arena: it gained too little, or is encoded already."""
LINKED: Final = 2_048
"""`SegmentLinks` may have entries for it."""


class Columns:
    """A table. Subclasses name the columns in `numbers` and `objects`.

    A column of numbers `x` is an `array` (fast for one row); `all_x` is a numpy view of the same
    memory (fast for many). The array stays the same object for ever; a view does not: it must not
    be kept past the next `take` or `take_many`, because an array cannot grow under a view.
    """

    numbers: ClassVar[Mapping[str, str]]
    objects: ClassVar[Sequence[str]] = ()

    def __init__(self) -> None:
        for name, code in self.numbers.items():
            setattr(self, name, array(code))
        for name in self.objects:
            setattr(self, name, [])
        self._objects: list[list[Any]] = [getattr(self, name) for name in self.objects]
        self._spare = array("i")
        self._next = 0
        self._rows = 0
        self._grow(_FEWEST)

    def __len__(self) -> int:
        """Return the number of rows that are taken."""
        return self._next - len(self._spare)

    def take(self) -> int:
        """Return a row that is free, now taken; its columns hold what they held."""
        if self._spare:
            return self._spare.pop()
        row = self._next
        if row == self._rows:
            self._grow(1)
        self._next = row + 1
        return row

    def take_many(self, count: int) -> NDArray[np.int64]:
        """Return so many rows that are free, now taken."""
        rows = np.empty(count, np.int64)
        again = min(count, len(self._spare))
        if again:
            rows[:again] = self._spare[-again:]
            del self._spare[-again:]
        fresh = count - again
        if fresh:
            if self._next + fresh > self._rows:
                self._grow(self._next + fresh - self._rows)
            rows[again:] = np.arange(self._next, self._next + fresh)
            self._next += fresh
        return rows

    def give(self, row: int) -> None:
        """Take a row back."""
        for column in self._objects:
            column[row] = None
        self._spare.append(row)

    def _grow(self, more: int) -> None:
        more = max(more, self._rows >> _GROWTH_SHIFT, _FEWEST)
        for name, code in self.numbers.items():
            column: array[Any] = getattr(self, name)
            setattr(self, "all_" + name, None)
            column.frombytes(bytes(more * column.itemsize))
            setattr(self, "all_" + name, np.frombuffer(column, dtype=_DTYPES[code]))
        for name in self.objects:
            getattr(self, name).extend([None] * more)
        self._rows += more


class Rows(Columns):
    """One row for each block.

    Attributes:
        key: its name, 64 bytes.
        parent: the key before in the chain, 64 bytes.
        space: number of its namespace.
        index: its position in the chain.
        slot: its segment's slot.
        above: the block of the same segment that it continues, if that is visible.
        child: the first of the blocks of the same segment that continue it.
        next: the sibling after it.
        before: the sibling before it.
        hot: blocks that continue it and whose bytes are in the arena.
        stamp: number of the last event that used it or a block that continues it.
        used_ms: time of that event.
        leased: end of the longest lease; see `leases`.
        pins: pinned blocks among itself and its descendants.
        holds: stores in progress that continue or replace it, and segments linked to it.
        readers: reads of what is stored that are under way.
        flags: see the constants above.
        group: which of the groups that writers offered is stored.
        clock: hybrid time of the store at its origin.
        stored_ms: when it was stored at its origin, by this node's time.
        run: the run of its first part.
    """

    numbers: ClassVar[Mapping[str, str]] = {
        "space": "I",
        "index": "I",
        "slot": "H",
        "above": "i",
        "child": "i",
        "next": "i",
        "before": "i",
        "hot": "I",
        "stamp": "I",
        "used_ms": "q",
        "leased": "I",
        "pins": "I",
        "holds": "I",
        "readers": "I",
        "flags": "H",
        "group": "Q",
        "clock": "Q",
        "stored_ms": "q",
        "run": "i",
    }
    objects = ("key", "parent")

    key: list[bytes]
    parent: list[bytes]
    space: array[int]
    index: array[int]
    slot: array[int]
    above: array[int]
    child: array[int]
    next: array[int]
    before: array[int]
    hot: array[int]
    stamp: array[int]
    used_ms: array[int]
    leased: array[int]
    pins: array[int]
    holds: array[int]
    readers: array[int]
    flags: array[int]
    group: array[int]
    clock: array[int]
    stored_ms: array[int]
    run: array[int]
    all_space: NDArray[np.uint32]
    all_index: NDArray[np.uint32]
    all_slot: NDArray[np.uint16]
    all_above: NDArray[np.int32]
    all_child: NDArray[np.int32]
    all_next: NDArray[np.int32]
    all_before: NDArray[np.int32]
    all_hot: NDArray[np.uint32]
    all_stamp: NDArray[np.uint32]
    all_used_ms: NDArray[np.int64]
    all_leased: NDArray[np.uint32]
    all_pins: NDArray[np.uint32]
    all_holds: NDArray[np.uint32]
    all_readers: NDArray[np.uint32]
    all_flags: NDArray[np.uint16]
    all_group: NDArray[np.uint64]
    all_clock: NDArray[np.uint64]
    all_stored_ms: NDArray[np.int64]
    all_run: NDArray[np.int32]

    def open(self, space: int, key: bytes, parent: bytes, index: int, slot: int) -> int:
        """Return a new row for a block that is not visible yet and whose payload is not set."""
        row = self.take()
        self.key[row], self.parent[row] = key, parent
        self.space[row], self.index[row], self.slot[row] = space, index, slot
        self.above[row] = self.child[row] = self.next[row] = self.before[row] = NOTHING
        self.hot[row] = self.pins[row] = self.holds[row] = self.readers[row] = 0
        self.stamp[row] = self.used_ms[row] = self.leased[row] = self.flags[row] = 0
        self.run[row] = NOTHING
        return row

    def close(self, row: int) -> None:
        """Give the row of a block back that is not visible any more and that nobody holds."""
        self.run[row] = NOTHING
        self.give(row)

    def line(self, row: int) -> Iterator[int]:
        """Yield a block and those that it continues, up to the first that is visible."""
        while row != NOTHING:
            yield row
            row = self.above[row]

    def top(self, row: int) -> int:
        """Return the first of those that it continues."""
        while (above := self.above[row]) != NOTHING:
            row = above
        return row

    def children(self, row: int) -> Iterator[int]:
        """Yield the blocks of the same segment that continue a block."""
        child = self.child[row]
        while child != NOTHING:
            yield child
            child = self.next[child]

    def link(self, row: int, above: int) -> None:
        """Make a block the first child of another."""
        first = self.child[above]
        self.above[row], self.next[row], self.before[row] = above, first, NOTHING
        if first != NOTHING:
            self.before[first] = row
        self.child[above] = row
        # Equal bytes: one object less.
        self.parent[row] = self.key[above]

    def unlink(self, row: int) -> None:
        """Take a block out of the children of the one that it continues."""
        before, after = self.before[row], self.next[row]
        if before == NOTHING:
            self.child[self.above[row]] = after
        else:
            self.next[before] = after
        if after != NOTHING:
            self.before[after] = before
        self.above[row] = self.next[row] = self.before[row] = NOTHING
