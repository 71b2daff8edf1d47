"""Shared memory for local clients: sealed memory files, the lease board and block locations.

A client reads the arena directly and then checks a generation counter on the *lease board*. The
node increments the counter before it reuses the memory, so an unchanged counter proves that the
copy is valid. The board holds one counter per view, followed by the engine's generation table,
which validates the locations returned by lookups.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

import numpy as np

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.events.blocks import LocatedParts, PartSpan
from kvorum.node.engine.memory.allocator import generation_index
from kvorum.system.memory import memfd
from kvorum.system.memory.huge_pages import map_aligned
from kvorum.wire.frames.frame_sizes import equal_size
from kvorum.wire.frames.shm_locations import PARTS_HEAD, PLACES_BYTES_MAX, pack_places, places_bytes

_WORD: Final = 4
_END: Final = 1 << 32
_PART_PLACE: Final = np.dtype(
    [("slot", "<u4"), ("generation", "<u4"), ("offset", "<u8"), ("size", "<u4"), ("crc", "<u4")]
)
"""The layout of `PART_PLACE`."""


def shared_file(name: str, size: int, *, writable: bool) -> tuple[int, memoryview]:
    """Create and map a memory file that cannot be resized.

    Returns the descriptor, which the caller closes, and the mapping. Unless `writable`, only this
    mapping can write.

    Raises:
        InvalidArgumentError: the memory cannot be allocated.
    """
    try:
        fd = memfd.create(name)
    except OSError as error:
        raise _no_memory(name, size, error) from error
    try:
        os.ftruncate(fd, size)
        mapping = map_aligned(fd, size, writable=True)
        memfd.seal(fd, writable=writable)
    except OSError as error:
        os.close(fd)
        raise _no_memory(name, size, error) from error
    return fd, mapping


def for_client(fd: int) -> int:
    """Return a new descriptor of a memory file, which is read-only if the file's seals say so.

    Only the seals protect the file: a client can reopen any descriptor for writing.
    """
    mode = os.O_RDONLY if memfd.get_seals(fd) & memfd.SEAL_FUTURE_WRITE else os.O_RDWR
    return os.open(f"/proc/self/fd/{fd}", mode | os.O_CLOEXEC)


def _no_memory(name: str, size: int, error: OSError) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"cannot allocate {size} bytes of shared memory for {name}: {error}", field=name
    )


class LeaseBoard:
    """A shared file of little-endian u32 generation counters that only the node writes.

    Attributes:
        slots: number of view counters.
        size: total number of counters.
        counters: all of them.
        ledger: the engine's generation table, which follows the view counters.
    """

    def __init__(self, slots: int, entries: int = 0) -> None:
        self.slots = slots
        self.size = slots + entries
        self._fd, octets = shared_file("kvorum-leases", self.size * _WORD, writable=False)
        octets[:] = (1).to_bytes(_WORD, "little") * self.size
        self.counters = octets.cast("I")
        self.ledger = self.counters[slots:]
        self._free = list(range(slots))

    @property
    def in_use(self) -> int:
        """Number of slots assigned to views."""
        return self.slots - len(self._free)

    def acquire(self) -> tuple[int, int] | None:
        """Allocate a slot; return it with its generation, or None if all are in use."""
        if not self._free:
            return None
        slot = self._free.pop()
        return slot, self.counters[slot]

    def release(self, slot: int) -> None:
        """Invalidate a slot's view and free the slot."""
        self.counters[slot] = self.counters[slot] % (_END - 1) + 1  # never 0: that means no view
        self._free.append(slot)

    def entry(self, offset: int) -> tuple[int, int, int]:
        """Return (counter index, generation, offset) for the block at an arena offset."""
        slot = self.slots + generation_index(offset, len(self.ledger))
        return slot, self.counters[slot], offset

    def descriptor(self) -> int:
        """Return a new read-only descriptor, which the caller closes."""
        return for_client(self._fd)

    def close(self) -> None:
        """Invalidate all block locations and close the file."""
        if self.ledger:
            self.ledger[:] = memoryview(bytes(self.ledger.nbytes)).cast("I")
        os.close(self._fd)


def pack_locations(board: LeaseBoard | None, spans: Sequence[PartSpan]) -> bytes:
    """Return the locations section of a LOOKUP response.

    It is empty without a board, if the blocks differ in shape or codec, or if it would be too
    large.
    """
    _, _, sizes, _, _, codec = spans[0]
    frame_bytes, frames = equal_size(sizes), len(sizes)
    is_short = places_bytes(len(spans), frames) <= PLACES_BYTES_MAX
    if board is None or not frame_bytes or not is_short:
        return b""
    locations, checksums = [], []
    for offset, _, span_sizes, span_checksums, _, span_codec in spans:
        if span_codec != codec or (span_sizes is not sizes and span_sizes != sizes):
            return b""
        locations.append(board.entry(offset))
        checksums.append(span_checksums)
    return pack_places((codec, frames, frame_bytes), locations, checksums)


def pack_part_locations(board: LeaseBoard, located: LocatedParts, now_ms: int) -> bytes:
    """Return the locations section of a response to a LOOKUP with EACH_PART."""
    slots = board.slots + generation_index(located.offsets, len(board.ledger))
    places = np.empty(slots.shape, _PART_PLACE)
    places["slot"] = slots
    places["generation"] = np.frombuffer(board.counters, np.uint32)[slots]
    places["offset"] = located.offsets
    places["size"] = located.sizes
    places["crc"] = located.checksums
    return PARTS_HEAD.pack(slots.shape[1], max(located.until_ms - now_ms, 0)) + places.tobytes()
