"""The locations of blocks in a node's shared memory, and reading them into a destination."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple, Self

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.tensors import Array
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError
from kvorum.core.structures.columns import split
from kvorum.wire.connections.shared_memory import SharedMemory
from kvorum.wire.frames.frame_sizes import CRC_BYTES, repeated
from kvorum.wire.frames.session import ViewLease
from kvorum.wire.frames.shm_locations import PART_PLACE, Locations, parse_part_places, parse_places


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

    def copy(
        self,
        destination: Destination,
        sizes: tuple[int, ...] | None,
        by_position: dict[int, bytes] | None = None,
    ) -> int:
        """Copy and verify all blocks; return the bytes copied, or 0 to fall back to a request.

        `sizes` are the expected frame sizes of a block; None accepts any. `by_position` gets the
        checksums of each block.
        """
        places = self.raw_places(sizes)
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
        if sums.packed != checksums or not self._leases_valid(places):
            return 0
        if by_position is not None:
            by_position.update(enumerate(split(checksums, [CRC_BYTES * frames] * count)))
        return size * count

    def view_blocks(self, sizes: tuple[int, ...] | None, *, verify: bool) -> list[Array] | None:
        """Return each block without copying; None to fall back to a request."""
        places = self.raw_places(sizes)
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

    def raw_places(self, sizes: Sequence[int] | None) -> Locations | None:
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

    def count_in_memory(self) -> int:
        """Return the number of leading blocks of which the arena has all parts."""
        sizes = [size for _, _, _, size, _ in PART_PLACE.iter_unpack(self.packed)]
        return sizes.index(0) // self.parts if 0 in sizes else self.blocks

    def of_blocks(self, first: int, end: int) -> Self:
        """Return those of some consecutive blocks."""
        size = self.parts * PART_PLACE.size
        return self._replace(packed=self.packed[first * size : end * size])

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
