"""Places: where the blocks that a LOOKUP found lie in memory that both sides share.

A reader who has them copies the bytes out, compares checksums, and looks whether the lease board
still holds every generation: then the bytes are those that the lookup meant, without another call.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.v1.bulk.frame_sizes import CRC_BYTES
from kvorum.v1.bulk.header import Octets

PLACES_BYTES_MAX: Final = 8 << 10
"""Bytes that they may take in an answer; without them it is as good, and a read asks again."""

_HEAD: Final = struct.Struct("<BxHI")
_PLACE: Final = struct.Struct("<IIQ")
_ONE: Final = struct.Struct(_HEAD.format + _PLACE.format.removeprefix("<"))
_NEW: Final = tuple.__new__  # what `_make` calls, without its check of a length that is sure


class Places(NamedTuple):
    """Blocks of one part each, all of one layout.

    Attributes:
        codec: codec of all frames, a number of `kvorum.core.codecs.Codec`.
        frames: layer frames of each block.
        frame_bytes: bytes of each frame.
        slots: for each block the slot of the lease board that changes before its memory does.
        generations: what the slots hold while the bytes are there.
        offsets: where each block begins in the arena.
        checksums: CRC-32C of all frames, 4 little-endian bytes each.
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
    """Return what stands behind the states in LOOKUP's answer; the frame needs LOCATE.

    Args:
        layout: codec, frames, and bytes of each frame.
        places: slot, generation and offset of each block.
        checksums: those of each block's frames.
    """
    if len(places) == 1:
        return _ONE.pack(*layout, *places[0]) + checksums[0]
    pack = _PLACE.pack
    return b"".join([_HEAD.pack(*layout), *[pack(*place) for place in places], *checksums])


def places_bytes(count: int, frames: int) -> int:
    """Return the bytes that the places of so many blocks take."""
    return _HEAD.size + count * (_PLACE.size + CRC_BYTES * frames)


def parse_places(data: Octets, count: int) -> Places | None:
    """Return the places of `count` blocks, 1 or more; None if it is malformed."""
    if len(data) < _HEAD.size:
        return None
    codec, frames, frame_bytes = _HEAD.unpack_from(data)
    is_sized = len(data) == places_bytes(count, frames) and frames <= limits.PART_FRAMES_MAX
    if not is_sized or not 0 < frames * frame_bytes <= limits.PART_BYTES_MAX:
        return None
    end = _HEAD.size + count * _PLACE.size
    if count == 1:
        slot, generation, offset = _PLACE.unpack_from(data, _HEAD.size)
        columns = (slot,), (generation,), (offset,)
    else:
        columns = tuple(zip(*_PLACE.iter_unpack(data[_HEAD.size : end]), strict=True))
    return _NEW(Places, (codec, frames, frame_bytes, *columns, bytes(data[end:])))
