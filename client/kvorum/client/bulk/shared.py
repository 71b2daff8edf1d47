"""Shared memory of a node on the same machine: its arena, read-only, and the board of leases.

A view of the arena is good while its slot of the board holds the generation that came with it: the
node changes the slot before it lets the memory go. Who reads first and looks at the board
afterwards therefore knows whether what was read was what was meant.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np

from kvorum.client.tensors import Array
from kvorum.core.errors import InternalError
from kvorum.v1 import memfd
from kvorum.v1.bulk import ARENA_HEAD_BYTES, Parts, Places, Same, Welcome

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
