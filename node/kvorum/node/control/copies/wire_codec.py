"""Compresses and decompresses layer frames for replication.

Imported on first use, because the codecs take memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache, partial
from typing import Final, TypeAlias

import zstandard

from kvorum.core import limits
from kvorum.core.codecs import Codec, FrameShape, decode_frame, encode_frame
from kvorum.core.codecs.zstd import decompress
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.fingerprint import Fingerprint
from kvorum.node.control.cluster.compression import SHARE_MIN, WIRE_CODECS, CodedPart
from kvorum.node.tiers.warm_codec import shape_of
from kvorum.offload import Offloader
from kvorum.v1 import replication_pb2

Expand: TypeAlias = Callable[[memoryview, memoryview, int], Awaitable[None]]
"""Decompresses the first argument into the second; the third is the CRC-32C of the result."""

_WINDOW_LOG: Final = 26  # covers the largest frame


def compress_part(
    view: memoryview,
    frame_sizes: Sequence[int],
    fingerprint: Fingerprint,
    offloader: Offloader | None = None,
) -> CodedPart | None:
    """Compress a raw part, or return None if that saves too little."""
    shape = _shape_of(fingerprint)
    if shape is not None and any(size != shape.raw_bytes for size in frame_sizes):
        shape = None
    compress = _opaque(offloader) if shape is None else _tensors(shape, offloader)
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


def expander(codec: int, fingerprint: Fingerprint, offloader: Offloader | None = None) -> Expand:
    """Return the decompression function for `codec`.

    Whatever the input, the function allocates at most a few times the frame size. It raises
    `ChecksumError` for an invalid frame, and writes to its target only on the event loop.
    """
    shape = None if codec == replication_pb2.WIRE_CODEC_ZSTD else _shape_of(fingerprint)
    if codec not in WIRE_CODECS or (codec == replication_pb2.WIRE_CODEC_LOSSLESS and shape is None):
        raise InvalidArgumentError(
            f"unsupported wire codec {codec}",
            field="entries.parts.wire_codec",
            limit="a codec that this node advertised and that supports the fingerprint",
        )
    if offloader is None:
        return partial(_expand, shape)
    return partial(_expand_offloaded, offloader, shape)


@lru_cache(maxsize=64)
def _shape_of(fingerprint: Fingerprint) -> FrameShape | None:
    return shape_of(fingerprint)


def _tensors(shape: FrameShape, offloader: Offloader | None) -> Callable[[memoryview], bytes]:
    return lambda frame: encode_frame(Codec.LOSSLESS, frame, shape, compressor=offloader)


def _opaque(offloader: Offloader | None) -> Callable[[memoryview], bytes]:
    parameters = zstandard.ZstdCompressionParameters.from_level(
        1, window_log=_WINDOW_LOG, write_content_size=True, write_checksum=False
    )
    compress = zstandard.ZstdCompressor(compression_params=parameters).compress
    return compress if offloader is None else lambda frame: offloader(frame) or compress(frame)


async def _expand(shape: FrameShape | None, data: memoryview, target: memoryview, _: int) -> None:
    if shape is None:
        target[:] = decompress(data, target.nbytes)
    else:
        decode_frame(Codec.LOSSLESS, data, target, shape)


async def _expand_offloaded(
    offloader: Offloader,
    shape: FrameShape | None,
    data: memoryview,
    target: memoryview,
    crc32c: int,
) -> None:
    # The thread may outlive the stream and its grant, so it gets buffers of its own.
    coded, raw = memoryview(bytes(data)), memoryview(bytearray(target.nbytes))
    if shape is None:
        await asyncio.to_thread(offloader.decompress, coded, raw, crc32c)
    else:
        await asyncio.to_thread(offloader.decode_frames, Codec.LOSSLESS, [coded], raw, shape)
    target[:] = raw
