"""Shared memory of a node on this machine: read-only arena, lease board and staging area.

A lease is valid while its board slot holds the generation that it was granted with. The node
changes the slot before it reuses the memory, so a reader validates its read by checking the board
afterwards, as with a seqlock.

A memory file takes RAM until its last mapping ends, and a dead node's successor needs that RAM. So
a mapping does not wait for the hits and views that refer to it: see `SharedMemory.detach`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final
from weakref import WeakSet

import numpy as np
import numpy.typing as npt

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import InternalError
from kvorum.system.memory import memfd
from kvorum.system.memory.huge_pages import collapse, detach, map_aligned
from kvorum.wire.frames.session import ARENA_HEAD_BYTES, AuthResult
from kvorum.wire.frames.shm_locations import Locations

DESCRIPTORS: Final = 2
_SLOT_BYTES: Final = 4
_ARENAS: Final[WeakSet[SharedMemory]] = WeakSet()
_STAGING_AREAS: Final[WeakSet[StagingArea]] = WeakSet()


class SharedMemory:
    """The mapped arena and lease board of one node incarnation.

    `descriptors` are those of the arena and the board; the caller keeps ownership. Raises
    `InternalError` if they are too small or not sealed against shrinking.

    Attributes:
        viewed_until: when the last lease of a view expires, by `time.monotonic()`.
    """

    def __init__(self, welcome: AuthResult, incarnation: int, descriptors: Sequence[int]) -> None:
        if len(descriptors) != DESCRIPTORS:
            raise InternalError(
                f"{welcome.node} sent {len(descriptors)} descriptors",
                field="welcome",
                limit=f"{DESCRIPTORS}: the arena and the lease board",
            )
        arena, board = descriptors
        self.incarnation = incarnation
        self.lookups_since_read = 0
        self.viewed_until = 0.0
        mapped = _map(arena, ARENA_HEAD_BYTES + welcome.arena_bytes)
        self.arena: npt.NDArray[np.uint8] = np.frombuffer(
            mapped, dtype=np.uint8, offset=ARENA_HEAD_BYTES
        )
        self.capacity = welcome.arena_bytes
        self.board_slots = welcome.board_slots
        self._bytes = self.arena.data
        slots = _map(board, welcome.board_slots * _SLOT_BYTES)
        self._board = slots.cast("I")
        self._mapped = mapped
        self._before_detach: list[Callable[[], None]] = []
        self._is_detached = False
        _ARENAS.add(self)

    def before_detach(self, callback: Callable[[], None]) -> bool:
        """Have `detach` call a function, which may block; return False if it is too late."""
        self._before_detach.append(callback)
        return not self._is_detached

    def detach(self) -> None:
        """Release the memory: all leases end, and views read zeros. Other threads may be reading.

        The last process to do so frees the arena, which is too slow for a request path.
        """
        # The board comes first, so that a reader who got zeros finds its lease invalid.
        detach(self._board)
        self._is_detached = True
        callbacks, self._before_detach = self._before_detach, []
        for callback in callbacks:
            callback()
        detach(self._mapped)

    def detach_unless_viewed(self) -> None:
        """Release the memory of a node that may be alive, unless a view may still be valid."""
        if time.monotonic() >= self.viewed_until:
            self.detach()

    def read(
        self, ranges: Iterable[tuple[int, int]], targets: Sequence[memoryview], sums: FrameSums
    ) -> None:
        """Copy ranges of the arena, as (offset, size), to `targets` and add them to `sums`."""
        arena = self._bytes
        sums.copy([arena[offset : offset + size] for offset, size in ranges], targets)

    def contains_places(self, places: Locations) -> bool:
        """Return whether the locations and their lease slots are within bounds."""
        end = max(places.offsets) + places.frames * places.frame_bytes
        return end <= self.arena.nbytes and max(places.slots) < len(self._board)

    def valid(self, leases: Iterable[tuple[int, int]]) -> bool:
        """Return whether all leases are still valid."""
        board = self._board
        for slot, generation in leases:  # noqa: SIM110  # faster than `all` with a generator
            if board[slot] != generation:
                return False
        return True


def _map(descriptor: int, size: int) -> memoryview:
    """Map a file read-only. It must be sealed, because shrinking would SIGBUS the reader."""
    found = os.fstat(descriptor).st_size
    if not 0 < size <= found:
        raise InternalError(
            f"shared memory size mismatch: expected {size} bytes, got {found}",
            field="welcome.arena_bytes",
        )
    if not memfd.get_seals(descriptor) & memfd.SEAL_SHRINK:
        raise InternalError("shared memory is not sealed against shrinking", field="welcome")
    return map_aligned(descriptor, size, writable=False)


class StagingArea:
    """Writable memory, private to one connection, from which the node copies stored blocks.

    Attributes:
        on_close: callbacks of those who keep `array`, and must then drop it. They do not block.
    """

    def __init__(self, descriptor: int, size: int) -> None:
        if os.fstat(descriptor).st_size < size:
            raise InternalError(
                f"staging area is smaller than the announced {size} bytes", field="stage"
            )
        self.array: npt.NDArray[np.uint8] = np.frombuffer(
            map_aligned(descriptor, size, writable=True), np.uint8
        )
        self.on_close: list[Callable[[], None]] = []
        self._has_huge_pages = False
        _STAGING_AREAS.add(self)

    def close(self) -> None:
        """Drop the mapping, which an error's traceback could otherwise keep alive."""
        self.array = np.empty(0, np.uint8)
        while self.on_close:
            self.on_close.pop()()

    def use_huge_pages(self) -> None:
        """Allocate all of it in huge pages, if there are any. Both sides then copy faster."""
        if not self._has_huge_pages:
            self._has_huge_pages = True
            collapse(self.array.data)


def _release_inherited() -> None:
    """A forked child has no working client, so it would never notice that a node has died."""
    for shared in _ARENAS:
        shared._before_detach.clear()  # noqa: SLF001  # they act on the parent's GPU
        shared.detach_unless_viewed()
    for stage in _STAGING_AREAS:
        stage.on_close.clear()
        stage.close()


os.register_at_fork(after_in_child=_release_inherited)
