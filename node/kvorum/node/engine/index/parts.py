"""Metadata of block parts: arena location, frame sizes, checksums and part groups.

A block's parts are a linked list of allocator runs, identified by the first run. An overwrite
attaches new parts; the old ones stay until their last read ends.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import repeat
from typing import Any, Final, NamedTuple

from kvorum.core.audit.stamps import HASH_MASK, stamp_bits
from kvorum.core.structures.columns import (
    fill,
    flattened,
    gather,
    is_uniform,
    records,
    scaled,
    scatter,
    take,
)
from kvorum.native import accelerated
from kvorum.node.engine.events.base import Extent
from kvorum.node.engine.events.blocks import PartSpan
from kvorum.node.engine.index.table import NO_ROW
from kvorum.node.engine.memory.allocator import (
    GRANULE_BYTES,
    OFFLOADED,
    UNUSED,
    Allocator,
    granule_bytes,
)

NO_SHAPE: Final = 0
_FRAMES_MAX: Final = 65_536
# Measured with tracemalloc on CPython 3.11: row, run, key, and dict and policy entries per part,
# plus the extra cost of multi-frame parts.
_PART_BYTES: Final = 400
_FRAMES_BYTES: Final = 40
_FRAME_BYTES: Final = 4
# The cold tier pads each record, with its header, to whole pages.
DISK_PAGE_BYTES: Final = 4_096
_DISK_HEADER_BYTES: Final = 512
_CRC_BYTES: Final = 4
_CRC: Final = struct.Struct("<I")


class Shape(NamedTuple):
    """What follows from a part's frame sizes."""

    number: int
    size_bytes: int
    granules: int
    index_bytes: int


class ShapeTable(dict[tuple[int, ...], Shape]):
    """Maps tuples of frame sizes to their shapes, which are numbered from 1.

    All raw parts of a model share one shape. Encoded parts differ, so the table is bounded. Further
    shapes have the number `NO_SHAPE`, and their frame sizes are stored per part.

    Attributes:
        sizes: the frame sizes, by number.
        index_bytes: the index memory of a part, by number.
    """

    def __init__(self) -> None:
        super().__init__()
        self.sizes: list[tuple[int, ...]] = [()]
        self.index_bytes = [0]
        self._frames = 0

    def of_many(self, frames: Sequence[tuple[int, ...]]) -> list[Shape]:
        """Return the shape of each part. Most are equal, and comparing is cheaper than hashing."""
        if frames and is_uniform(frames):
            return [self[frames[0]]] * len(frames)
        return list(take(self, frames))

    def __missing__(self, frames: tuple[int, ...]) -> Shape:
        size_bytes = sum(frames)
        granules = -(-size_bytes // GRANULE_BYTES)
        if self._frames + len(frames) > _FRAMES_MAX:
            return Shape(NO_SHAPE, size_bytes, granules, index_bytes(len(frames), is_shared=False))
        shape = Shape(len(self.sizes), size_bytes, granules, index_bytes(len(frames)))
        self[frames] = shape
        self._frames += len(frames)
        self.sizes.append(frames)
        self.index_bytes.append(shape.index_bytes)
        return shape


def index_bytes(frames: int, *, is_shared: bool = True) -> int:
    """Return the index memory of a part with `frames` frames; `is_shared` if its shape is."""
    more = _FRAMES_BYTES + _FRAME_BYTES * frames
    return _PART_BYTES + (more if frames > 1 else 0) + (0 if is_shared else more)


def _record_bytes(length: int) -> int:
    return -(-(length + _DISK_HEADER_BYTES) // DISK_PAGE_BYTES) * DISK_PAGE_BYTES


class PartTable:
    """Part metadata by run."""

    def __init__(self, allocator: Allocator) -> None:
        self.allocator = allocator
        self.runs = allocator.runs
        self.shapes = ShapeTable()

    def describe(self, run: int, frames: tuple[int, ...], checksums: bytes, codec: int) -> None:
        """Set the metadata of a run."""
        runs = self.runs
        runs.length[run] = sum(frames)
        runs.codec[run] = codec
        runs.owner[run] = runs.next[run] = NO_ROW
        self._shape(run, frames, self.shapes[frames].number)
        self.set_checksums(run, checksums)

    def set_checksums(self, run: int, checksums: bytes) -> None:
        """Set a run's frame checksums, 4 little-endian bytes each."""
        if len(checksums) == _CRC_BYTES:
            self.runs.crc[run] = int.from_bytes(checksums, "little")
        else:
            self.runs.crcs[run] = bytes(checksums)

    def set_checksums_many(self, runs: Sequence[int], checksums: Sequence[bytes]) -> None:
        """`set_checksums` for many runs."""
        sizes = set(map(len, checksums))
        if _CRC_BYTES not in sizes:
            self.runs.crcs.update(zip(runs, checksums, strict=True))
        elif len(sizes) == 1:
            scatter(self.runs.crc, runs, unpacked(b"".join(checksums)))
        else:
            for run, one in zip(runs, checksums, strict=True):
                self.set_checksums(run, one)

    def _shape(self, run: int, frames: tuple[int, ...], number: int) -> None:
        self.runs.shape[run] = number
        if number == NO_SHAPE:
            self.runs.packed[run] = packed(frames)

    def frame_sizes(self, run: int) -> tuple[int, ...]:
        """Return the sizes of a part's frames."""
        number = self.runs.shape[run]
        return self.shapes.sizes[number] if number else unpacked(self.runs.packed[run])

    def checksums(self, run: int) -> bytes:
        """Return the checksums of a part's frames, 4 little-endian bytes each."""
        crcs = self.runs.crcs.get(run)
        return self.runs.crc[run].to_bytes(4, "little") if crcs is None else crcs

    def checksums_of_many(self, runs: Sequence[int]) -> list[bytes]:
        """`checksums` for many runs."""
        if self.runs.crcs.keys().isdisjoint(runs):
            return list(map(_CRC.pack, gather(self.runs.crc, runs)))
        return list(map(self.checksums, runs))

    def is_same(self, run: int, frames: tuple[int, ...], checksums: bytes, codec: int) -> bool:
        """Return whether the run has these frame sizes, checksums and codec."""
        return (
            self.checksums(run) == checksums
            and self.runs.codec[run] == codec
            and self.frame_sizes(run) == frames
        )

    def join(self, parts: Sequence[int], owner: int) -> int:
        """Make runs the parts of the block in row `owner`, in order; return the first."""
        return self.join_many(parts, (owner,))[0]

    def join_many(self, parts: Sequence[int], owners: Sequence[int]) -> Sequence[int]:
        """Give each owner as many of the unlinked runs, in order; return the first of each."""
        count = len(parts) // len(owners)
        previous = firsts = parts[::count]
        scatter(self.runs.owner, firsts, owners)
        for number in range(1, count):
            current = parts[number::count]
            scatter(self.runs.owner, current, owners)
            scatter(self.runs.next, previous, current)
            previous = current
        return firsts

    def runs_of_many(self, firsts: Sequence[int]) -> Sequence[int]:
        """Return the runs of all parts of blocks of one namespace, block by block."""
        if self.runs.next[firsts[0]] == NO_ROW:
            return firsts
        return flattened(map(self.runs_of, firsts))

    def arena_bytes_of_many(self, runs: Sequence[int]) -> int:
        """Return what parts occupy in the arena."""
        return sum(gather(self.runs.size, runs)) * GRANULE_BYTES

    def runs_of(self, first: int) -> list[int]:
        """Return the runs of a block's parts, in order."""
        found = []
        while first != NO_ROW:
            found.append(first)
            first = self.runs.next[first]
        return found

    def part(self, first: int, number: int) -> int:
        """Return the run of one part of a block."""
        for _ in range(number):
            first = self.runs.next[first]
        return first

    def arena_bytes(self, first: int) -> int:
        """Return what a block's parts occupy in the arena, rounded up to the granule."""
        granules = 0
        while first != NO_ROW:
            granules += self.runs.size[first]  # 0 for a cold part
            first = self.runs.next[first]
        return granules * GRANULE_BYTES

    def full_bytes(self, first: int) -> int:
        """Return what a block's parts occupy in the arena if they are neither cold nor recoded."""
        return sum(map(granule_bytes, gather(self.runs.length, self.runs_of(first))))

    def size_bytes(self, first: int) -> int:
        """Return the bytes of a block's parts together."""
        return sum(gather(self.runs.length, self.runs_of(first)))

    def disk_bytes(self, firsts: Sequence[int]) -> int:
        """Estimate what uncompressed copies of blocks of one namespace take in the cold tier."""
        lengths = gather(self.runs.length, self.runs_of_many(firsts))
        if is_uniform(lengths):
            return len(lengths) * _record_bytes(lengths[0])
        return sum(map(_record_bytes, lengths))

    def index_bytes(self, first: int) -> int:
        """Return the index memory of a block's parts."""
        return self.cost_of_many(self.runs_of(first))

    def cost_of(self, run: int) -> int:
        """Return the index memory of a part."""
        number = self.runs.shape[run]
        if number == NO_SHAPE:
            return index_bytes(self.frames(run), is_shared=False)
        return self.shapes.index_bytes[number]

    def cost_of_many(self, runs: Sequence[int]) -> int:
        """Return the total index memory of parts."""
        numbers = gather(self.runs.shape, runs)
        if NO_SHAPE in numbers:
            return sum(map(self.cost_of, runs))
        return sum(gather(self.shapes.index_bytes, numbers))

    def describe_many(
        self,
        runs: Sequence[int],
        frames: Sequence[tuple[int, ...]],
        checksums: Sequence[bytes],
        codecs: Sequence[int],
    ) -> None:
        """`describe` for many runs."""
        table = self.runs
        numbers, lengths, _, _ = zip(*self.shapes.of_many(frames), strict=True)
        scatter(table.length, runs, lengths)
        scatter(table.shape, runs, numbers)
        scatter(table.codec, runs, codecs)
        fill((table.owner, table.next), runs, NO_ROW)
        if NO_SHAPE in numbers:
            for run, sizes, number in zip(runs, frames, numbers, strict=True):
                self._shape(run, sizes, number)
        self.set_checksums_many(runs, checksums)

    def frames(self, run: int) -> int:
        """Return the number of a part's frames."""
        crcs = self.runs.crcs.get(run)
        return 1 if crcs is None else len(crcs) // 4

    def extents(self, numbers: Sequence[int]) -> list[Extent]:
        """Return parts as they were written. The offset of a cold part means nothing."""
        runs = self.runs
        checksums: Iterable[tuple[int, ...]] = zip(gather(runs.crc, numbers))
        if not runs.crcs.keys().isdisjoint(numbers):
            checksums = map(unpacked, map(self.checksums, numbers))
        offsets, codecs = scaled(runs.start, numbers, GRANULE_BYTES), gather(runs.codec, numbers)
        frames = self._frame_sizes_of_many(numbers)
        return records(Extent, zip(offsets, frames, checksums, codecs, strict=True))

    def _frame_sizes_of_many(self, numbers: Sequence[int]) -> list[tuple[int, ...]]:
        shapes = gather(self.runs.shape, numbers)
        if NO_SHAPE in shapes:
            return list(map(self.frame_sizes, numbers))
        return gather(self.shapes.sizes, shapes)

    def stored_extents(self, first: int) -> tuple[Extent, ...]:
        """Return the bytes that a resident block has in the arena, compressed or not."""
        return tuple(map(self.stored_extent, self.runs_of(first)))

    def stored_extent(self, run: int) -> Extent:
        """Return the bytes that a run holds."""
        contents = self.runs.recoded.get(run)
        if contents is None:
            return self.extents([run])[0]
        sizes, checksums, codec = contents
        return Extent(self.allocator.offset(run), sizes, unpacked(checksums), codec)

    def span(self, run: int, group: int) -> PartSpan:
        """Return a part as a `PartSpan`."""
        runs = self.runs
        return PartSpan(
            runs.start[run] * GRANULE_BYTES,
            runs.length[run],
            self.frame_sizes(run),
            self.checksums(run),
            group,
            runs.codec[run],
        )

    def spans(self, numbers: Sequence[int], groups: Iterable[int]) -> list[PartSpan]:
        """`span` for many runs."""
        runs = self.runs
        frames = self._frame_sizes_of_many(numbers)
        crcs = self.checksums_of_many(numbers)
        offsets = [start * GRANULE_BYTES for start in gather(runs.start, numbers)]
        lengths, codecs = gather(runs.length, numbers), gather(runs.codec, numbers)
        return records(PartSpan, zip(offsets, lengths, frames, crcs, groups, codecs, strict=True))

    def offload(self, resident: Sequence[int], owners: Sequence[int]) -> Sequence[int]:
        """Copy the metadata of parts to runs without arena memory; return each owner's first."""
        runs = self.runs
        away = self._acquire_offloaded(len(resident))
        for column in (runs.length, runs.crc, runs.codec, runs.shape):
            scatter(column, away, gather(column, resident))
        side_tables: tuple[dict[int, Any], ...] = (runs.packed, runs.crcs)
        for side_table in filter(None, side_tables):
            for run, copy in zip(resident, away, strict=True):
                if run in side_table:
                    side_table[copy] = side_table[run]
        fill((runs.next,), away, NO_ROW)
        return self.join_many(away, owners)

    def _acquire_offloaded(self, count: int) -> list[int]:
        made = self.runs.acquire_many(count)
        fill((self.runs.state,), made, OFFLOADED)
        fill((self.runs.size,), made, 0)
        return made

    def promote(self, away: Sequence[int], resident: Sequence[int]) -> Sequence[int]:
        """Undo `offload`, given each block's first run and all new parts; return the new firsts."""
        firsts = self.join_many(resident, gather(self.runs.owner, away))
        offloaded = list(self.runs_of_many(away))
        fill((self.runs.state,), offloaded, UNUSED)
        self.runs.release_many(offloaded)
        return firsts

    def new_offloaded(
        self, frames: Sequence[tuple[int, ...]], checksums: Sequence[bytes], codecs: Sequence[int]
    ) -> list[int]:
        """Create runs without arena memory for the parts of cold blocks."""
        made = self._acquire_offloaded(len(frames))
        self.describe_many(made, frames, checksums, codecs)
        return made

    def free(self, first: int) -> None:
        """Free a block's parts and their arena memory."""
        self.free_many([first])

    def free_many(self, firsts: list[int]) -> None:
        """`free` the parts of many blocks."""
        runs, resident = self.runs, []
        for run in self.runs_of_many(firsts) if firsts else ():
            if runs.state[run] == OFFLOADED:
                runs.state[run] = UNUSED
                runs.release(run)
            else:
                resident.append(run)
        self.allocator.free_many(resident)


def rank(group: int, clock: int, *, overwrite: bool) -> tuple[bool, int, int]:
    """Return the key by which replicas resolve conflicting writes; the greatest wins.

    The order is total, so replicas converge. An overwrite beats a plain write; the latest overwrite
    wins, and the earliest plain write.
    """
    sign = 1 if overwrite else -1
    return overwrite, sign * clock, sign * group


def encode_writer(writer: str) -> bytes:
    """Encode a writer for `group_of`."""
    name = writer.encode()
    return struct.pack("<I", len(name)) + name


def encode_shape(frames: tuple[int, ...]) -> bytes:
    """Encode frame sizes for `group_of`."""
    return struct.pack("<I", len(frames)) + packed(frames)


def group_of(key: bytes, writer: str, parts: Iterable[tuple[tuple[int, ...], bytes]]) -> int:
    """Return the non-zero 64-bit id of one writer's parts of a block.

    `parts` yields (frame sizes, packed checksums) in order.
    """
    fields = [key, encode_writer(writer)]
    for frames, checksums in parts:
        fields += (encode_shape(frames), checksums)
    digest = hashlib.sha3_256(b"".join(fields)).digest()
    (group,) = _stamped([int.from_bytes(digest[:8], "little") or 1], writer)
    return group


def groups_of(
    keys: Sequence[bytes],
    writer: str,
    frames: Sequence[tuple[int, ...]],
    checksums: Sequence[bytes],
) -> list[int]:
    """Return `group_of` for many blocks of one part by one writer."""
    heads = list(map(_group_head, repeat(writer), frames))
    return _stamped(hash_groups(keys, heads, checksums), writer)


def _stamped(hashes: list[int], writer: str) -> list[int]:
    """Return the groups with these hashes, which begin with the writer's stamp if it has one."""
    if bits := stamp_bits(writer):
        return [bits | number & HASH_MASK for number in hashes]
    return hashes


@accelerated()
def hash_groups(
    keys: Sequence[bytes], heads: Sequence[bytes], checksums: Sequence[bytes]
) -> list[int]:
    """Return the group of each block, given the bytes that `group_of` hashes."""
    fields = map(b"".join, zip(keys, heads, checksums, strict=True))
    return [int.from_bytes(hashlib.sha3_256(one).digest()[:8], "little") or 1 for one in fields]


@lru_cache(maxsize=256)
def _group_head(writer: str, frames: tuple[int, ...]) -> bytes:
    """Return the bytes that `group_of` hashes between the key and the checksums."""
    return encode_writer(writer) + encode_shape(frames)


def packed_all(checksums: Sequence[Any]) -> Sequence[bytes]:
    """Return `packed` of each."""
    return checksums if set(map(type, checksums)) == {bytes} else tuple(map(packed, checksums))


def packed(numbers: Sequence[int] | bytes) -> bytes:
    """Pack integers as 4 little-endian bytes each; bytes pass through."""
    if isinstance(numbers, bytes):
        return numbers
    return struct.pack(f"<{len(numbers)}I", *numbers)


def unpacked(numbers: tuple[int, ...] | bytes) -> tuple[int, ...]:
    """Invert `packed`; tuples pass through."""
    if isinstance(numbers, bytes):
        return struct.unpack(f"<{len(numbers) // 4}I", numbers)
    return numbers
