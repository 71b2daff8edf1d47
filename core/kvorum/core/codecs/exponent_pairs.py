"""Lossless coding of bf16 words, and of the upper half of fp32, by pairs of exponents.

Sign and mantissa are noise and form one raw byte plane. After subtracting the channel offset, an
exponent fits in four bits, except for outliers, which are listed separately. The exponents of two
words of one channel, half the tokens apart, form one symbol. That halves the symbols to decode and
costs fewer bits per exponent, because both share the channel's spread.

Sections: low bytes; offset origins; channel offset codes and pairs; outliers.

The native module, if present, does the passes over all words (native/src/planes.c).
"""

from __future__ import annotations

import math
import struct
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from kvorum import native
from kvorum.core.codecs import outliers
from kvorum.core.codecs.channel_offsets import Octets, Words
from kvorum.core.codecs.frame import FrameShape, malformed
from kvorum.core.codecs.scratch import frames_per_group
from kvorum.core.codecs.sections import Piece, open_plane, pack_plane

Sections: TypeAlias = "list[memoryview]"

SECTIONS: Final = 4
TYPES: Final = ("bfloat16", "float32")

_ORIGINS: Final = struct.Struct("<BBB")
_CODED_TOKENS_MIN: Final = 32
_MEAN_TOKENS_MAX: Final = 256  # the sum of this many exponents fits in 16 bits
_BELOW: Final = 11
_UP: Final = 0.9
_ZERO_CODE: Final = 0xBC
_NEAR_MAX: Final = np.uint8(15)
_FAR_SHARE: Final = 256
_ROW_TOKENS: Final = 8
_SIGN_AND_MANTISSA: Final = np.int16(-0x7F81)


def fits(shape: FrameShape) -> bool:
    """Return whether this form supports the shape: 8-bit exponents and an even token count."""
    return shape.kv_dtype in TYPES and shape.elements > 0 and shape.tokens % 2 == 0


class Arrays:
    """Scratch arrays for a group of frames whose shape `fits`."""

    def __init__(self, shape: FrameShape) -> None:
        group, count, heads, dim = frames_per_group(shape), shape.elements, shape.heads, shape.dim
        self.count = count
        self.shape = 2 * heads, shape.tokens, dim
        self.channels = 2 * heads * dim
        self.symbols = np.zeros((group, self.channels + count // 2), dtype=np.uint8)
        self.codes = self.symbols[:, : self.channels].reshape(group, 2, heads, 1, dim)
        self.pairs = self.symbols[:, self.channels :].reshape(group, 2, heads, -1)
        self.origins = np.zeros((group, 2, 1, 1, 1), dtype=np.uint8)
        # Memoryviews, because creating a small NumPy array takes longer than copying a frame.
        self.symbol_views = [row.data for row in self.symbols]
        self.origin_views = [row.reshape(-1).data for row in self.origins]
        self.no_codes = bytes([_ZERO_CODE]) * self.channels
        self.exponents = np.zeros((group, count), dtype=np.uint8)
        halves = self.exponents.reshape(group, 2, heads, 2, -1)
        self.first, self.second = halves[:, :, :, 0], halves[:, :, :, 1]
        # Adding offsets to several tokens at once avoids many short NumPy loops.
        tokens = math.gcd(shape.tokens, _ROW_TOKENS)
        self.offsets = np.zeros((group, 2, heads, tokens, dim), dtype=np.uint8)
        self.row_offsets = self.offsets.reshape(group, 2, heads, 1, -1)
        self.rows = self.exponents.reshape(group, 2, heads, -1, tokens * dim)
        self.upper = np.zeros((group, count), dtype=np.uint16)
        self.lower = np.zeros((group, count), dtype=np.int16)
        self.lower_rows = list(self.lower)
        # Single-frame arrays.
        self.low = np.zeros(count, dtype=np.uint8)
        self.far = np.zeros(count, dtype=np.bool_)
        self.sums = np.zeros((2, heads, dim), dtype=np.uint16)


class _Offsets(NamedTuple):
    """The offsets subtracted from the exponents.

    Attributes:
        origins: offset of the lowest key channel and of the lowest value channel, modulo 256.
        codes: `_ZERO_CODE` minus each channel's offset above its origin, [2, heads, dim], which is
            distributed like the pairs. None if every offset equals its origin.
    """

    origins: tuple[int, int]
    codes: Octets | None


def encode(words: Words, arrays: Arrays) -> list[Piece] | None:
    """Return the sections of a frame [2, heads, tokens, dim], or None if it has too many outliers.

    The result refers to `arrays`.
    """
    _split(words, arrays)
    chosen = _choose(arrays.exponents[0].reshape(words.shape), arrays.sums)
    is_coded = chosen.codes is not None
    arrays.codes[0, :, :, 0] = _ZERO_CODE if chosen.codes is None else chosen.codes
    arrays.origins[0, :, 0, 0, 0] = chosen.origins
    _pair(arrays)
    where = np.flatnonzero(arrays.far)
    if where.size > arrays.count // _FAR_SHARE:
        return None
    symbols = arrays.symbols[0, 0 if is_coded else arrays.channels :]
    return [
        arrays.low.data,
        _ORIGINS.pack(*chosen.origins, is_coded),
        pack_plane(symbols.data),
        outliers.pack(words, where),
    ]


def decode(bodies: list[Sections], out: Words, arrays: Arrays) -> None:
    """Decode a group of frames into `out`, [frames, 2, heads, tokens, dim].

    Raises:
        ChecksumError: a section is malformed.
    """
    frames = len(bodies)
    for index, sections in enumerate(bodies):
        _open(sections, index, arrays)
    flat = out.reshape(frames, -1)
    _merge([sections[0] for sections in bodies], flat, arrays)
    outliers.put([sections[3] for sections in bodies], flat)


def _split(words: Words, arrays: Arrays) -> None:
    """Fill the low bytes (sign and mantissa), the exponents and each channel's sum of them."""
    low, exponents, spare = arrays.low, arrays.exponents[0], arrays.upper[0]
    if native.ENABLED:
        native.extension.split_exponents(arrays.shape, arrays.sums, words, low, exponents)
        return
    np.copyto(low.reshape(words.shape), words, casting="unsafe")
    np.bitwise_and(low, np.uint8(0x7F), out=low)
    np.right_shift(words, np.uint16(8), out=spare.reshape(words.shape))
    signs = exponents  # as scratch memory
    np.copyto(signs, spare, casting="unsafe")
    np.bitwise_and(signs, np.uint8(0x80), out=signs)
    np.bitwise_or(low, signs, out=low)
    np.right_shift(words, np.uint16(7), out=spare.reshape(words.shape))
    np.copyto(exponents, spare, casting="unsafe")
    np.add.reduce(exponents.reshape(words.shape), axis=2, dtype=np.uint16, out=arrays.sums)


def _pair(arrays: Arrays) -> None:
    """Subtract the offsets from the exponents, mark the outliers and fill the pairs."""
    exponents, pairs, offsets = arrays.exponents[0], arrays.pairs[0], _offsets(1, arrays)
    if native.ENABLED:
        native.extension.pair_exponents(arrays.shape, offsets, exponents, arrays.far, pairs)
        return
    arrays.offsets[:1] = offsets
    rows, first = arrays.rows[0], arrays.first[0]
    np.subtract(rows, arrays.row_offsets[0], out=rows)
    np.greater(exponents, _NEAR_MAX, out=arrays.far)
    np.bitwise_and(first, _NEAR_MAX, out=first)
    np.multiply(arrays.second[0], np.uint8(16), out=pairs)
    np.bitwise_or(pairs, first, out=pairs)


def _merge(lows: Sections, out: Words, arrays: Arrays) -> None:
    """Fill `out`, [frames, words], from each frame's low bytes and the group's pairs."""
    frames = len(lows)
    offsets = _offsets(frames, arrays)
    if native.ENABLED and out.flags.c_contiguous:  # the upper halves of fp32 are not
        for index, low in enumerate(lows):
            native.extension.merge_pairs(
                arrays.shape, offsets[index], low, arrays.pairs[index], out[index]
            )
        return
    for row, low in zip(arrays.lower_rows, lows, strict=False):
        np.copyto(row, np.frombuffer(low, dtype=np.int8))
    pairs, rows = arrays.pairs[:frames], arrays.rows[:frames]
    np.bitwise_and(pairs, _NEAR_MAX, out=arrays.first[:frames])
    # NumPy divides bytes faster than it shifts them.
    np.floor_divide(pairs, np.uint8(16), out=arrays.second[:frames])
    arrays.offsets[:frames] = offsets
    np.add(rows, arrays.row_offsets[:frames], out=rows)
    upper, lower = arrays.upper[:frames], arrays.lower[:frames]
    np.multiply(arrays.exponents[:frames], np.uint16(1 << 7), out=upper)
    # Sign extension puts the low byte's sign at the top of the word; mask its other copies.
    np.bitwise_and(lower, _SIGN_AND_MANTISSA, out=lower)
    np.bitwise_or(upper, lower.view(np.uint16), out=out)


def _choose(exponents: Octets, sums: Words) -> _Offsets:
    """Choose offsets by the mean exponent of each channel, or of all if the tokens are few."""
    tokens = exponents.shape[2]
    if tokens < _CODED_TOKENS_MIN:
        means = sums.sum(axis=(1, 2)) / (exponents.size // 2)
        keys, values = (math.floor(mean + _UP) - _BELOW & 0xFF for mean in means)
        return _Offsets((keys, values), None)
    sample = exponents[:, :, :: -(-tokens // _MEAN_TOKENS_MAX)]
    count = sample.shape[2]
    if count < tokens:
        sums = np.add.reduce(sample, axis=2, dtype=np.uint16)
    offsets = ((sums.astype(np.uint32) + int(_UP * count)) // count).astype(np.uint8)
    least = offsets.min(axis=(1, 2))
    keys, values = (int(low) - _BELOW & 0xFF for low in least)
    return _Offsets((keys, values), _ZERO_CODE - (offsets - least[:, None, None]))


def _open(sections: Sections, index: int, arrays: Arrays) -> None:
    """Validate one frame, and put its symbols and origins into the arrays of the group."""
    low, origins, symbols, _ = sections
    if low.nbytes != arrays.count:
        raise malformed(f"invalid size of the low bytes: {low.nbytes}", f"{arrays.count}")
    if origins.nbytes != _ORIGINS.size:
        raise malformed(f"invalid size of the origins: {origins.nbytes} bytes", f"{_ORIGINS.size}")
    coded = origins[2]
    if coded > 1:
        raise malformed(f"invalid origins flag {coded}", "0 or 1")
    arrays.origin_views[index][:] = origins[:2]
    target = arrays.symbol_views[index]
    if not coded:
        target[: arrays.channels] = arrays.no_codes
        target = target[arrays.channels :]
    target[:] = open_plane(symbols, len(target))


def _offsets(frames: int, arrays: Arrays) -> Octets:
    """Return the offsets of all channels, [frames, 2, heads, 1, dim]."""
    return np.subtract(np.uint8(_ZERO_CODE), arrays.codes[:frames]) + arrays.origins[:frames]
