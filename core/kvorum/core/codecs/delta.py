"""The delta codec: stores a frame exactly, as its difference from a similar base frame.

Elements are subtracted as integers and the differences are split into byte planes, which are mostly
zero for similar frames. The frame records its base's CRC-32C, so decoding against another base
fails.

Sections: CRC-32C of the base, 4 bytes; one plane per element byte, lowest first.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from kvorum.core.checksum import crc32c
from kvorum.core.codecs.frame import (
    Codec,
    FrameShape,
    check_decoded,
    malformed,
    pack_header,
    read_header,
)
from kvorum.core.codecs.sections import (
    Piece,
    join,
    joined_bytes,
    open_plane,
    pack_plane,
    split_sections,
)

_FORM_RAW: Final = 0
_FORM_PLANES: Final = 1
_CRC_BYTES: Final = 4


def encode(raw: memoryview, base: memoryview, shape: FrameShape) -> bytes:
    """Return the encoded form of a raw frame against the raw frame `base`."""
    kind = f"<u{shape.item_bytes}"
    difference = np.frombuffer(raw, dtype=kind) - np.frombuffer(base, dtype=kind)
    planes = difference.view(np.uint8).reshape(-1, shape.item_bytes)
    sections: list[Piece] = [crc32c(base).to_bytes(_CRC_BYTES, "little")]
    columns = (np.ascontiguousarray(planes[:, index]) for index in range(shape.item_bytes))
    sections += [pack_plane(column.data) for column in columns]
    if joined_bytes(sections) >= raw.nbytes:
        return pack_header(Codec.DELTA, _FORM_RAW, shape, crc32c(raw)) + bytes(raw)
    return join(pack_header(Codec.DELTA, _FORM_PLANES, shape, crc32c(raw)), sections)


def decode(data: memoryview, base: memoryview, into: memoryview, shape: FrameShape) -> None:
    """Decode a frame into `into`.

    Raises:
        ChecksumError: `data` is corrupt or was encoded against another base.
    """
    head, body = read_header(Codec.DELTA, data, shape)
    if head.form == _FORM_RAW:
        if body.nbytes != into.nbytes:
            raise malformed(f"a raw body has {body.nbytes} bytes", f"{into.nbytes} bytes")
        into[:] = body
    elif head.form == _FORM_PLANES:
        sections = split_sections(body, 1 + shape.item_bytes)
        if bytes(sections[0]) != crc32c(base).to_bytes(_CRC_BYTES, "little"):
            raise malformed("delta base checksum mismatch")
        kind = f"<u{shape.item_bytes}"
        elements = np.frombuffer(into, dtype=kind)
        planes = elements.view(np.uint8).reshape(-1, shape.item_bytes)
        for index, section in enumerate(sections[1:]):
            plane = open_plane(section, shape.elements)
            planes[:, index] = np.frombuffer(plane, dtype=np.uint8)
        np.add(elements, np.frombuffer(base, dtype=kind), out=elements)
    else:
        raise malformed(f"unknown frame form {head.form}")
    check_decoded(head, into)
