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
from typing import Final, NamedTuple, Self
from weakref import WeakSet

import numpy as np

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.tensors import Array
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError, InternalError
from kvorum.system import memfd
from kvorum.system.huge_pages import collapse, detach, map_aligned
from kvorum.v1.bulk import (
    ARENA_HEAD_BYTES,
    AuthResult,
    Locations,
    ViewLease,
    parse_places,
)
from kvorum.v1.bulk.frame_sizes import repeated
from kvorum.v1.bulk.shm_locations import PART_PLACE, parse_part_places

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
        self.arena: Array = np.frombuffer(mapped, dtype=np.uint8, offset=ARENA_HEAD_BYTES)
        self.capacity = welcome.arena_bytes
        self.board_slots = welcome.board_slots
        self._bytes = self.arena.data
        slots = _map(board, welcome.board_slots * _SLOT_BYTES)
        self._board = slots.cast("I")
        self._mapped = mapped
        _ARENAS.add(self)

    def detach(self) -> None:
        """Release the memory: all leases end, and views read zeros. Other threads may be reading.

        The last process to do so frees the arena, which is too slow for a request path.
        """
        # The board comes first, so that a reader who got zeros finds its lease invalid.
        detach(self._board)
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
        self.array: Array = np.frombuffer(map_aligned(descriptor, size, writable=True), np.uint8)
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


class ShmLocations:
    """Shared-memory locations of a hit's blocks, which let a read skip the request to the node.

    Parsed on the first read, because most lookups are not followed by one. Unpickles as None, since
    the mapping is local to this process.
    """

    __slots__ = ("_count", "_packed", "_places", "shared")

    def __init__(self, shared: SharedMemory, packed: bytes, count: int) -> None:
        self.shared = shared
        self._packed = packed
        self._count = count
        self._places: Locations | None = None

    @classmethod
    def of(cls, shared: SharedMemory, places: Locations) -> Self:
        """Return locations that are parsed, and within the bounds of `shared`."""
        located = cls(shared, b"", len(places.offsets))
        located._places = places
        return located

    def __len__(self) -> int:
        return self._count

    def __reduce__(self) -> tuple[object, ...]:
        return type(None), ()

    @property
    def leases(self) -> list[ViewLease]:
        """The leases that protect the blocks."""
        places = self._places
        return [] if places is None else list(map(ViewLease, places.slots, places.generations))

    def copy(self, destination: Destination, sizes: tuple[int, ...] | None) -> int:
        """Copy and verify all blocks; return the bytes copied, or 0 to fall back to a request.

        `sizes` are the expected frame sizes of a block; None accepts any.
        """
        places = self._raw_places(sizes)
        if places is None:
            return 0
        _, frames, frame_bytes, _, _, offsets, checksums = places
        size, count = frames * frame_bytes, len(offsets)
        try:
            runs = destination.place(0, count, size)
        except ChecksumError:
            return 0
        sums = FrameSums((frame_bytes,) * (frames * count))
        self.shared.read([(offset, size) for offset in offsets], runs, sums)
        return size * count if sums.packed == checksums and self._leases_valid(places) else 0

    def view_blocks(self, sizes: tuple[int, ...] | None, *, verify: bool) -> list[Array] | None:
        """Return each block without copying; None to fall back to a request."""
        places = self._raw_places(sizes)
        if places is None:
            return None
        _, frames, frame_bytes, _, _, offsets, checksums = places
        size, arena = frames * frame_bytes, self.shared.arena
        arrays = [arena[offset : offset + size] for offset in offsets]
        if verify:
            sums = FrameSums((frame_bytes,) * (frames * len(offsets)))
            sums.update(*[array.data for array in arrays])
            if sums.packed != checksums or not self._leases_valid(places):
                return None
        return arrays

    def _raw_places(self, sizes: Sequence[int] | None) -> Locations | None:
        """Return the locations if the blocks are raw, of these frame sizes and still leased."""
        places, self.shared.lookups_since_read = self._places, 0
        if places is None:
            places = parse_places(self._packed, self._count)
            if places is None or not self.shared.contains_places(places):
                return None
            self._places = places
        is_wanted = sizes is None or sizes == repeated(places.frame_bytes, places.frames)
        return places if is_wanted and not places.codec and self._leases_valid(places) else None

    def _leases_valid(self, places: Locations) -> bool:
        return self.shared.valid(zip(places.slots, places.generations, strict=True))


class PartLocations(NamedTuple):
    """Where each part of a hit's leading blocks is, for other processes on this machine to copy.

    Attributes:
        until_s: the monotonic time until which the node would serve the blocks.
        packed: a `PART_PLACE` for each of the `parts` of each block.
    """

    node: str
    incarnation: int
    until_s: float
    parts: int
    packed: bytes

    @property
    def blocks(self) -> int:
        """The number of blocks."""
        return len(self.packed) // (self.parts * PART_PLACE.size)

    def of_blocks(self, first: int, end: int) -> Self:
        """Return those of some consecutive blocks."""
        size = self.parts * PART_PLACE.size
        return self._replace(packed=self.packed[first * size : end * size])

    @classmethod
    def join(cls, runs: Sequence[Self]) -> Self | None:
        """Return those of the blocks of all `runs`; None unless they are of one incarnation."""
        if len({(run.node, run.incarnation, run.parts) for run in runs}) != 1:
            return None
        until_s = min(run.until_s for run in runs)
        return runs[0]._replace(until_s=until_s, packed=b"".join(run.packed for run in runs))

    def of_part(self, shared: SharedMemory | None, part: int) -> ShmLocations | None:
        """Return one part's locations in this process's mapping of the node, if they apply."""
        if shared is None or shared.incarnation != self.incarnation:
            return None
        if time.monotonic() >= self.until_s:
            return None
        places = parse_part_places(self.packed, self.parts, part)
        if places is None or not shared.contains_places(places):
            return None
        return ShmLocations.of(shared, places)


def _release_inherited() -> None:
    """A forked child has no working client, so it would never notice that a node has died."""
    for shared in _ARENAS:
        shared.detach_unless_viewed()
    for stage in _STAGING_AREAS:
        stage.on_close.clear()  # they act on the parent's GPU
        stage.close()


os.register_at_fork(after_in_child=_release_inherited)
