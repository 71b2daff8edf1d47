"""What is stored of a block: its parts, the checksums of their frames, and their place.

The parts of a block are runs of the arena, joined in a list that the block's row begins. An
overwrite gives a block other parts, and the old ones stay until their last reader is done.

Shapes: the frame sizes that many parts have in common, each kept once and named by a number.

All blocks of a model have the same shape unless a codec made their frames. Those differ from part
to part, so that only so many are shared, and the rest is kept with its part.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core.checksum import crc32c
from kvorum.node.engine.events import Extent, PartSpan
from kvorum.node.engine.index.table import NOTHING
from kvorum.node.engine.memory.allocator import AWAY, GRANULE_BYTES, SPARE, Allocator

NO_SHAPE: Final = 0
_FRAMES_MAX: Final = 65_536
# Measured with tracemalloc, CPython 3.11: a row, a run, a key, its places in the dictionary and in
# the policy; and what frames add when there is more than one.
_PART_BYTES: Final = 400
_FRAMES_BYTES: Final = 40
_FRAME_BYTES: Final = 4
_CRC_BYTES: Final = 4
_NEW_SPAN: Final = partial(tuple.__new__, PartSpan)  # half the time of `PartSpan(...)`


class Shapes:
    """Frame sizes by number, and numbers by frame sizes. Numbers begin at 1.

    Attributes:
        sizes: frame sizes by number.
    """

    def __init__(self) -> None:
        self.sizes: list[tuple[int, ...]] = [()]
        self._numbers: dict[tuple[int, ...], int] = {}
        self._frames = 0

    def __len__(self) -> int:
        return len(self._numbers)

    def number(self, frames: tuple[int, ...]) -> int:
        """Return the number of a shape, `NO_SHAPE` if there are too many already."""
        known = self._numbers.get(frames)
        if known is not None:
            return known
        if self._frames + len(frames) > _FRAMES_MAX:
            return NO_SHAPE
        self._frames += len(frames)
        self._numbers[frames] = len(self.sizes)
        self.sizes.append(frames)
        return len(self.sizes) - 1


def index_bytes(frames: int, *, is_shared: bool = True) -> int:
    """Return what it costs to describe a part of so many frames, in bytes of memory.

    `is_shared` says whether their sizes are kept once for all parts of the shape.
    """
    more = _FRAMES_BYTES + _FRAME_BYTES * frames
    return _PART_BYTES + (more if frames > 1 else 0) + (0 if is_shared else more)


class Parts:
    """Parts by run.

    Attributes:
        allocator: which bytes of the arena are taken.
        runs: what is known of each run.
        origins: of blocks that were encoded here, the digest of what was stored, by first run.
        shapes: the frame sizes that parts share.
    """

    def __init__(self, allocator: Allocator) -> None:
        self.allocator = allocator
        self.runs = allocator.runs
        self.origins: dict[int, int] = {}
        self.shapes = Shapes()

    def describe(self, run: int, frames: tuple[int, ...], checksums: bytes, codec: int) -> None:
        """Note what a run is to hold."""
        runs = self.runs
        runs.length[run] = sum(frames)
        runs.codec[run] = codec
        runs.owner[run] = runs.next[run] = NOTHING
        self._shape(run, frames, self.shapes.number(frames))
        self.set_checksums(run, checksums)

    def set_checksums(self, run: int, checksums: bytes) -> None:
        """Note the checksums of a run's frames, 4 little-endian bytes each."""
        if len(checksums) == _CRC_BYTES:
            self.runs.crc[run] = int.from_bytes(checksums, "little")
        else:
            self.runs.crcs[run] = bytes(checksums)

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

    def is_same(self, run: int, frames: tuple[int, ...], checksums: bytes, codec: int) -> bool:
        """Return whether frames of these sizes and checksums are what the run holds."""
        return (
            self.checksums(run) == checksums
            and self.runs.codec[run] == codec
            and self.frame_sizes(run) == frames
        )

    def join(self, parts: Sequence[int], owner: int) -> int:
        """Make runs the parts of the block in row `owner`, in order; return the first."""
        runs = self.runs
        for index, run in enumerate(parts):
            runs.owner[run] = owner
            runs.next[run] = parts[index + 1] if index + 1 < len(parts) else NOTHING
        return parts[0]

    def of(self, first: int) -> Iterator[int]:
        """Yield the runs of a block's parts, in order."""
        while first != NOTHING:
            yield first
            first = self.runs.next[first]

    def part(self, first: int, number: int) -> int:
        """Return the run of one part of a block."""
        for _ in range(number):
            first = self.runs.next[first]
        return first

    def arena_bytes(self, first: int) -> int:
        """Return what a block's parts occupy in the arena, rounded up to the granule."""
        sizes, states = self.runs.size, self.runs.state
        if self.runs.next[first] == NOTHING:
            return 0 if states[first] == AWAY else sizes[first] * GRANULE_BYTES
        return sum(sizes[run] for run in self.of(first) if states[run] != AWAY) * GRANULE_BYTES

    def size_bytes(self, first: int) -> int:
        """Return the bytes of a block's parts together."""
        return sum(self.runs.length[run] for run in self.of(first))

    def index_bytes(self, first: int) -> int:
        """Return what it costs to describe a block's parts."""
        if self.runs.next[first] == NOTHING:
            return self.cost_of(first)
        return sum(self.cost_of(run) for run in self.of(first))

    def cost(self, frames: tuple[int, ...]) -> int:
        """Return what it costs to describe a part of this shape, before there is one."""
        return index_bytes(len(frames), is_shared=self.shapes.number(frames) != NO_SHAPE)

    def cost_of(self, run: int) -> int:
        """Return what it costs to describe a part."""
        is_shared = self.runs.shape[run] != NO_SHAPE
        if is_shared and run not in self.runs.crcs:
            return _PART_BYTES
        return index_bytes(self.frames(run), is_shared=is_shared)

    def cost_of_many(self, runs: Sequence[int]) -> int:
        """Return what it costs to describe so many parts."""
        return sum(map(self.cost_of, runs))

    def describe_many(
        self,
        runs: Sequence[int],
        frames: Sequence[tuple[int, ...]],
        checksums: Sequence[bytes],
        codecs: Sequence[int],
    ) -> None:
        """Note what many runs are to hold."""
        table, many = self.runs, np.array(runs)
        sizes = {one: (sum(one), self.shapes.number(one)) for one in set(frames)}
        table.all_length[many] = [sizes[one][0] for one in frames]
        table.all_shape[many] = [sizes[one][1] for one in frames]
        table.all_codec[many] = codecs
        table.all_newer[many] = table.all_older[many] = NOTHING  # neither owner nor next part
        if any(number == NO_SHAPE for _, number in sizes.values()):
            for run, one in zip(runs, frames, strict=True):
                self._shape(run, one, sizes[one][1])
        if all(len(one) == 1 for one in sizes):
            table.all_crc[many] = np.frombuffer(b"".join(checksums), "<u4")
            return
        for run, crcs in zip(runs, checksums, strict=True):
            self.set_checksums(run, crcs)

    def frames(self, run: int) -> int:
        """Return the number of a part's frames."""
        crcs = self.runs.crcs.get(run)
        return 1 if crcs is None else len(crcs) // 4

    def extent(self, run: int) -> Extent:
        """Return a part as events name it; a cold one lies nowhere, at offset 0."""
        runs = self.runs
        offset = 0 if runs.state[run] == AWAY else runs.start[run] * GRANULE_BYTES
        sizes, checksums = self.frame_sizes(run), unpacked(self.checksums(run))
        return Extent(offset, sizes, checksums, runs.codec[run])

    def span(self, run: int, group: int) -> PartSpan:
        """Return a part as a batch names it."""
        runs = self.runs
        return PartSpan(
            runs.start[run] * GRANULE_BYTES,
            runs.length[run],
            self.frame_sizes(run),
            self.checksums(run),
            group,
            runs.codec[run],
        )

    def spans(self, numbers: NDArray[np.int64], groups: Iterable[int]) -> list[PartSpan]:
        """Return parts as a batch names them."""
        runs = self.runs
        chosen: list[int] = numbers.tolist()
        offsets = runs.all_start[numbers].astype(np.int64) * GRANULE_BYTES
        packed_crcs = runs.all_crc[numbers].tobytes()
        shapes: list[int] = runs.all_shape[numbers].tolist()
        frames = list(map(self.shapes.sizes.__getitem__, shapes))
        if NO_SHAPE in shapes:
            frames = list(map(self.frame_sizes, chosen))
        crcs = [packed_crcs[at : at + 4] for at in range(0, len(packed_crcs), 4)]
        if runs.crcs:
            crcs = list(map(self.checksums, chosen))
        columns = zip(
            offsets.tolist(),
            runs.all_length[numbers].tolist(),
            frames,
            crcs,
            groups,
            runs.all_codec[numbers].tolist(),
            strict=True,
        )
        return list(map(_NEW_SPAN, columns))

    def digest(self, first: int) -> int:
        """Return the CRC-32C over all frame checksums of all parts, each 4 little-endian bytes.

        Of parts that were encoded here it is that of the parts as they were stored.
        """
        known = self.origins.get(first)
        if known is not None:
            return known
        return crc32c(b"".join(self.checksums(run) for run in self.of(first)))

    def send_away(self, first: int) -> int:
        """Return parts like a block's, of the same owner, that have no place in the arena."""
        runs = self.runs
        away = []
        for run in self.of(first):
            one = runs.take()
            runs.state[one], runs.size[one] = AWAY, 0
            for column in (runs.length, runs.crc, runs.codec, runs.shape):
                column[one] = column[run]
            for beside in (runs.packed, runs.crcs):
                if run in beside:
                    beside[one] = beside[run]
            away.append(one)
        made = self.join(away, runs.owner[first])
        self._inherit(made, first)
        return made

    def bring_back(self, away: int, parts: Sequence[int]) -> int:
        """Put parts in the place of those like them that `send_away` made; return the first."""
        first = self.join(parts, self.runs.owner[away])
        self._inherit(first, away)
        self.free(away)
        return first

    def _inherit(self, first: int, old: int) -> None:
        known = self.origins.get(old)
        if known is not None:
            self.origins[first] = known

    def away(
        self, frames: Sequence[tuple[int, ...]], checksums: Sequence[bytes], codecs: Sequence[int]
    ) -> list[int]:
        """Return parts that have no place in the arena, newly described."""
        made = []
        for sizes, crcs, codec in zip(frames, checksums, codecs, strict=True):
            run = self.runs.take()
            self.runs.state[run], self.runs.size[run] = AWAY, 0
            self.describe(run, sizes, crcs, codec)
            made.append(run)
        return made

    def away_many(
        self,
        frames: Sequence[tuple[int, ...]],
        checksums: Sequence[bytes],
        codecs: Sequence[int],
        owners: NDArray[np.int64],
    ) -> NDArray[np.int64]:
        """Return one part for each owner, which has no place in the arena; see `away`."""
        made = self.runs.take_many(len(frames))
        self.runs.all_state[made], self.runs.all_size[made] = AWAY, 0
        self.describe_many(made.tolist(), frames, checksums, codecs)
        self.runs.all_newer[made] = owners
        return made

    def free(self, first: int) -> None:
        """Give up a block's parts, and their memory."""
        runs = self.runs
        if self.origins:
            self.origins.pop(first, None)
        while first != NOTHING:
            after = runs.next[first]
            if runs.state[first] == AWAY:
                runs.state[first] = SPARE
                runs.give(first)
            else:
                self.allocator.free(first)
            first = after


def rank(group: int, clock: int, *, overwrite: bool) -> tuple[bool, int, int]:
    """Return the place in the order in which replicas of a block agree on one; greatest wins.

    A total order, so that replicas end equal whatever the order of arrival: an overwrite beats a
    plain store; of overwrites the latest wins, of plain stores the first.
    """
    sign = 1 if overwrite else -1
    return overwrite, sign * clock, sign * group


def writer_name(writer: str) -> bytes:
    """Return a writer as it goes into `group_of`."""
    name = writer.encode()
    return struct.pack("<I", len(name)) + name


def shape_name(frames: tuple[int, ...]) -> bytes:
    """Return frame sizes as they go into `group_of`."""
    return struct.pack("<I", len(frames)) + packed(frames)


def group_of(key: bytes, writer: str, parts: Iterable[tuple[tuple[int, ...], bytes]]) -> int:
    """Return the number that names one writer's parts of a block: 64 bits, never 0.

    `parts` are (frame sizes, packed checksums) in order.
    """
    told = [key, writer_name(writer)]
    for frames, checksums in parts:
        told += (shape_name(frames), checksums)
    digest = hashlib.sha3_256(b"".join(told)).digest()
    return int.from_bytes(digest[:8], "little") or 1


def groups_of(
    keys: Iterable[bytes],
    writer: str,
    frames: Sequence[tuple[int, ...]],
    checksums: Iterable[bytes],
) -> list[int]:
    """Return `group_of` for many blocks of one part by one writer."""
    told = writer_name(writer)
    heads = {one: told + shape_name(one) for one in set(frames)}
    digests = [
        hashlib.sha3_256(key + heads[one] + crcs).digest()[:8]
        for key, one, crcs in zip(keys, frames, checksums, strict=True)
    ]
    return [number or 1 for number in np.frombuffer(b"".join(digests), "<u8").tolist()]


def packed(numbers: Sequence[int] | bytes) -> bytes:
    """Return numbers as 4 little-endian bytes each; what is packed stays."""
    if isinstance(numbers, bytes):
        return numbers
    return struct.pack(f"<{len(numbers)}I", *numbers)


def unpacked(numbers: tuple[int, ...] | bytes) -> tuple[int, ...]:
    """Return what `packed` packed."""
    if isinstance(numbers, bytes):
        return struct.unpack(f"<{len(numbers) // 4}I", numbers)
    return numbers
