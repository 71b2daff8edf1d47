"""A TLSF (two-level segregated fit) allocator of arena offsets.

See Masmano, Ripoll, Crespo and Real, "TLSF: a new dynamic memory allocator for real-time systems",
ECRTS 2004. Free extents are listed by size class, two levels of bitmaps find a fitting list in
constant time, and freed extents merge with their neighbours immediately. An allocation is
identified by its *run*, a row of `RunTable`. The allocator has no access to arena bytes; to move a
run, it calls `Allocator.copy`.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import ClassVar, Final, NamedTuple, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from kvorum.core.errors import InternalError, InvalidArgumentError
from kvorum.core.structures.columns import fill, gather, scaled, scatter, sorted_by
from kvorum.node.engine.index.table import NO_ROW, ColumnTable

UNUSED: Final = 0
"""State of an unused row."""
FREE: Final = 1
LIVE: Final = 2
OFFLOADED: Final = 3
"""State of a cold block's part, which has no arena memory."""
GRANULE_BYTES: Final = 512
"""Allocation unit; small, so that a 1 KiB block does not occupy a whole page."""

_SPLIT_BITS: Final = 5
_SPLITS: Final = 1 << _SPLIT_BITS
# Extents of the request's own size class to try when all larger classes are empty. That class may
# hold an exact fit among smaller extents.
_OWN_CLASS_TRIES: Final = 8
_CAPACITY_BYTES_MAX: Final = GRANULE_BYTES << 31
_ENTRY_MAX: Final = (1 << 32) - 1
Offsets = TypeVar("Offsets", int, NDArray[np.uint64])
_SPREAD: Final = 0x9E37_79B1  # Fibonacci hashing, because block offsets are evenly spaced


GenerationTable: TypeAlias = "list[int] | memoryview[int]"
ArenaCopy: TypeAlias = Callable[[int, int, int], None]
"""Copies arena bytes, given the source offset, target offset and size; the ranges may overlap."""


class RecodedRun(NamedTuple):
    """The bytes that a run holds in place of its part's frames. The checksums are packed."""

    frame_sizes: tuple[int, ...]
    frame_crc32c: bytes
    codec: int


class RunTable(ColumnTable):
    """One row per free or allocated extent of the arena, and per part of a cold block.

    Attributes:
        start: first granule.
        size: length in granules.
        below: the preceding run in the arena.
        above: the following run.
        newer: previous run in the free list.
        older: next run in the free list.
        owner: block row of an allocated run; aliases `newer`.
        next: run of the block's next part; aliases `older`.
        length: size of the part in bytes, as it was written.
        crc: checksum of a single-frame part.
        shape: `ShapeTable` number; 0 if the frame sizes are in `packed`.
        packed: packed frame sizes of parts without a shape number, by run.
        crcs: packed checksums of multi-frame parts, by run.
        recoded: the contents of the runs whose part is compressed. The other columns still
            describe the part as it was written.
        saved_bytes: what those runs save in total.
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

    def __init__(self) -> None:
        super().__init__()
        # An allocated run is in no free list, so its list links are reused.
        self.owner = self.newer
        self.next = self.older
        self.packed: dict[int, bytes] = {}
        self.crcs: dict[int, bytes] = {}
        self.recoded: dict[int, RecodedRun] = {}
        self.saved_bytes = 0

    def release(self, row: int) -> None:
        """Free a row."""
        self.strip(row)
        super().release(row)

    def release_many(self, rows: list[int]) -> None:
        """Free rows."""
        if self.recoded or self.crcs or self.packed:
            for row in rows:
                self.strip(row)
        super().release_many(rows)

    def set_recoded(self, run: int, contents: RecodedRun) -> None:
        """Record that an allocated run holds its part in compressed form."""
        self.recoded[run] = contents
        self.saved_bytes += self.length[run] - sum(contents.frame_sizes)

    def strip(self, run: int) -> None:
        """Remove a run's entries from `crcs`, `packed` and `recoded`."""
        if self.recoded and (contents := self.recoded.pop(run, None)):
            self.saved_bytes -= self.length[run] - sum(contents.frame_sizes)
        if self.crcs:
            self.crcs.pop(run, None)
        if self.packed:
            self.packed.pop(run, None)


def granule_bytes(size_bytes: int) -> int:
    """Round `size_bytes` up to the granule."""
    return -(-size_bytes // GRANULE_BYTES) * GRANULE_BYTES


def generation_index(offset: Offsets, entries: int) -> Offsets:
    """Return the index of an offset's counter in a generation table of size `entries`."""
    return (offset // GRANULE_BYTES * _SPREAD >> 12) % entries


def _class_holding(size: int) -> int:
    """Return the size class of a free run of `size` granules."""
    if size < _SPLITS:
        return size
    level = size.bit_length() - 1 - _SPLIT_BITS
    return (level + 1) * _SPLITS + (size >> level) - _SPLITS


def _class_fitting(size: int) -> int:
    """Return the first size class whose runs all have at least `size` granules."""
    if size >= _SPLITS:
        size += (1 << (size.bit_length() - 1 - _SPLIT_BITS)) - 1
    return _class_holding(size)


def _lowest_bit(bits: int) -> int:
    return (bits & -bits).bit_length() - 1


class Allocator:
    """Allocates and frees runs in [0, capacity) in constant time.

    Invariant: runs do not overlap, and `used_bytes + free_bytes` is the capacity.

    Raises:
        InvalidArgumentError: the capacity is not a positive multiple of the granule, or too large.
    """

    def __init__(self, capacity_bytes: int) -> None:
        if not 0 < capacity_bytes <= _CAPACITY_BYTES_MAX or capacity_bytes % GRANULE_BYTES:
            raise InvalidArgumentError(
                f"invalid arena capacity: {capacity_bytes} bytes",
                field="capacity_bytes",
                limit=f"a multiple of {GRANULE_BYTES} bytes from 1 to {_CAPACITY_BYTES_MAX} bytes",
            )
        self.capacity_bytes = capacity_bytes
        self.runs = runs = RunTable()
        self.ledger: GenerationTable = [1]
        self.copy: ArenaCopy = lambda _source, _target, _size: None
        granules = capacity_bytes // GRANULE_BYTES
        levels = _class_fitting(granules) // _SPLITS + 1
        self._heads = [NO_ROW] * (levels * _SPLITS)
        self._levels = 0
        self._splits = [0] * levels
        self._used = 0
        # Splits and merges keep the lower run's row, so only a move changes the first run.
        self._lowest = lowest = runs.acquire()
        runs.start[lowest], runs.size[lowest] = 0, granules
        runs.below[lowest] = runs.above[lowest] = NO_ROW
        self._list(lowest)

    @property
    def used_bytes(self) -> int:
        """Allocated bytes, rounded up to the granule."""
        return self._used * GRANULE_BYTES

    @property
    def free_bytes(self) -> int:
        """Unallocated bytes."""
        return self.capacity_bytes - self.used_bytes

    @property
    def largest_free_bytes(self) -> int:
        """Size of the largest free extent; scans the largest size class."""
        if not self._levels:
            return 0
        level = self._levels.bit_length() - 1
        run = self._heads[level * _SPLITS + self._splits[level].bit_length() - 1]
        largest = 0
        while run != NO_ROW:
            largest = max(largest, self.runs.size[run])
            run = self.runs.older[run]
        return largest * GRANULE_BYTES

    def offset(self, run: int) -> int:
        """Return the first byte of a run in the arena."""
        return self.runs.start[run] * GRANULE_BYTES

    def allocate(self, size_bytes: int) -> int | None:
        """Allocate a run of at least `size_bytes`, which must be positive; None if none fits."""
        if size_bytes <= 0:
            raise InternalError(f"allocation size must be positive, got {size_bytes}")
        size = -(-size_bytes // GRANULE_BYTES)
        run = self._find(size)
        if run == NO_ROW:
            return None
        self._unlist(run)
        if self.runs.size[run] > size:
            self._split(run, size)
        self._used += size
        return run

    def fits(self, size_bytes: int) -> bool:
        """Return whether `allocate` would find a run now."""
        size = -(-size_bytes // GRANULE_BYTES)
        has_larger_level = self._levels >> max(size.bit_length() - _SPLIT_BITS + 1, 1)
        return bool(has_larger_level) or self._find(size) != NO_ROW

    def count_fitting(self, size_bytes: int, count_max: int) -> int:
        """Return about how many runs of one size the holes could hold, up to `count_max`."""
        size, count = -(-size_bytes // GRANULE_BYTES), 0
        for hole in self.holes():
            more = self.runs.size[hole] // size
            count += more
            if not more or count >= count_max:
                break
        return min(count, count_max)

    def allocate_many(self, sizes: Sequence[int]) -> list[int]:
        """Allocate runs of `sizes` granules, contiguously if possible; stop when memory ends."""
        total = sum(sizes)
        run = self._find(total)
        if run == NO_ROW:
            if len(sizes) == 1 or self._find(sizes[0]) == NO_ROW:
                return []
            half = len(sizes) // 2
            first = self.allocate_many(sizes[:half])
            return first if len(first) < half else first + self.allocate_many(sizes[half:])
        self._unlist(run)
        if self.runs.size[run] > total:
            self._split(run, total)
        self._used += total
        return self._cut(run, sizes) if len(sizes) > 1 else [run]

    def bump_generations(self, runs: Sequence[int]) -> None:
        """Increment the generation counters of runs before their memory is reused.

        Shared-memory readers compare the counter to detect reuse. Runs share counters, so false
        positives are possible.
        """
        ledger, entries = self.ledger, len(self.ledger)
        for offset in scaled(self.runs.start, runs, GRANULE_BYTES):
            entry = generation_index(offset, entries)
            ledger[entry] = ledger[entry] % _ENTRY_MAX + 1  # never 0

    def reuse(self, runs: Sequence[int]) -> None:
        """Prepare allocated runs for other parts, as if they were freed and allocated again."""
        self.bump_generations(runs)
        for run in runs:
            self.runs.strip(run)

    def free(self, run: int) -> int:
        """Free a run and return its size in bytes; raise `InternalError` on a double free."""
        runs = self.runs
        if runs.state[run] != LIVE:
            raise InternalError(f"run {run} is not allocated")
        self.bump_generations((run,))
        size = runs.size[run]
        self._used -= size
        runs.strip(run)
        above = runs.above[run]
        if above != NO_ROW and runs.state[above] == FREE:
            self._unlist(above)
            self._absorb(run, above)
        below = runs.below[run]
        if below != NO_ROW and runs.state[below] == FREE:
            self._unlist(below)
            self._absorb(below, run)
            run = below
        self._list(run)
        return size * GRANULE_BYTES

    def free_many(self, freed: Sequence[int]) -> None:
        """`free` runs. Neighbors are joined first, which spares the lists of holes most changes."""
        runs, ordered = self.runs, sorted_by(self.runs.start, freed)
        if len({*ordered}) != len(ordered) or {*gather(runs.state, ordered)} - {LIVE}:
            raise InternalError("cannot free a run that is not allocated")
        aboves = gather(runs.above, ordered)
        starts = [at for at, run in enumerate(ordered) if not at or run != aboves[at - 1]]
        for start, end in pairwise([*starts, len(ordered)]):
            run, *neighbors = ordered[start:end]
            if neighbors:
                self.bump_generations(neighbors)
                runs.size[run] += sum(gather(runs.size, neighbors))
                self._chain(run, aboves[end - 1])
                fill((runs.state,), neighbors, UNUSED)
                runs.release_many(neighbors)
            self.free(run)

    def holes(self) -> Iterator[int]:
        """Yield the free runs, from the largest size class down."""
        for level in reversed(range(self._levels.bit_length())):
            for split in reversed(range(self._splits[level].bit_length())):
                run = self._heads[level * _SPLITS + split]
                while run != NO_ROW:
                    yield run
                    run = self.runs.older[run]

    def vacate(self, run: int) -> None:
        """Move an allocated run that follows a hole to another hole, or else below that one.

        The hole then borders the next allocated run. It keeps its row, and so does `run`.
        """
        runs = self.runs
        hole, above, size = runs.below[run], runs.above[run], runs.size[run]
        source = self.offset(run)
        self.bump_generations((run,))
        self._unlist(hole)
        # Sliding joins the next hole in one move, and that hole must not become the target.
        is_between = above != NO_ROW and runs.state[above] == FREE and runs.size[above] >= size
        target = None if is_between else self.allocate(size * GRANULE_BYTES)
        if target is None:
            runs.start[run] = runs.start[hole]
            runs.start[hole] += size
            self._chain(runs.below[hole], run, hole, above)
            self._used += runs.size[hole]
            self.free(hole)
        else:
            runs.start[run], runs.start[target] = runs.start[target], runs.start[run]
            self._chain(runs.below[target], run, runs.above[target])
            self._chain(hole, target, above)
            self._list(hole)
            self.free(target)
        self.copy(source, self.offset(run), size * GRANULE_BYTES)

    def used_ranges(self) -> list[tuple[int, int]]:
        """Return the (offset, bytes) of the allocated memory between the holes."""
        runs = self.runs
        holes = sorted((runs.start[hole], runs.size[hole]) for hole in self.holes())
        ranges, start = [], 0
        for hole_start, hole_size in (*holes, (self.capacity_bytes // GRANULE_BYTES, 0)):
            if hole_start > start:
                ranges.append((start * GRANULE_BYTES, (hole_start - start) * GRANULE_BYTES))
            start = hole_start + hole_size
        return ranges

    def extents(self) -> Iterator[tuple[int, int, bool]]:
        """Yield (offset, bytes, whether it is free) of every run, in order of offset."""
        runs, run = self.runs, self._lowest
        while run != NO_ROW:
            size = runs.size[run] * GRANULE_BYTES
            yield self.offset(run), size, runs.state[run] == FREE
            run = runs.above[run]

    def _chain(self, *ascending: int) -> None:
        """Link runs as neighbours; `NO_ROW` stands for an end of the arena."""
        for below, above in pairwise(ascending):
            if below == NO_ROW:
                self._lowest = above
            else:
                self.runs.above[below] = above
            if above != NO_ROW:
                self.runs.below[above] = below

    def _split(self, run: int, size: int) -> None:
        """Split an unlisted run after `size` granules and add the rest to its free list."""
        runs = self.runs
        rest, above = runs.acquire(), runs.above[run]
        runs.start[rest] = runs.start[run] + size
        runs.size[rest] = runs.size[run] - size
        runs.below[rest], runs.above[rest] = run, above
        if above != NO_ROW:
            runs.below[above] = rest
        runs.above[run] = rest
        runs.size[run] = size
        self._list(rest)

    def _cut(self, run: int, sizes: Sequence[int]) -> list[int]:
        """Split an unlisted run into allocated runs whose `sizes` fill it exactly."""
        runs = self.runs
        above = runs.above[run]
        made = [run, *runs.acquire_many(len(sizes) - 1)]
        scatter(runs.start, made, accumulate(sizes[:-1], initial=runs.start[run]))
        scatter(runs.size, made, sizes)
        scatter(runs.below, made[1:], made[:-1])
        scatter(runs.above, made, [*made[1:], above])
        fill((runs.state,), made, LIVE)
        if above != NO_ROW:
            runs.below[above] = made[-1]
        return made

    def _find(self, size: int) -> int:
        if (self._used + size) * GRANULE_BYTES > self.capacity_bytes:
            return NO_ROW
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
        run = self._heads[own] if own < len(self._heads) else NO_ROW
        for _ in range(_OWN_CLASS_TRIES):
            if run == NO_ROW or runs.size[run] >= size:
                return run
            run = runs.older[run]
        return run if run != NO_ROW and runs.size[run] >= size else NO_ROW

    def _list(self, run: int) -> None:
        runs = self.runs
        index = _class_holding(runs.size[run])
        head = self._heads[index]
        runs.state[run] = FREE
        runs.newer[run], runs.older[run] = NO_ROW, head
        if head != NO_ROW:
            runs.newer[head] = run
        self._heads[index] = run
        level, split = divmod(index, _SPLITS)
        self._levels |= 1 << level
        self._splits[level] |= 1 << split

    def _unlist(self, run: int) -> None:
        """Remove a run from its free list and mark it allocated."""
        runs = self.runs
        runs.state[run] = LIVE
        newer, older = runs.newer[run], runs.older[run]
        if older != NO_ROW:
            runs.newer[older] = newer
        if newer != NO_ROW:
            runs.older[newer] = older
        else:
            index = _class_holding(runs.size[run])
            self._heads[index] = older
            if older == NO_ROW:
                level, split = divmod(index, _SPLITS)
                self._splits[level] &= ~(1 << split)
                if not self._splits[level]:
                    self._levels &= ~(1 << level)
        runs.newer[run] = runs.older[run] = NO_ROW

    def _absorb(self, run: int, above: int) -> None:
        runs = self.runs
        runs.size[run] += runs.size[above]
        beyond = runs.above[run] = runs.above[above]
        if beyond != NO_ROW:
            runs.below[beyond] = run
        runs.state[above] = UNUSED
        runs.release(above)
