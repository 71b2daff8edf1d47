"""Located: where a lookup found blocks in the shared memory of a node on this machine.

What was looked up can be read without asking the node again. It changes an entry of its lease board
before it gives memory up, so whoever reads first and looks at the board afterwards knows whether
what was read was what the lookup meant; checksums are compared besides.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvorum.client.bulk.alike import paired
from kvorum.client.bulk.checking import Checker
from kvorum.client.bulk.shared import SharedMemory
from kvorum.client.destinations import Destination
from kvorum.client.tensors import Array
from kvorum.core.errors import ChecksumError
from kvorum.v1.bulk import Places, ViewLease, parse_places
from kvorum.v1.bulk.frame_sizes import repeated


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
