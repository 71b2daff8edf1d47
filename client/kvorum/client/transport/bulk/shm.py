"""Shared memory of a node on the same machine: its arena, read-only, and the board of leases.

A view of the arena is good while its slot of the board holds the generation that came with it: the
node changes the slot before it lets the memory go. Who reads first and looks at the board
afterwards therefore knows whether what was read was what was meant.

Located: where a lookup found blocks in the shared memory of a node on this machine.

What was looked up can be read without asking the node again. It changes an entry of its lease board
before it gives memory up, so whoever reads first and looks at the board afterwards knows whether
what was read was what the lookup meant; checksums are compared besides.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.tensors import Array
from kvorum.client.transport.bulk.checksums import Checker, paired
from kvorum.core.errors import ChecksumError, InternalError
from kvorum.v1 import memfd
from kvorum.v1.bulk import ARENA_HEAD_BYTES, Parts, Places, Same, ViewLease, Welcome, parse_places
from kvorum.v1.bulk.frame_sizes import repeated

DESCRIPTORS: Final = 2
_SLOT_BYTES: Final = 4


class SharedMemory:
    """The mapped arena and lease board of one life of a node.

    Attributes:
        arena: the arena's bytes, read-only.
        incarnation: birth number of the node.
        unread: lookups since the last read of blocks in this memory.

    Args:
        welcome: how large both are.
        incarnation: birth number of the node.
        descriptors: of the arena and of the board, in this order; they stay the caller's.

    Raises:
        InternalError: they are not what the node said, or could shrink under a reader.
    """

    def __init__(self, welcome: Welcome, incarnation: int, descriptors: Sequence[int]) -> None:
        if len(descriptors) != DESCRIPTORS:
            raise InternalError(
                f"{welcome.node} sent {len(descriptors)} descriptors",
                field="welcome",
                limit=f"{DESCRIPTORS}: the arena and the lease board",
            )
        arena, board = descriptors
        self.incarnation = incarnation
        self.unread = 0
        mapped = _map(arena, ARENA_HEAD_BYTES + welcome.arena_bytes)
        self.arena: Array = np.frombuffer(mapped, dtype=np.uint8, offset=ARENA_HEAD_BYTES)
        self._bytes = self.arena.data
        slots = _map(board, welcome.board_slots * _SLOT_BYTES)
        self._board = memoryview(slots).cast("B").cast("I")

    def pieces(self, offsets: Sequence[int], size: int) -> list[memoryview]:
        """Return what lies at offsets, `size` bytes each; neighbours are one piece."""
        begins = [offsets[0]]
        ends: list[int] = []
        end = offsets[0] + size
        for offset in offsets[1:]:
            if offset != end:
                ends.append(end)
                begins.append(offset)
            end = offset + size
        ends.append(end)
        return [self._bytes[at:end] for at, end in zip(begins, ends, strict=True)]

    def holds(self, parts: Parts | Same) -> bool:
        """Return whether parts, and the slot of the board that keeps them, lie in this memory."""
        size = self.arena.nbytes
        if isinstance(parts, Same):
            if max(parts.offsets) + parts.frames * parts.frame_bytes > size:
                return False
        elif any(part.offset + part.size > size for part in parts.parts):
            return False
        return not parts.generation or parts.slot < len(self._board)

    def has(self, places: Places) -> bool:
        """Return whether places, and the slots of the board beside them, lie in this memory."""
        end = max(places.offsets) + places.frames * places.frame_bytes
        return end <= self.arena.nbytes and max(places.slots) < len(self._board)

    def holds_still(self, slot: int, generation: int) -> bool:
        """Return whether one lease still holds; as `valid`."""
        return self._board[slot] == generation

    def valid(self, leases: Iterable[tuple[int, int]]) -> bool:
        """Return whether all leases still hold."""
        board = self._board
        for slot, generation in leases:  # noqa: SIM110  # `all` takes as long as all it asks for
            if board[slot] != generation:
                return False
        return True


def _map(descriptor: int, size: int) -> mmap.mmap:
    """Map a file that must be that large and cannot shrink: a reader would be killed."""
    found = os.fstat(descriptor).st_size
    if not 0 < size <= found:
        raise InternalError(
            f"shared memory of {found} bytes came for {size}", field="welcome.arena_bytes"
        )
    if not memfd.get_seals(descriptor) & memfd.SEAL_SHRINK:
        raise InternalError("shared memory came that could shrink", field="welcome")
    return mmap.mmap(descriptor, size, mmap.MAP_SHARED, mmap.PROT_READ)


class Stage:
    """Writable memory of this connection alone, from which the node takes stores.

    Attributes:
        octets: the bytes.

    Args:
        descriptor: the memory; it stays the caller's.
        size: its bytes.

    Raises:
        InternalError: it is smaller.
    """

    def __init__(self, descriptor: int, size: int) -> None:
        if os.fstat(descriptor).st_size < size:
            raise InternalError("the staging area is smaller than announced", field="stage")
        self.octets: Array = np.frombuffer(mmap.mmap(descriptor, size), dtype=np.uint8)


class Located:
    """The places of all blocks of a hit; another process, to which a hit may go, has none.

    Most lookups are not followed by a read, so they are taken apart by the first read.

    Args:
        shared: the memory.
        packed: where the blocks lie in it, as the node said it.
        count: blocks.
    """

    __slots__ = ("_count", "_packed", "_places", "shared")

    def __init__(self, shared: SharedMemory, packed: bytes, count: int) -> None:
        self.shared = shared
        self._packed = packed
        self._count = count
        self._places: Places | None = None

    def __len__(self) -> int:
        return self._count

    def __reduce__(self) -> tuple[object, ...]:
        return _nowhere, ()

    @property
    def leases(self) -> list[ViewLease]:
        """What the board holds while the bytes are there."""
        places = self._places
        return [] if places is None else list(map(ViewLease, places.slots, places.generations))

    def copy(self, destination: Destination, sizes: tuple[int, ...] | None) -> int:
        """Copy all blocks; return their bytes, or 0 if they have to be asked for.

        Args:
            destination: where they go; what was written of blocks that have to be asked for does
                not count.
            sizes: bytes of each frame of a block; None for any.
        """
        places = self._raw(sizes)
        if places is None:
            return 0
        _, frames, frame_bytes, _, _, offsets, checksums = places
        size, count = frames * frame_bytes, len(offsets)
        try:
            runs = destination.place(0, count, size)
        except ChecksumError:
            return 0
        checker = Checker((frame_bytes,) * (frames * count), checksums)
        for source, target in paired(self.shared.pieces(offsets, size), runs):
            target[:] = source
            checker.take(target)
        return 0 if checker.bad or not self._hold(places) else size * count

    def show(self, sizes: tuple[int, ...] | None, *, verify: bool) -> list[Array] | None:
        """Return the bytes of each block where they lie; None if they have to be asked for."""
        places = self._raw(sizes)
        if places is None:
            return None
        _, frames, frame_bytes, _, _, offsets, checksums = places
        size, arena = frames * frame_bytes, self.shared.arena
        octets = [arena[offset : offset + size] for offset in offsets]
        if verify:
            checker = Checker((frame_bytes,) * (frames * len(offsets)), checksums)
            for piece in octets:
                checker.take(piece.data)
            if checker.bad or not self._hold(places):
                return None
        return octets

    def _raw(self, sizes: Sequence[int] | None) -> Places | None:
        """Return the places if raw blocks with frames of these sizes lie there still."""
        places, self.shared.unread = self._places, 0
        if places is None:
            places = parse_places(self._packed, self._count)
            if places is None or not self.shared.has(places):
                return None
            self._places = places
        is_wanted = sizes is None or sizes == repeated(places.frame_bytes, places.frames)
        return places if is_wanted and not places.codec and self._hold(places) else None

    def _hold(self, places: Places) -> bool:
        return self.shared.valid(zip(places.slots, places.generations, strict=True))


def _nowhere() -> None:
    """Take the place of what has none in another process."""
