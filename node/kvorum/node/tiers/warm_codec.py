"""The warm tier's blocking encoder and decoder, imported only when a namespace needs them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvorum.core.checksum import frame_checksums, frame_views
from kvorum.core.codecs import Codec, FrameShape, decode_frames, encode_frame
from kvorum.core.errors import InvalidArgumentError, KvorumError, TooLargeError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.layout import BlockLayout
from kvorum.node.engine.events import Extent, RecodedPart
from kvorum.node.engine.index.parts import packed
from kvorum.node.tiers.cold.io import check_part
from kvorum.offload import Offloader

CODEC = Codec.LOSSLESS.value


class EncodedBlock(NamedTuple):
    """An encoded block: the metadata and the frames of each part."""

    parts: tuple[RecodedPart, ...]
    frames: tuple[tuple[bytes, ...], ...]

    @property
    def size(self) -> int:
        """Bytes of all frames."""
        return sum(sum(part.frame_sizes) for part in self.parts)


def shape_of(fingerprint: Fingerprint) -> FrameShape | None:
    """Return the shape of a namespace's raw frames, or None if the codec cannot encode them."""
    try:
        return FrameShape.of(BlockLayout.of(fingerprint))
    except (InvalidArgumentError, TooLargeError):
        return None


def encode_blocks(
    shape: FrameShape,
    blocks: Sequence[tuple[Sequence[memoryview], Sequence[Extent]]],
    offloader: Offloader | None = None,
) -> list[EncodedBlock | KvorumError]:
    """Encode blocks, each given as one view and one extent per part.

    The raw bytes are verified first, so that corrupt data never gets valid new checksums.
    """
    made: list[EncodedBlock | KvorumError] = []
    for views, extents in blocks:
        try:
            made.append(_encode(shape, views, extents, offloader))
        except KvorumError as error:
            made.append(error)
    return made


def decode_part(
    fingerprint: Fingerprint,
    data: bytes,
    frame_sizes: Sequence[int],
    offloader: Offloader | None = None,
) -> tuple[memoryview, tuple[int, ...], tuple[int, ...]] | None:
    """Return the raw bytes, sizes and checksums of encoded frames; None if they do not decode."""
    if (shape := shape_of(fingerprint)) is None:
        return None
    sizes = (shape.raw_bytes,) * len(frame_sizes)
    raw = memoryview(bytearray(sum(sizes)))
    decode = decode_frames if offloader is None else offloader.decode_frames
    try:
        decode(Codec.LOSSLESS, frame_views(memoryview(data), frame_sizes), raw, shape)
    except InvalidArgumentError:
        return None
    return raw, sizes, frame_checksums(raw, sizes)


def _encode(
    shape: FrameShape,
    views: Sequence[memoryview],
    extents: Sequence[Extent],
    offloader: Offloader | None,
) -> EncodedBlock:
    parts, all_frames = [], []
    for view, extent in zip(views, extents, strict=True):
        check_part(view, extent.frame_sizes, extent.frame_crc32c, offloader)
        frames, at = [], 0
        for size in extent.frame_sizes:
            frame = view[at : at + size]
            if offloader is None:
                frames.append(encode_frame(Codec.LOSSLESS, frame, shape))
            else:
                frames.append(offloader.encode_verified(frame, shape))
            at += size
        sizes = tuple(map(len, frames))
        sums = frame_checksums(memoryview(b"".join(frames)), sizes)
        parts.append(RecodedPart(sizes, packed(sums)))
        all_frames.append(tuple(frames))
    return EncodedBlock(tuple(parts), tuple(all_frames))
