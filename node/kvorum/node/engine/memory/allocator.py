"""Arena offsets: TLSF, the two-level segregated fit of Masmano, Ripoll, Crespo and Real (2004).

"TLSF: a new dynamic memory allocator for real-time systems", ECRTS 2004. Free extents are kept in
lists by size class; two levels of bitmaps find a list that surely fits in constant time, and a
freed extent merges with its free neighbours at once, so no fragment outlives its cause. Only
numbers live here: the bytes are the arena's. What is handed out is named by its run, a row of
`Runs`, so that neither its size nor its place has to be looked up anywhere.

Runs: stretches of the arena, and the parts of blocks that lie in them.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping, Sequence
from typing import ClassVar, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from kvorum.core.errors import InternalError, InvalidArgumentError
from kvorum.node.engine.index.table import NOTHING, Columns

SPARE: Final = 0
"""State of a row that is no run at present."""
FREE: Final = 1
LIVE: Final = 2
AWAY: Final = 3
"""State of a part that has no place in the arena: its block is cold."""
GRANULE_BYTES: Final = 512
"""Unit of allocation. Small: a block of 1 KiB must not cost the memory of 4."""

_SPLIT_BITS: Final = 5
_SPLITS: Final = 1 << _SPLIT_BITS
# How many extents of a request's own class to try when all greater classes are empty. Without it
# an extent that fits exactly could stay unseen, because the class also holds smaller ones.
_OWN_CLASS_TRIES: Final = 8
_LOWEST: Final = 0
_CAPACITY_BYTES_MAX: Final = GRANULE_BYTES << 31
_ENTRY_MAX: Final = (1 << 32) - 1
_SPREAD: Final = 0x9E37_79B1  # 2**32 over the golden ratio: blocks lie at equal distances


Ledger: TypeAlias = "list[int] | memoryview[int]"


class Runs(Columns):
    """One row for each run of the arena, free or live, and for each part of a cold block.

    Attributes:
        start: first granule.
        size: granules.
        below: the run before it in the arena.
        above: the run after it.
        newer: of a free run, the one before it in its list.
        older: of a free run, the one after it in its list.
        owner: of a live run, the row of the block that it is a part of; the column of `newer`.
        next: of a live run, the run of the block's next part; the column of `older`.
        state: one of the numbers above.
        length: bytes of the part.
        crc: checksum of the part's frame, if it has one frame.
        codec: number of the codec that made the frames.
        shape: number of the part's shape, see `shapes`; 0 if it is in `packed`.
        packed: packed sizes of the frames, by run, of parts whose shape has no number.
        crcs: packed checksums of the frames, by run, of parts that have more frames than one.
    """

    numbers: ClassVar[Mapping[str, str]] = {
        "start": "I",
        "size": "I",
        "below": "i",
        "above": "i",
        "newer": "i",
        "older": "i",
        "state": "B",
        "length": "I",
        "crc": "I",
        "codec": "B",
        "shape": "I",
    }

    start: array[int]
    size: array[int]
    below: array[int]
    above: array[int]
    newer: array[int]
    older: array[int]
    state: array[int]
    length: array[int]
    crc: array[int]
    codec: array[int]
    shape: array[int]
    all_start: NDArray[np.uint32]
    all_size: NDArray[np.uint32]
    all_below: NDArray[np.int32]
    all_above: NDArray[np.int32]
    all_newer: NDArray[np.int32]
    all_older: NDArray[np.int32]
    all_state: NDArray[np.uint8]
    all_length: NDArray[np.uint32]
    all_crc: NDArray[np.uint32]
    all_codec: NDArray[np.uint8]
    all_shape: NDArray[np.uint32]

    def __init__(self) -> None:
        super().__init__()
        # A live run is in no list, so its two links are free for what its owner has to know.
        self.owner = self.newer
        self.next = self.older
        self.packed: dict[int, bytes] = {}
        self.crcs: dict[int, bytes] = {}

    def give(self, row: int) -> None:
        """Take a row back."""
        self.strip(row)
        super().give(row)

    def strip(self, run: int) -> None:
        """Let go of what a few parts have beside their columns."""
        if self.crcs:
            self.crcs.pop(run, None)
        if self.packed:
            self.packed.pop(run, None)


def granule_bytes(size_bytes: int) -> int:
    """Return the bytes of the arena that `size_bytes` occupy."""
    return -(-size_bytes // GRANULE_BYTES) * GRANULE_BYTES


def entry_of(offset: int, entries: int) -> int:
    """Return the index of the entry, in a ledger of so many, for what begins at an offset."""
    return (offset // GRANULE_BYTES * _SPREAD >> 12) % entries


def _class_holding(size: int) -> int:
    """Return the class in whose list a free run of `size` granules lies."""
    if size < _SPLITS:
        return size
    level = size.bit_length() - 1 - _SPLIT_BITS
    return (level + 1) * _SPLITS + (size >> level) - _SPLITS


def _class_fitting(size: int) -> int:
    """Return the first class all of whose runs have at least `size` granules."""
    if size >= _SPLITS:
        size += (1 << (size.bit_length() - 1 - _SPLIT_BITS)) - 1
    return _class_holding(size)


def _lowest_bit(bits: int) -> int:
    return (bits & -bits).bit_length() - 1


class Allocator:
    """Hands out runs of [0, capacity) and takes them back, each in constant time.

    Attributes:
        capacity_bytes: bytes of the arena.
        runs: what is known of each run.
        ledger: numbers that change when memory is given up; see `renounce`.

    Raises:
        InvalidArgumentError: the capacity is not a positive multiple of the granule, or too large.
    """

    def __init__(self, capacity_bytes: int) -> None:
        if not 0 < capacity_bytes <= _CAPACITY_BYTES_MAX or capacity_bytes % GRANULE_BYTES:
            raise InvalidArgumentError(
                f"the arena has {capacity_bytes} bytes",
                field="capacity_bytes",
                limit=f"a multiple of {GRANULE_BYTES} bytes from 1 to {_CAPACITY_BYTES_MAX} bytes",
            )
        self.capacity_bytes = capacity_bytes
        self.runs = runs = Runs()
        self.ledger: Ledger = [1]
        granules = capacity_bytes // GRANULE_BYTES
        levels = _class_fitting(granules) // _SPLITS + 1
        self._heads = [NOTHING] * (levels * _SPLITS)
        self._levels = 0
        self._splits = [0] * levels
        self._used = 0
        # The run at the beginning is always row 0: what is split or merged keeps its lower row.
        lowest = runs.take()
        runs.start[lowest], runs.size[lowest] = 0, granules
        runs.below[lowest] = runs.above[lowest] = NOTHING
        self._put(lowest)

    @property
    def used_bytes(self) -> int:
        """Bytes handed out, rounded up to the granule."""
        return self._used * GRANULE_BYTES

    @property
    def free_bytes(self) -> int:
        """Bytes not handed out."""
        return self.capacity_bytes - self.used_bytes

    @property
    def largest_free_bytes(self) -> int:
        """Bytes of the longest free extent; walks the list of the greatest class."""
        if not self._levels:
            return 0
        level = self._levels.bit_length() - 1
        run = self._heads[level * _SPLITS + self._splits[level].bit_length() - 1]
        largest = 0
        while run != NOTHING:
            largest = max(largest, self.runs.size[run])
            run = self.runs.older[run]
        return largest * GRANULE_BYTES

    def offset(self, run: int) -> int:
        """Return the first byte of a run in the arena."""
        return self.runs.start[run] * GRANULE_BYTES

    def allocate(self, size_bytes: int) -> int | None:
        """Return a free run of at least `size_bytes`, now taken; None if there is none.

        Raises:
            InternalError: the size is not positive.
        """
        if size_bytes <= 0:
            raise InternalError(f"an extent of {size_bytes} bytes was asked for")
        size = -(-size_bytes // GRANULE_BYTES)
        run = self._find(size)
        if run == NOTHING:
            return None
        self._take(run)
        if self.runs.size[run] > size:
            self._split(run, size)
        self._used += size
        return run

    def fits(self, size_bytes: int) -> bool:
        """Return whether `allocate` would find a run now."""
        return self._find(-(-size_bytes // GRANULE_BYTES)) != NOTHING

    def allocate_many(self, sizes: Sequence[int]) -> list[int]:
        """Return a run for each size in granules, as far as there is room; in order.

        They lie in a row where one free run takes them all, and as far as possible otherwise.
        """
        total = sum(sizes)
        run = self._find(total)
        if run == NOTHING:
            if len(sizes) == 1:
                return []
            half = len(sizes) // 2
            first = self.allocate_many(sizes[:half])
            return first if len(first) < half else first + self.allocate_many(sizes[half:])
        self._take(run)
        if self.runs.size[run] > total:
            self._split(run, total)
        self._used += total
        return self._cut(run, sizes) if len(sizes) > 1 else [run]

    def renounce(self, run: int) -> None:
        """Note that the bytes of a run are not any more what they were: others will be written.

        Whoever knows its entry in the ledger from before sees by it that this happened. Several
        runs share an entry, so it may have changed for another's sake.
        """
        ledger = self.ledger
        entry = entry_of(self.offset(run), len(ledger))
        ledger[entry] = ledger[entry] % _ENTRY_MAX + 1  # never 0

    def free(self, run: int) -> int:
        """Take a run back and return its bytes.

        Raises:
            InternalError: it was not handed out, or it came back already.
        """
        runs = self.runs
        if runs.state[run] != LIVE:
            raise InternalError(f"run {run} is not handed out")
        self.renounce(run)
        size = runs.size[run]
        self._used -= size
        runs.strip(run)
        above = runs.above[run]
        if above != NOTHING and runs.state[above] == FREE:
            self._take(above)
            self._absorb(run, above)
        below = runs.below[run]
        if below != NOTHING and runs.state[below] == FREE:
            self._take(below)
            self._absorb(below, run)
            run = below
        self._put(run)
        return size * GRANULE_BYTES

    def neighbours(self, run: int) -> tuple[int, int]:
        """Return the live runs next below and next above a live run.

        Free space between does not count; `NOTHING` where the arena ends.
        """
        runs = self.runs
        below, above = runs.below[run], runs.above[run]
        # Free runs merge, so there is at most one on either side.
        if below != NOTHING and runs.state[below] == FREE:
            below = runs.below[below]
        if above != NOTHING and runs.state[above] == FREE:
            above = runs.above[above]
        return below, above

    def extents(self) -> Iterator[tuple[int, int, bool]]:
        """Yield (offset, bytes, whether it is free) of every run, in order of offset."""
        runs, run = self.runs, _LOWEST
        while run != NOTHING:
            size = runs.size[run] * GRANULE_BYTES
            yield self.offset(run), size, runs.state[run] == FREE
            run = runs.above[run]

    def _split(self, run: int, size: int) -> None:
        """Cut a run that is in no list after `size` granules, and put the rest into its list."""
        runs = self.runs
        rest, above = runs.take(), runs.above[run]
        runs.start[rest] = runs.start[run] + size
        runs.size[rest] = runs.size[run] - size
        runs.below[rest], runs.above[rest] = run, above
        if above != NOTHING:
            runs.below[above] = rest
        runs.above[run] = rest
        runs.size[run] = size
        self._put(rest)

    def _cut(self, run: int, sizes: Sequence[int]) -> list[int]:
        """Cut a run that is in no list into live runs of these sizes, which fill it."""
        runs = self.runs
        above = runs.above[run]
        rows = np.empty(len(sizes), np.int64)
        rows[0] = run
        rows[1:] = runs.take_many(len(sizes) - 1)
        lengths = np.array(sizes, np.int64)
        runs.all_start[rows] = runs.start[run] + np.cumsum(lengths) - lengths
        runs.all_size[rows] = lengths
        runs.all_below[rows[1:]] = rows[:-1]
        runs.all_above[rows[:-1]] = rows[1:]
        runs.all_state[rows] = LIVE
        made: list[int] = rows.tolist()
        runs.above[made[-1]] = above
        if above != NOTHING:
            runs.below[above] = made[-1]
        return made

    def _find(self, size: int) -> int:
        level, split = divmod(_class_fitting(size), _SPLITS)
        if level < len(self._splits):
            splits = self._splits[level] & (-1 << split)
            if not splits:
                levels = self._levels & (-1 << (level + 1))
                level = _lowest_bit(levels) if levels else 0
                splits = self._splits[level] if levels else 0
            if splits:
                return self._heads[level * _SPLITS + _lowest_bit(splits)]
        return self._find_in_own_class(size)

    def _find_in_own_class(self, size: int) -> int:
        runs, own = self.runs, _class_holding(size)
        run = self._heads[own] if own < len(self._heads) else NOTHING
        for _ in range(_OWN_CLASS_TRIES):
            if run == NOTHING or runs.size[run] >= size:
                return run
            run = runs.older[run]
        return run if run != NOTHING and runs.size[run] >= size else NOTHING

    def _put(self, run: int) -> None:
        runs = self.runs
        index = _class_holding(runs.size[run])
        head = self._heads[index]
        runs.state[run] = FREE
        runs.newer[run], runs.older[run] = NOTHING, head
        if head != NOTHING:
            runs.newer[head] = run
        self._heads[index] = run
        level, split = divmod(index, _SPLITS)
        self._levels |= 1 << level
        self._splits[level] |= 1 << split

    def _take(self, run: int) -> None:
        """Take a free run out of its list; it is live from now on."""
        runs = self.runs
        runs.state[run] = LIVE
        newer, older = runs.newer[run], runs.older[run]
        if older != NOTHING:
            runs.newer[older] = newer
        if newer != NOTHING:
            runs.older[newer] = older
        else:
            index = _class_holding(runs.size[run])
            self._heads[index] = older
            if older == NOTHING:
                level, split = divmod(index, _SPLITS)
                self._splits[level] &= ~(1 << split)
                if not self._splits[level]:
                    self._levels &= ~(1 << level)
        runs.newer[run] = runs.older[run] = NOTHING

    def _absorb(self, run: int, above: int) -> None:
        runs = self.runs
        runs.size[run] += runs.size[above]
        beyond = runs.above[run] = runs.above[above]
        if beyond != NOTHING:
            runs.below[beyond] = run
        runs.state[above] = SPARE
        runs.give(above)
