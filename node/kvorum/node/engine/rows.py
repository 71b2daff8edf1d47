"""The visible blocks, one row each: place in the segment's tree, use, what holds it, what it is.

    segment's first block ── child ── child        above, child, and the siblings' next and before
                               └───── child        at most `blocks_per_segment` deep

A row that was dropped while somebody holds it (`holds`) is not handed out again until they let go.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping
from typing import ClassVar, Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.columns import NOTHING, Columns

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
