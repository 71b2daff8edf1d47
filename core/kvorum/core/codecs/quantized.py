"""The lossy codecs: one byte per element, scaled per key channel and per value token.

Some key channels are large and of one sign for every token, so keys use a midpoint and a scale per
channel, in groups of 64 tokens. Values use a scale per token (as in KIVI, Liu et al. 2024). `int8`
divides by the scale and rounds, `fp8` stores e4m3 numbers, and `mixed` is `int8` with the
calibrated heads kept in 16 bits.

Sections: bit mask of the 16-bit heads; key midpoints and key scales, each [heads, groups, dim], and
value scales, [heads, tokens], all bfloat16; key plane; value plane; words of the 16-bit heads.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from kvorum.core.checksum import crc32c
from kvorum.core.codecs import floats
from kvorum.core.codecs.floats import Floats, Octets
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
from kvorum.core.errors import InvalidArgumentError

_FORM_RAW: Final = 0
_FORM_BYTES: Final = 1
_SECTIONS: Final = 7
_GROUP_TOKENS: Final = 64
_FLOAT16_MAX: Final = 65_504.0
_TOKEN_AXIS, _DIM_AXIS = 2, 2


class _Scheme(NamedTuple):
    """Maps numbers in [-limit, limit] to bytes and back."""

    limit: np.float32
    to_bytes: Callable[[Floats], Octets]
    to_numbers: Callable[[Octets], Floats]


def _round(numbers: Floats) -> Octets:
    return np.rint(numbers).astype(np.int8).view(np.uint8)


_INT8: Final = _Scheme(np.float32(127), _round, lambda b: b.view(np.int8).astype(np.float32))
_E4M3: Final = _Scheme(
    floats.E4M3_MAX, floats.to_e4m3, lambda codes: floats.e4m3_values().take(codes)
)
_SCHEMES: Final = {Codec.INT8: _INT8, Codec.MIXED: _INT8, Codec.FP8: _E4M3}


def encode(
    codec: Codec, raw: memoryview, shape: FrameShape, precise_heads: Sequence[int] = ()
) -> bytes:
    """Encode a raw frame.

    Falls back to the raw form if that is smaller, or if the frame has infinities, NaN, or precise
    float32 values outside the float16 range.

    Raises:
        InvalidArgumentError: the element type is unsupported, or a head is out of range.
    """
    _check_type(shape)
    precise = _head_mask(precise_heads, shape.heads)
    elements = floats.view(raw, shape.kv_dtype, shape.axes)
    numbers = floats.widen(elements)
    words = _to_words(elements[:, precise])
    if not np.isfinite(numbers).all() or words is None:
        return pack_header(codec, _FORM_RAW, shape, crc32c(raw)) + bytes(raw)
    scheme = _SCHEMES[codec]
    coded = numbers[:, ~precise]
    grouped = _grouped(coded[0])
    midpoints = floats.to_bfloat16(_middle(grouped))
    centred = grouped - floats.from_bfloat16(midpoints)
    key_scales, keys = _quantize(centred, _TOKEN_AXIS, scheme)
    value_scales, values = _quantize(coded[1], _DIM_AXIS, scheme)
    sections: list[Piece] = [
        np.packbits(precise, bitorder="little").tobytes(),
        midpoints.astype("<u2").tobytes(),
        key_scales.astype("<u2").tobytes(),
        value_scales.astype("<u2").tobytes(),
        pack_plane(np.ascontiguousarray(keys).reshape(-1).data),
        pack_plane(np.ascontiguousarray(values).reshape(-1).data),
        words.tobytes(),
    ]
    if joined_bytes(sections) >= raw.nbytes:  # few tokens, many scales
        return pack_header(codec, _FORM_RAW, shape, crc32c(raw)) + bytes(raw)
    decoded = bytearray(shape.raw_bytes)
    _fill(scheme, [memoryview(section) for section in sections], memoryview(decoded), shape)
    return join(pack_header(codec, _FORM_BYTES, shape, crc32c(decoded)), sections)


def decode(codec: Codec, data: memoryview, into: memoryview, shape: FrameShape) -> None:
    """Decode a frame into `into`.

    Raises:
        ChecksumError: `data` is corrupt.
        InvalidArgumentError: the element type is unsupported.
    """
    _check_type(shape)
    head, body = read_header(codec, data, shape)
    if head.form == _FORM_RAW:
        if body.nbytes != into.nbytes:
            raise malformed(f"a raw body has {body.nbytes} bytes", f"{into.nbytes} bytes")
        into[:] = body
    elif head.form == _FORM_BYTES:
        _fill(_SCHEMES[codec], split_sections(body, _SECTIONS), into, shape)
    else:
        raise malformed(f"unknown frame form {head.form}")
    check_decoded(head, into)


def _grouped(numbers: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return [heads, tokens, dim] as [heads, groups, tokens of a group, dim]."""
    heads, tokens, dim = numbers.shape
    groups = tokens // _GROUP_TOKENS if tokens and tokens % _GROUP_TOKENS == 0 else 1
    return numbers.reshape(heads, groups, tokens // groups, dim)


def _middle(grouped: Floats) -> Floats:
    """Return the middle of the range of every channel, [heads, groups, 1, dim]."""
    if not grouped.size:
        return np.zeros((*grouped.shape[:2], 1, grouped.shape[3]), dtype=np.float32)
    highest, lowest = grouped.max(axis=2, keepdims=True), grouped.min(axis=2, keepdims=True)
    middle: Floats = highest / 2 + lowest / 2
    return middle


def _quantize(numbers: Floats, axis: int, scheme: _Scheme) -> tuple[npt.NDArray[np.uint16], Octets]:
    """Return scales and bytes of numbers, with one scale along `axis`."""
    peaks = np.abs(numbers).max(axis=axis, initial=np.float32(0))
    scales = floats.ceil_bfloat16(peaks / scheme.limit)
    divisors = np.expand_dims(floats.from_bfloat16(scales), axis)
    # All numbers under a scale of zero are zero themselves.
    quotients = np.divide(numbers, divisors, out=np.zeros_like(numbers), where=divisors > 0)
    return scales, scheme.to_bytes(quotients)


def _fill(scheme: _Scheme, sections: list[memoryview], into: memoryview, shape: FrameShape) -> None:
    mask, midpoints, key_scales, value_scales, keys, values, words = sections
    if len(mask) != -(-shape.heads // 8):
        raise malformed(f"invalid size of the head mask: {len(mask)} bytes")
    bits = np.unpackbits(np.frombuffer(mask, dtype=np.uint8), bitorder="little")
    precise = bits[: shape.heads].astype(bool)
    if bits[shape.heads :].any():
        raise malformed(f"the head mask names a head beyond {shape.heads - 1}")
    heads = shape.heads - int(precise.sum())
    each = shape.tokens * shape.dim
    grouped = _grouped(np.empty((heads, shape.tokens, shape.dim), dtype=np.uint8)).shape
    channels = 2 * grouped[0] * grouped[1] * grouped[3]
    tokens, rest = 2 * heads * shape.tokens, 4 * (shape.heads - heads) * each
    wanted = (channels, channels, tokens, rest)
    got = (len(midpoints), len(key_scales), len(value_scales), len(words))
    if got != wanted:
        raise malformed(f"the sections have {got} bytes", f"{wanted} bytes")
    elements = floats.view(into, shape.kv_dtype, shape.axes)
    numbers = np.empty((2, heads, shape.tokens, shape.dim), dtype=np.float32)
    decoded = np.empty(numbers.shape, dtype=elements.dtype)
    axes = (*grouped[:2], 1, grouped[3])
    with np.errstate(over="ignore", invalid="ignore"):  # corrupt scales may overflow
        centred = scheme.to_numbers(_plane(keys, heads * each)).reshape(grouped)
        centred *= _scales(key_scales, axes)
        centred += _scales(midpoints, axes)
        numbers[0] = centred.reshape(numbers.shape[1:])
        numbers[1] = scheme.to_numbers(_plane(values, heads * each)).reshape(numbers.shape[1:])
        numbers[1] *= _scales(value_scales, (heads, shape.tokens, 1))
        floats.narrow(numbers, decoded)
    elements[:, ~precise] = decoded
    stored = np.frombuffer(words, dtype="<u2").reshape(2, -1, shape.tokens, shape.dim)
    elements[:, precise] = _from_words(stored, elements.dtype)


def _plane(section: memoryview, size: int) -> Octets:
    return np.frombuffer(open_plane(section, size), dtype=np.uint8)


def _scales(section: memoryview, axes: tuple[int, ...]) -> Floats:
    scales = floats.from_bfloat16(np.frombuffer(section, dtype="<u2").astype(np.uint16))
    if not np.isfinite(scales).all():
        raise malformed("a scale is not finite")
    return scales.reshape(axes)


def _to_words(elements: npt.NDArray[Any]) -> npt.NDArray[np.uint16] | None:
    """Return elements as 16-bit words; None if float16 cannot hold float32 ones."""
    if elements.dtype.itemsize == 2:
        return elements.view(np.uint16)
    if elements.size and not np.abs(elements).max() <= _FLOAT16_MAX:
        return None
    return elements.astype(np.float16).view(np.uint16)


def _from_words(words: npt.NDArray[np.uint16], dtype: np.dtype[Any]) -> npt.NDArray[Any]:
    if dtype.itemsize == 2:
        return words.view(dtype)
    return words.view(np.float16).astype(dtype)


def _head_mask(heads: Sequence[int], count: int) -> npt.NDArray[np.bool_]:
    mask = np.zeros(count, dtype=bool)
    for head in heads:
        if not 0 <= head < count:
            raise InvalidArgumentError(
                f"precise head {head} is out of range",
                field="precise_heads",
                limit=f"0 to {count - 1}",
            )
        mask[head] = True
    return mask


def _check_type(shape: FrameShape) -> None:
    if shape.kv_dtype not in floats.FLOAT_TYPES:
        raise InvalidArgumentError(
            f"cannot quantize elements of type {shape.kv_dtype}",
            field="shape.kv_dtype",
            limit=" or ".join(floats.FLOAT_TYPES),
        )
