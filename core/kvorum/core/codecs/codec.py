"""Dispatches frame encoding and decoding by codec number."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvorum.core.codecs import delta, lossless, quantized
from kvorum.core.codecs.frame import LOSSY, Codec, FrameShape, malformed
from kvorum.core.codecs.zstd import Compressor, compressing
from kvorum.core.errors import InvalidArgumentError, shown


def encode_frame(  # noqa: PLR0913  # keyword arguments of single codecs
    codec: Codec,
    raw: memoryview,
    shape: FrameShape,
    *,
    dense: bool = False,
    precise_heads: Sequence[int] = (),
    base: memoryview | None = None,
    compressor: Compressor | None = None,
) -> bytes:
    """Encode one raw frame.

    Args:
        codec: the codec to use.
        raw: the frame, contiguous, `shape.raw_bytes` bytes.
        shape: its shape.
        dense: for `Codec.LOSSLESS`, prefer a smaller result over faster decoding.
        precise_heads: for `Codec.MIXED`, the heads that keep 16 bits.
        base: for `Codec.DELTA`, the raw base frame, of the same shape.
        compressor: replaces the built-in zstd compressor.

    Raises:
        InvalidArgumentError: `raw` or `base` has the wrong size, the codec does not support the
            element type, or a precise head is out of range.
    """
    if compressor is not None:
        with compressing(compressor):
            return encode_frame(
                codec, raw, shape, dense=dense, precise_heads=precise_heads, base=base
            )
    raw = _octets(raw, shape.raw_bytes, "raw")
    if codec is Codec.RAW:
        return bytes(raw)
    if codec is Codec.LOSSLESS:
        return lossless.encode(raw, shape, dense=dense)
    if codec in LOSSY:
        return quantized.encode(codec, raw, shape, precise_heads)
    return delta.encode(raw, _base(base, shape.raw_bytes), shape)


def decode_frame(
    codec: Codec,
    data: memoryview,
    into: memoryview,
    shape: FrameShape,
    *,
    base: memoryview | None = None,
) -> None:
    """Decode one frame; see `decode_frames`."""
    decode_frames(codec, [data], into, shape, base=base)


def decode_frames(
    codec: Codec,
    frames: Sequence[memoryview],
    into: memoryview,
    shape: FrameShape,
    *,
    base: memoryview | None = None,
) -> None:
    """Decode frames of one shape. After an error, the content of `into` is unspecified.

    Args:
        codec: the codec that encoded them.
        frames: the encoded frames.
        into: writable contiguous memory for the consecutive raw frames.
        shape: shape of a raw frame.
        base: for `Codec.DELTA`, the raw base frames, laid out like `into`.

    Raises:
        ChecksumError: a frame is corrupt. Whatever it declares, decoding allocates at most a few
            times `shape.raw_bytes`.
        InvalidArgumentError: `into` or `base` has the wrong size, or the codec does not support the
            element type.
    """
    into = _octets(into, len(frames) * shape.raw_bytes, "into")
    frames = [frame.cast("B") if frame.nbytes else memoryview(b"") for frame in frames]
    if codec is Codec.LOSSLESS:
        lossless.decode(frames, into, shape)
    elif codec is Codec.RAW:
        for frame, target in zip(frames, _cut(into, len(frames)), strict=True):
            if frame.nbytes != target.nbytes:
                raise malformed(f"a raw frame has {frame.nbytes} bytes", f"{target.nbytes} bytes")
            target[:] = frame
    elif codec in LOSSY:
        for frame, target in zip(frames, _cut(into, len(frames)), strict=True):
            quantized.decode(codec, frame, target, shape)
    else:
        bases = _cut(_base(base, into.nbytes), len(frames))
        for frame, target, against in zip(frames, _cut(into, len(frames)), bases, strict=True):
            delta.decode(frame, against, target, shape)


def codec_of(number: int) -> Codec:
    """Return the codec for an untrusted number.

    Raises:
        ChecksumError: the number is unknown.
    """
    try:
        return Codec(number)
    except ValueError:
        limit = f"0 to {max(Codec).value}"
        raise malformed(f"unknown codec {shown(number)}", limit) from None


def _cut(view: memoryview, count: int) -> Iterator[memoryview]:
    size = view.nbytes // max(count, 1)
    return (view[index * size : (index + 1) * size] for index in range(count))


def _base(base: memoryview | None, size: int) -> memoryview:
    if base is None:
        raise InvalidArgumentError(
            "the delta codec requires a base frame", field="base", limit=f"{size} bytes"
        )
    return _octets(base, size, "base")


def _octets(view: memoryview, size: int, field: str) -> memoryview:
    if view.nbytes != size or not view.c_contiguous:
        raise InvalidArgumentError(
            f"{field} has {view.nbytes} bytes", field=field, limit=f"{size} bytes, contiguous"
        )
    return view.cast("B") if view.nbytes else memoryview(bytearray())
