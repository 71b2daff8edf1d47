"""Shared-memory locations of the blocks in a LOOKUP response.

They save the fetch a round trip: the reader copies the bytes, verifies the checksums, and then
checks that the lease board still holds every generation.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.wire.frames.frame_sizes import CRC_BYTES
from kvorum.wire.frames.header import Octets

PLACES_BYTES_MAX: Final = 8 << 10
"""Larger location lists are omitted, and the fetch sends a request instead."""

PARTS_HEAD: Final = struct.Struct("<II")
"""Starts the locations of EACH_PART: the parts per block, and the milliseconds that they last."""
PART_PLACE: Final = struct.Struct("<IIQII")
"""Follows for each part of each block: slot, generation, offset, size and CRC-32C.

The size is 0 if the part is not in the arena as one raw frame.
"""

_HEAD: Final = struct.Struct("<BxHI")
_PLACE: Final = struct.Struct("<IIQ")


class Locations(NamedTuple):
    """Locations of single-part blocks with one layout.

    Attributes:
        codec: a `kvorum.core.codecs.Codec`.
        frames: layer frames per block.
        frame_bytes: size of each frame.
        slots: each block's lease board slot, which changes before its memory does.
        generations: the slots' values while the blocks are intact.
        offsets: each block's offset in the arena.
        checksums: CRC-32Cs of all frames, 4 little-endian bytes each.
    """

    codec: int
    frames: int
    frame_bytes: int
    slots: tuple[int, ...]
    generations: tuple[int, ...]
    offsets: tuple[int, ...]
    checksums: bytes


def pack_places(
    layout: tuple[int, int, int], places: Sequence[tuple[int, int, int]], checksums: Sequence[bytes]
) -> bytes:
    """Pack the locations that follow a LOOKUP response's states; the frame needs LOCATE.

    Args:
        layout: codec, frame count and frame size.
        places: slot, generation and offset of each block.
        checksums: the frame checksums of each block.
    """
    pack = _PLACE.pack
    return b"".join([_HEAD.pack(*layout), *[pack(*place) for place in places], *checksums])


def places_bytes(count: int, frames: int) -> int:
    """Return the packed size of `count` locations."""
    return _HEAD.size + count * (_PLACE.size + CRC_BYTES * frames)


def parse_places(data: Octets, count: int) -> Locations | None:
    """Parse the locations of `count` (at least 1) blocks; None if they are malformed."""
    if len(data) < _HEAD.size:
        return None
    codec, frames, frame_bytes = _HEAD.unpack_from(data)
    is_sized = len(data) == places_bytes(count, frames) and frames <= limits.PART_FRAMES_MAX
    if not is_sized or not 0 < frames * frame_bytes <= limits.PART_BYTES_MAX:
        return None
    end = _HEAD.size + count * _PLACE.size
    slots, generations, offsets = zip(*_PLACE.iter_unpack(data[_HEAD.size : end]), strict=True)
    return Locations(codec, frames, frame_bytes, slots, generations, offsets, bytes(data[end:]))


def parse_part_places(data: Octets, parts: int, part: int) -> Locations | None:
    """Return one part's locations from `PART_PLACE`s; None unless all exist and have one size."""
    row_bytes = parts * PART_PLACE.size
    starts = range(part * PART_PLACE.size, len(data), row_bytes)
    if part >= parts or not data or len(data) % row_bytes:
        return None
    places = [PART_PLACE.unpack_from(data, start) for start in starts]
    slots, generations, offsets, sizes, crcs = zip(*places, strict=True)
    if not 0 < min(sizes) == max(sizes) <= limits.PART_BYTES_MAX:
        return None
    checksums = struct.pack(f"<{len(crcs)}I", *crcs)
    return Locations(0, 1, sizes[0], slots, generations, offsets, checksums)
