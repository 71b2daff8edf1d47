"""Columnar tables that hold millions of blocks without one object per block.

A row is a small integer, and a batch of rows takes one operation per column. Released rows
are reused, so code that keeps a row number must check that it still means the same block. A block's
row is not reused while its `holds` count is positive.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, ClassVar, Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core.owners import pack_owner, unpack_owner
from kvorum.core.structures.columns import fill, gather, scatter

NO_ROW: Final = -1
"""The null row."""

_ROWS_MIN: Final = 256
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
"""The block is in the eviction policy's candidate set or in the orphan queue."""
ORPHANED: Final = 4
"""The block is in the orphan queue."""
TRACKED: Final = 8
"""The block is registered with the eviction policy."""
REACHABLE: Final = 16
"""All of the block's ancestors in its segment are visible, so lookups can find it."""
PINNED: Final = 32
"""The block itself is pinned, not only a descendant."""
PARKED: Final = 64
"""The block is set aside until its lease ends."""
OVERWRITE: Final = 128
"""The block was written as an overwrite."""
COLD: Final = 256
"""The block is not in the arena."""
HAS_COPY: Final = 512
"""The block has a copy in the cold tier."""
DISPLACED: Final = 4_096
"""A full disk or a quota evicted its copy. It is rewritten only after a hit or with more room."""
NO_RECODE: Final = 1_024
"""Recoding the block saved too little."""
LINKED: Final = 2_048
"""`SegmentLinks` may have entries for it."""
LOCATED: Final = 8_192
"""A lookup returned the block's offset, so a client may view those bytes during a lease."""
RECODED: Final = 16_384
"""The block is compressed in the arena."""
UNREADABLE: Final = COLD | RECODED
"""A block with one of these flags must be promoted before it is read."""


class ColumnTable:
    """A table whose columns subclasses declare in `numbers` and `objects`.

    A numeric column `x` is an `array`, fast for one row; `all_x` is a NumPy view of it, fast for
    many. The array object is stable. Do not keep a view across `acquire` or `acquire_many`: an
    array cannot grow while a view exists.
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
        self._grow(_ROWS_MIN)

    def __len__(self) -> int:
        """Return the number of rows in use."""
        return self._next - len(self._spare)

    def acquire(self) -> int:
        """Allocate a row; its numeric columns keep their old values."""
        if self._spare:
            return self._spare.pop()
        row = self._next
        if row == self._rows:
            self._grow(1)
        self._next = row + 1
        return row

    def acquire_many(self, count: int) -> list[int]:
        """Allocate `count` rows."""
        kept = max(len(self._spare) - count, 0)
        rows = self._spare[kept:].tolist()
        del self._spare[kept:]
        end = self._next + count - len(rows)
        if end > self._rows:
            self._grow(end - self._rows)
        rows += range(self._next, end)
        self._next = end
        return rows

    def release_many(self, rows: list[int]) -> None:
        """Free rows."""
        fill(self._objects, rows, None)
        self._spare.fromlist(rows)

    def release(self, row: int) -> None:
        """Free a row."""
        for column in self._objects:
            column[row] = None
        self._spare.append(row)

    def _grow(self, more: int) -> None:
        more = max(more, self._rows >> _GROWTH_SHIFT, _ROWS_MIN)
        for name, code in self.numbers.items():
            column: array[Any] = getattr(self, name)
            setattr(self, "all_" + name, None)
            column.frombytes(bytes(more * column.itemsize))
            setattr(self, "all_" + name, np.frombuffer(column, dtype=_DTYPES[code]))
        for name in self.objects:
            getattr(self, name).extend([None] * more)
        self._rows += more


class BlockTable(ColumnTable):
    """One row per block; the blocks of a segment form a tree.

    Invariant: links between parent and child are mutual and stay inside a segment, and a parent
    was used at least as recently as its children.

    Attributes:
        key: the 64-byte block key.
        parent: the previous key in the chain.
        ns_id: namespace number.
        index: position in the chain.
        slot: the segment's slot.
        parent_row: row of the parent, if it is visible and in the same segment.
        child: first child.
        next: next sibling.
        prev: previous sibling.
        hot: number of children that are in the arena.
        stamp: the last event that accessed the block or a descendant.
        used_ms: time of that event.
        hits: lookups and repeated stores of the block, up to 255.
        leased: lease expiry; see `Leases`.
        lessees: leases that were taken and not released since the block had none, up to 255.
        pins: pinned blocks among itself and its descendants.
        holds: writes in progress that extend or replace it, and segments linked to it.
        readers: open reads of the current payload.
        flags: the constants above.
        group: id of the stored part group.
        clock: HLC timestamp of the write.
        stored_ms: time of the original write, no later than local time.
        salt: the first word of its owner; see `kvorum.core.owners`.
        user: the second word.
        run: run of the first part.
        copied_at: with `HAS_COPY`, the position in its namespace's `copied_rows`.
        copy_saved: with `HAS_COPY`, the disk pages that the copy saves by compression.
    """

    numbers: ClassVar[Mapping[str, str]] = {
        "ns_id": "I",
        "index": "I",
        "slot": "H",
        "parent_row": "i",
        "child": "i",
        "next": "i",
        "prev": "i",
        "hot": "I",
        "stamp": "I",
        "used_ms": "q",
        "hits": "B",
        "leased": "I",
        "lessees": "B",
        "pins": "I",
        "holds": "I",
        "readers": "I",
        "flags": "H",
        "group": "Q",
        "clock": "Q",
        "stored_ms": "q",
        "salt": "Q",
        "user": "Q",
        "run": "i",
        "copied_at": "I",
        "copy_saved": "I",
    }
    objects = ("key", "parent")

    key: list[bytes]
    parent: list[bytes]
    ns_id: array[int]
    index: array[int]
    slot: array[int]
    parent_row: array[int]
    child: array[int]
    next: array[int]
    prev: array[int]
    hot: array[int]
    stamp: array[int]
    used_ms: array[int]
    hits: array[int]
    leased: array[int]
    lessees: array[int]
    pins: array[int]
    holds: array[int]
    readers: array[int]
    flags: array[int]
    group: array[int]
    clock: array[int]
    stored_ms: array[int]
    salt: array[int]
    user: array[int]
    run: array[int]
    copied_at: array[int]
    copy_saved: array[int]
    all_ns_id: NDArray[np.uint32]
    all_index: NDArray[np.uint32]
    all_slot: NDArray[np.uint16]
    all_parent_row: NDArray[np.int32]
    all_child: NDArray[np.int32]
    all_next: NDArray[np.int32]
    all_prev: NDArray[np.int32]
    all_hot: NDArray[np.uint32]
    all_stamp: NDArray[np.uint32]
    all_used_ms: NDArray[np.int64]
    all_hits: NDArray[np.uint8]
    all_leased: NDArray[np.uint32]
    all_lessees: NDArray[np.uint8]
    all_pins: NDArray[np.uint32]
    all_holds: NDArray[np.uint32]
    all_readers: NDArray[np.uint32]
    all_flags: NDArray[np.uint16]
    all_group: NDArray[np.uint64]
    all_clock: NDArray[np.uint64]
    all_stored_ms: NDArray[np.int64]
    all_salt: NDArray[np.uint64]
    all_user: NDArray[np.uint64]
    all_run: NDArray[np.int32]

    def open(self, ns_id: int, indexes: Sequence[int], slots: Sequence[int]) -> list[int]:
        """Allocate rows without links or uses; the caller sets the keys, times, flags and runs."""
        rows = self.acquire_many(len(indexes))
        scatter(self.index, rows, indexes)
        scatter(self.slot, rows, slots)
        fill((self.ns_id,), rows, ns_id)
        fill((self.parent_row, self.child, self.next, self.prev), rows, NO_ROW)
        fill((self.hot, self.pins, self.holds, self.readers, self.hits, self.leased), rows, 0)
        fill((self.salt, self.user), rows, 0)
        return rows

    def set_owners(self, rows: list[int], owners: Sequence[bytes]) -> None:
        """Give blocks these owners."""
        salts, users = zip(*map(unpack_owner, owners), strict=True)
        scatter(self.salt, rows, salts)
        scatter(self.user, rows, users)

    def owners(self, rows: list[int]) -> Iterator[bytes]:
        """Yield the owner of each block."""
        return map(pack_owner, gather(self.salt, rows), gather(self.user, rows))

    def close(self, rows: list[int]) -> None:
        """Clear the rows of a dropped subtree, and free those that have no holds."""
        fill((self.flags, self.hot), rows, 0)
        fill((self.run, self.parent_row, self.child), rows, NO_ROW)
        holds = self.holds
        self.release_many([row for row in rows if not holds[row]])

    def subtree(self, row: int) -> list[int]:
        """Return a block and its descendants, each after its parent."""
        found = [row]
        for one in found:  # breadth-first: the list grows during iteration
            child = self.child[one]
            while child != NO_ROW:
                found.append(child)
                child = self.next[child]
        return found

    def chains(self, rows: list[int]) -> list[list[int]]:
        """Split blocks into *chains*, in which each is the child of the previous one."""
        parents = gather(self.parent_row, rows)
        starts = [at for at in range(1, len(rows)) if parents[at] != rows[at - 1]]
        return [rows[start:end] for start, end in pairwise([0, *starts, len(rows)])]

    def is_written(self, row: int) -> bool:
        """Return whether a block and its ancestors have cold copies."""
        return all(self.flags[one] & HAS_COPY for one in self.ancestry(row))

    def ancestry(self, row: int) -> Iterator[int]:
        """Yield a block and its visible ancestors in the segment."""
        while row != NO_ROW:
            yield row
            row = self.parent_row[row]

    def root_of(self, row: int) -> int:
        """Return the block's topmost visible ancestor in the segment."""
        while (parent_row := self.parent_row[row]) != NO_ROW:
            row = parent_row
        return row

    def children(self, row: int) -> Iterator[int]:
        """Yield the block's children."""
        child = self.child[row]
        while child != NO_ROW:
            yield child
            child = self.next[child]

    def link(self, row: int, parent_row: int) -> None:
        """Make a block the first child of another."""
        first = self.child[parent_row]
        self.parent_row[row], self.next[row], self.prev[row] = parent_row, first, NO_ROW
        if first != NO_ROW:
            self.prev[first] = row
        self.child[parent_row] = row
        # Share the key object to save memory.
        self.parent[row] = self.key[parent_row]

    def unlink(self, row: int) -> None:
        """Remove a block from its parent's children."""
        before, after = self.prev[row], self.next[row]
        if before == NO_ROW:
            self.child[self.parent_row[row]] = after
        else:
            self.next[before] = after
        if after != NO_ROW:
            self.prev[after] = before
        self.parent_row[row] = self.next[row] = self.prev[row] = NO_ROW
