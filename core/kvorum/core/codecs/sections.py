"""Splits the body of an encoded frame into validated sections.

A body starts with each section's size as a 32-bit number, followed by the sections. The sizes and
the last section are zero-padded to a multiple of eight bytes, which aligns the first (largest)
section and the next frame. A plane is stored raw if its section has the plane's size, and as one
zstd frame if it is shorter.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Sequence
from typing import Final

from kvorum.core.codecs import zstd
from kvorum.core.codecs.frame import malformed

Piece = bytes | memoryview

_ALIGNMENT: Final = 8
_PADDING: Final = (b"", *(bytes(count) for count in range(_ALIGNMENT - 1, 0, -1)))


@functools.cache
def _lengths(count: int) -> struct.Struct:
    return struct.Struct(f"<{count}I" + ("4x" if count % 2 else ""))


def joined_bytes(sections: Sequence[Piece]) -> int:
    """Return the size of the body that `join` would produce."""
    size = _lengths(len(sections)).size + sum(map(len, sections))
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def join(head: bytes, sections: Sequence[Piece]) -> bytes:
    """Return an encoded frame."""
    lengths = _lengths(len(sections)).pack(*map(len, sections))
    padding = _PADDING[sum(map(len, sections)) % _ALIGNMENT]
    return b"".join((head, lengths, *sections, padding))


def split_sections(body: memoryview, count: int) -> list[memoryview]:
    """Return the sections of a body.

    Raises:
        ChecksumError: their sizes do not match the body.
    """
    lengths = _lengths(count)
    start, size = lengths.size, len(body)
    if size < start or size % _ALIGNMENT:
        raise malformed(f"a body has {size} bytes", f"{start} or more, a multiple of {_ALIGNMENT}")
    sections = []
    for length in lengths.unpack_from(body):
        end = start + length
        sections.append(body[start:end])
        start = end
    if not size - _ALIGNMENT < start <= size:
        raise malformed(f"the sections end at {start} of {size} bytes")
    return sections


def pack_plane(plane: memoryview) -> Piece:
    """Return a plane, compressed if that makes it smaller."""
    packed = zstd.compress(plane)
    return packed if len(packed) < plane.nbytes else plane


def open_plane(section: memoryview, size: int) -> Piece:
    """Return the `size` bytes of a plane.

    Raises:
        ChecksumError: the section is malformed.
    """
    if len(section) == size:
        return section
    if len(section) > size:
        raise malformed(f"a plane's section has {len(section)} bytes", f"{size} bytes")
    return zstd.decompress(section, size)
