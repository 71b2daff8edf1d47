"""Compresses and decompresses a part for the warm tier. Imported only when a node needs it.

A part of any layout is cut into frames of up to 1 MiB for the lossless codec. The result describes
itself, because the cold tier stores it too; see docs/reference/formats.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.core.checksum import FrameSums, frame_checksums, frame_views, packed_checksums
from kvorum.core.codecs import Codec, FrameShape, decode_frames, encode_frame
from kvorum.core.errors import ChecksumError, InvalidArgumentError, TooLargeError
from kvorum.core.fingerprint import DTYPE_BYTES, Fingerprint
from kvorum.core.layout import BlockLayout
from kvorum.node.engine.events.base import Extent
from kvorum.node.engine.events.tiers import RecodedPart
from kvorum.node.tiers.parts import copy, private_copy, verify_sums

if TYPE_CHECKING:
    from kvorum.offload import Offloader

CODEC: Final = Codec.LOSSLESS.value

_VERSION: Final = 1
_HEAD: Final = struct.Struct("<BBHI")
_TYPES: Final = ("bfloat16", "float16", "float32")
_FRAME_BYTES: Final = 1 << 20
"""Large enough that Python's time per frame is small, and still within a core's cache."""
_OPAQUE_ROWS: Final = 16, 128
"""Tokens and elements that stand for a head of an opaque part, whose channels are unknown."""
_SAMPLE_BYTES: Final = 32 << 10
"""Encoding less would not be much faster, and the codec's tables would hide the gain."""


class Elements(NamedTuple):
    """How a part is read for compression: as heads of `tokens` rows of `dim` elements."""

    kv_dtype: str
    tokens: int
    dim: int


class EncodedPart(NamedTuple):
    """A compressed part: its size and checksum, and its bytes in pieces."""

    part: RecodedPart
    pieces: list[bytes]

    @property
    def size(self) -> int:
        """Bytes of all pieces."""
        return self.part.frame_sizes[0]


def elements_of(fingerprint: Fingerprint, element_type: str = "") -> Elements | None:
    """Return how to compress a namespace's parts; None for 8-bit types, which gain too little.

    `element_type` is what a client has said about an opaque namespace. Without it, the elements
    are taken for bfloat16. That is as lossless for any bytes, and almost as good for float16.
    """
    if (shape := shape_of(fingerprint)) is not None:
        elements = Elements(shape.kv_dtype, shape.tokens, shape.dim)
    else:
        stated = "" if fingerprint.kv_dtype == "uint8" else fingerprint.kv_dtype
        elements = Elements(element_type or stated or "bfloat16", *_OPAQUE_ROWS)
    return elements if elements.kv_dtype in _TYPES else None


def encode(
    elements: Elements, raw: memoryview, extent: Extent, offloader: Offloader | None = None
) -> EncodedPart:
    """Compress a part. The codec reads copies, so that the bytes that it encodes are verified.

    Raises:
        ChecksumError: `raw` is corrupt. It must not get a new, valid checksum.
    """
    frames, at, sums = [], 0, FrameSums(extent.frame_sizes)
    for shape in _frame_shapes(elements, raw.nbytes):
        data = private_copy(raw[at : at + shape.raw_bytes])
        sums.update(data)
        if offloader is None:
            frames.append(encode_frame(Codec.LOSSLESS, data, shape))
        else:
            frames.append(offloader.encode_verified(data, shape))
        at += shape.raw_bytes
    rest = bytes(raw[at:])
    sums.update(memoryview(rest))
    verify_sums(sums, extent.frame_crc32c)
    head = _HEAD.pack(_VERSION, _TYPES.index(elements.kv_dtype), elements.tokens, elements.dim)
    sizes = struct.pack(_sizes_format(len(frames)), *map(len, frames))
    pieces = [head + sizes, *frames, rest]
    size = sum(map(len, pieces))
    checksum = packed_checksums([memoryview(piece) for piece in pieces], (size,))
    return EncodedPart(RecodedPart((size,), checksum), pieces)


def sample_sizes(elements: Elements, raw: memoryview) -> tuple[int, int]:
    """Compress a few pieces from all over a part of at least 16 KiB; return both their sizes."""
    pair_bytes = FrameShape(1, *_OPAQUE_ROWS, elements.kv_dtype).raw_bytes
    pairs = raw.nbytes // pair_bytes
    count = min(pairs, _SAMPLE_BYTES // pair_bytes)
    starts = [number * pairs // count * pair_bytes for number in range(count)]
    sample = b"".join(raw[start : start + pair_bytes] for start in starts)
    shape = FrameShape(count, *_OPAQUE_ROWS, elements.kv_dtype)
    return len(sample), len(encode_frame(Codec.LOSSLESS, memoryview(sample), shape))


def write(encoded: Sequence[EncodedPart], targets: Sequence[memoryview]) -> None:
    """Copy compressed parts to their memory."""
    for part, target in zip(encoded, targets, strict=True):
        views = frame_views(target, map(len, part.pieces))
        for piece, view in zip(part.pieces, views, strict=True):
            copy(view, memoryview(piece))


def decode(data: memoryview, raw: memoryview, offloader: Offloader | None = None) -> None:
    """Fill `raw` from a compressed part. The caller verifies it, or leaves that to its reader.

    Raises:
        ChecksumError: `data` is corrupt.
    """
    decode_some = decode_frames if offloader is None else offloader.decode_frames
    try:
        version, type_number, tokens, dim = _HEAD.unpack_from(data)
        if version != _VERSION or type_number >= len(_TYPES) or not tokens or not dim:
            raise _corrupt(f"unknown header {version, type_number, tokens, dim}")
        shapes = list(_frame_shapes(Elements(_TYPES[type_number], tokens, dim), raw.nbytes))
        sizes = struct.unpack_from(_sizes_format(len(shapes)), data, _HEAD.size)
    except struct.error as error:
        raise _corrupt("it is truncated") from error
    read = _HEAD.size + struct.calcsize(_sizes_format(len(shapes)))
    written = 0
    for shape, size in zip(shapes, sizes, strict=True):
        target = raw[written : written + shape.raw_bytes]
        # The codec validates a frame before it uses it, so the frame must not change in between.
        decode_some(Codec.LOSSLESS, [private_copy(data[read : read + size])], target, shape)
        read += size
        written += shape.raw_bytes
    if data.nbytes - read != raw.nbytes - written:
        raise _corrupt(f"expected {raw.nbytes - written} final bytes, got {data.nbytes - read}")
    raw[written:] = data[read:]


def decode_part(
    fingerprint: Fingerprint,
    data: memoryview,
    frame_sizes: Sequence[int],
    offloader: Offloader | None = None,
) -> tuple[memoryview, tuple[int, ...], tuple[int, ...]] | None:
    """Return the raw bytes, sizes and checksums of encoded frames; None if they do not decode.

    Blocks that 0.6.0 or earlier compressed and stored have their frames replaced, as by a client.
    """
    if (shape := shape_of(fingerprint)) is None:
        return None
    sizes = (shape.raw_bytes,) * len(frame_sizes)
    raw = memoryview(bytearray(sum(sizes)))
    decode_some = decode_frames if offloader is None else offloader.decode_frames
    try:
        decode_some(Codec.LOSSLESS, frame_views(data, frame_sizes), raw, shape)
    except InvalidArgumentError:
        return None
    return raw, sizes, frame_checksums(raw, sizes)


def shape_of(fingerprint: Fingerprint) -> FrameShape | None:
    """Return the shape of a namespace's raw frames, or None if they have none."""
    try:
        return FrameShape.of(BlockLayout.of(fingerprint))
    except (InvalidArgumentError, TooLargeError):
        return None


def _frame_shapes(elements: Elements, size_bytes: int) -> Iterator[FrameShape]:
    """Yield the frames of a part. What is left, less than a pair of heads, is not compressed."""
    kv_dtype, tokens, dim = elements
    pair_bytes = 2 * tokens * dim * DTYPE_BYTES[kv_dtype]
    pairs, pairs_max = size_bytes // pair_bytes, max(_FRAME_BYTES // pair_bytes, 1)
    for first in range(0, pairs, pairs_max):
        yield FrameShape(min(pairs - first, pairs_max), tokens, dim, kv_dtype)


def _sizes_format(frames: int) -> str:
    """The padding keeps the frames aligned to eight bytes."""
    return f"<{frames}I{4 * (frames % 2)}x"


def _corrupt(reason: str) -> ChecksumError:
    return ChecksumError(f"corrupt compressed part: {reason}", field="frame")
