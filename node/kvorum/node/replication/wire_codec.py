"""Compresses and decompresses layer frames for replication.

Imported on first use, because the codecs take memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, TypeAlias

import zstandard

from kvorum.core import limits
from kvorum.core.codecs import Codec, FrameShape, decode_frame, encode_frame
from kvorum.core.codecs.zstd import decompress
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.fingerprint import Fingerprint
from kvorum.node.replication.compression import SHARE_MIN, CodedPart
from kvorum.node.tiers.warm_codec import shape_of
from kvorum.v1 import replication_pb2

Expand: TypeAlias = Callable[[memoryview, memoryview], None]
"""Decompresses the first argument into the second."""

_WINDOW_LOG: Final = 26  # covers the largest frame


def compress_part(
    view: memoryview, frame_sizes: Sequence[int], fingerprint: Fingerprint
) -> CodedPart | None:
    """Compress a raw part, or return None if that saves too little."""
    shape = _shape_of(fingerprint)
    if shape is not None and any(size != shape.raw_bytes for size in frame_sizes):
        shape = None
    compress = _opaque() if shape is None else _tensors(shape)
    pieces: list[memoryview | bytes] = []
    at = 0
    for size in frame_sizes:
        frame = view[at : at + size]
        coded = compress(frame) if size <= limits.WIRE_FRAME_BYTES_MAX else frame
        pieces.append(coded if len(coded) < size else frame)
        at += size
    sizes = tuple(map(len, pieces))
    if sum(sizes) > (1 - SHARE_MIN) * view.nbytes:
        return None
    codec = (
        replication_pb2.WIRE_CODEC_ZSTD if shape is None else replication_pb2.WIRE_CODEC_LOSSLESS
    )
    return CodedPart(codec, sizes, b"".join(pieces))


def expander(codec: int, fingerprint: Fingerprint) -> Expand:
    """Return the decompression function for `codec`.

    Whatever the input, the function allocates at most a few times the frame size. It raises
    `ChecksumError` for an invalid frame.
    """
    if codec == replication_pb2.WIRE_CODEC_ZSTD:
        return _expand_opaque
    shape = _shape_of(fingerprint)
    if codec != replication_pb2.WIRE_CODEC_LOSSLESS or shape is None:
        raise InvalidArgumentError(
            f"unsupported wire codec {codec}",
            field="entries.parts.wire_codec",
            limit="a codec that this node advertised and that supports the fingerprint",
        )

    def expand(data: memoryview, target: memoryview) -> None:
        decode_frame(Codec.LOSSLESS, data, target, shape)

    return expand


@lru_cache(maxsize=64)
def _shape_of(fingerprint: Fingerprint) -> FrameShape | None:
    return shape_of(fingerprint)


def _tensors(shape: FrameShape) -> Callable[[memoryview], bytes]:
    return lambda frame: encode_frame(Codec.LOSSLESS, frame, shape)


def _opaque() -> Callable[[memoryview], bytes]:
    parameters = zstandard.ZstdCompressionParameters.from_level(
        1, window_log=_WINDOW_LOG, write_content_size=True, write_checksum=False
    )
    return zstandard.ZstdCompressor(compression_params=parameters).compress


def _expand_opaque(data: memoryview, target: memoryview) -> None:
    target[:] = decompress(data, target.nbytes)
