"""The frame sizes and checksums that follow a body's records.

A record holds its part's frame count and, if all frames are equally long, their size. Other sizes
follow the records as one array, and then come the checksums of all parts.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.wire.frames.header import Octets, check_length

CRC_BYTES: Final = 4
_SIZE_BYTES: Final = 4


Shape: TypeAlias = tuple[int, tuple[int, ...], bytes]
"""One part's total size, frame sizes, and CRC-32Cs as 4 little-endian bytes each."""


def equal_size(frame_sizes: Sequence[int]) -> int:
    """Return the size of all frames if they are equally long, else 0."""
    first = frame_sizes[0]
    if len(frame_sizes) == 1:
        return first
    if first != frame_sizes[-1] or frame_sizes.count(first) != len(frame_sizes):
        return 0
    return first


def pack_sizes(frame_sizes: Sequence[int]) -> bytes:
    """Return the sizes of frames that are not equally long."""
    return struct.pack(f"<{len(frame_sizes)}I", *frame_sizes)


def parse_shapes(
    counts: Sequence[int], sizes: Sequence[int], body: Octets, start: int
) -> list[Shape]:
    """Return each record's frames, given its frame count and its frame size (0 if they differ).

    `start` is the offset in `body` at which the records end.

    Raises:
        InvalidArgumentError: the body has the wrong length, or a frame is empty.
        TooLargeError: a part has too many frames or bytes.
    """
    if max(counts) > limits.PART_FRAMES_MAX:
        raise _too_many(counts)
    differing = sum([count for count, size in zip(counts, sizes, strict=True) if not size])
    crc_at = start + _SIZE_BYTES * differing
    check_length(body, crc_at + CRC_BYTES * sum(counts))
    data = bytes(body)
    shapes: list[Shape] = []
    for count, size in zip(counts, sizes, strict=True):
        crc_end = crc_at + CRC_BYTES * count
        if size:
            frame_sizes, total = repeated(size, count), size * count
        elif count:
            frame_sizes = struct.unpack_from(f"<{count}I", data, start)
            start += _SIZE_BYTES * count
            total = sum(frame_sizes)
            if not min(frame_sizes):
                raise _empty(len(shapes))
        else:
            frame_sizes, total = (), 0
        if total > limits.PART_BYTES_MAX:
            raise _too_long(len(shapes), total)
        shapes.append((total, frame_sizes, data[crc_at:crc_end]))
        crc_at = crc_end
    return shapes


@lru_cache(maxsize=256)
def repeated(size: int, count: int) -> tuple[int, ...]:
    """Return `count` equal sizes; cached, so that blocks of one layout share a tuple."""
    return (size,) * count


def _too_many(counts: Sequence[int]) -> TooLargeError:
    return TooLargeError(
        f"a part has {max(counts)} frames",
        field=f"items[{counts.index(max(counts))}].frame_sizes",
        limit=f"{limits.PART_FRAMES_MAX} frames",
    )


def _too_long(index: int, size: int) -> TooLargeError:
    return TooLargeError(
        f"the part has {size} bytes",
        field=f"items[{index}].frame_sizes",
        limit=f"{limits.PART_BYTES_MAX} bytes",
    )


def _empty(index: int) -> InvalidArgumentError:
    return InvalidArgumentError(
        "a frame has no bytes", field=f"items[{index}].frame_sizes", limit="at least 1 byte"
    )
