"""Lossless byte-plane coding of 16-bit words: bf16, fp16 and the upper half of fp32.

After subtracting the channel offsets, the upper part of a word (sign, exponent and leading mantissa
bits) is entropy-coded, with separate tables for keys and values. The lower bits are noise and are
stored raw.

The *narrow* form, for bf16, assumes a distance from the channel offset below 2**13: the symbol is
the sign and seven bits, six bits stay raw, and outliers are listed separately. In the *wide* form
the symbol is the upper byte.

Sections: low bits; offset origins; channel offset codes and key symbols; value symbols; outliers.

The native module, if present, splits and merges the wide form (native/src/planes.c).
"""

from __future__ import annotations

from typing import Final, TypeAlias

import numpy as np

from kvorum import native
from kvorum.core.codecs import bit_packing, channel_offsets, outliers
from kvorum.core.codecs.channel_offsets import Octets, Offsets, Words
from kvorum.core.codecs.frame import FrameShape, malformed
from kvorum.core.codecs.scratch import frames_per_group
from kvorum.core.codecs.sections import Piece, open_plane, pack_plane

Sections: TypeAlias = "list[memoryview]"

SECTIONS: Final = 5
_NARROW_CENTRE: Final = 4_096
_WIDE_CENTRE: Final = 16_384
_FAR: Final = np.uint16(0x6000)
_FAR_SHARE: Final = 64
_SIGN_AND_SEVEN: Final = np.uint16(0x9FC0)


class Arrays:
    """Scratch arrays for `group` frames that are decoded together."""

    def __init__(self, shape: FrameShape) -> None:
        count, half = shape.elements, shape.elements // 2
        run = bit_packing.run_length(count)
        channels = 2 * shape.heads * shape.dim
        self.group = frames_per_group(shape)
        self.count = count
        self.channels = channels
        self.group_words = np.zeros((self.group, count), dtype=np.uint16)
        self.frames = self.group_words.reshape(self.group, *shape.axes)
        halves = self.group_words.reshape(self.group, 2, half)
        self.signed_halves = [(pair[0].view(np.int16), pair[1].view(np.int16)) for pair in halves]
        runs = np.zeros((self.group, 4 * run), dtype=np.uint8)
        self.group_low = runs[:, :count]
        self.group_runs = runs.view(np.uint64)
        self.packed = np.zeros((self.group, 3 * run // 8), dtype=np.uint64)
        self.small = np.zeros((self.group, 3 * run // 8), dtype=np.uint64)
        self.codes = np.zeros((self.group, channels), dtype=np.uint8)
        self.origins = np.zeros((self.group, 2), dtype=np.uint16)
        # Single-frame arrays.
        self.words = self.group_words[0]
        self.frame = self.frames[0]
        self.halves = list(halves[0])
        self.runs, self.low = self.group_runs[0], self.group_low[0]
        self.spare = np.zeros(count, dtype=np.uint16)
        self.symbols = np.zeros(channels + count, dtype=np.uint8)
        self.signs = np.zeros(count, dtype=np.uint8)


def encode_narrow(words: Words, step_bits: int, arrays: Arrays) -> list[Piece] | None:
    """Return the sections of a frame [2, heads, tokens, dim], or None if it has too many outliers.

    The result refers to `arrays`.
    """
    chosen, offsets = _choose(words, step_bits, _NARROW_CENTRE, arrays)
    np.subtract(words, offsets, out=arrays.frame)
    moved, spare = arrays.words, arrays.spare
    where = np.flatnonzero(np.not_equal(np.bitwise_and(moved, _FAR, out=spare), 0))
    if where.size > words.size // _FAR_SHARE:
        return None
    np.copyto(arrays.low, moved, casting="unsafe")
    np.bitwise_and(arrays.low, np.uint8(0x3F), out=arrays.low)
    low = bit_packing.pack(arrays.runs, arrays.small[0, : arrays.runs.size // 4])
    symbols, signs = arrays.symbols[arrays.channels :], arrays.signs
    np.right_shift(moved, np.uint16(8), out=spare)
    np.copyto(signs, spare, casting="unsafe")
    np.right_shift(moved, np.uint16(6), out=spare)
    np.copyto(symbols, spare, casting="unsafe")
    np.bitwise_and(signs, np.uint8(0x80), out=signs)
    np.bitwise_and(symbols, np.uint8(0x7F), out=symbols)
    np.bitwise_or(symbols, signs, out=symbols)
    low_bits = low.view(np.uint8).data
    return [
        low_bits,
        channel_offsets.pack_origins(chosen),
        *_pack_symbols(chosen, arrays),
        outliers.pack(words, where),
    ]


def decode_narrow(bodies: list[Sections], step_bits: int, out: Words, arrays: Arrays) -> None:
    """Decode a group of narrow frames into `out`, [frames, 2, heads, tokens, dim].

    Raises:
        ChecksumError: a section is malformed.
    """
    frames = len(bodies)
    for index, sections in enumerate(bodies):
        if sections[0].nbytes != arrays.small[0].nbytes:
            raise malformed(f"invalid size of the low bits: {sections[0].nbytes} bytes")
        arrays.packed[index] = np.frombuffer(sections[0], dtype="<u8")
        planes = _open_symbols(sections, index, arrays)
        for symbols, half in zip(planes, arrays.signed_halves[index], strict=True):
            np.multiply(symbols.view(np.int8), np.int16(64), out=half)
    moved = arrays.group_words[:frames]
    # Sign extension puts a symbol's top bit at the top of the word; mask its other copies.
    np.bitwise_and(moved, _SIGN_AND_SEVEN, out=moved)
    bit_packing.unpack(arrays.packed[:frames], arrays.group_runs[:frames], arrays.small[:frames])
    np.bitwise_or(moved, arrays.group_low[:frames], out=moved)
    np.add(arrays.frames[:frames], _offsets(frames, step_bits, arrays), out=out)
    outliers.put([sections[4] for sections in bodies], out.reshape(frames, -1))


def encode_wide(words: Words, step_bits: int, arrays: Arrays) -> list[Piece]:
    """Return the sections of a frame in the wide form; see `encode_narrow`."""
    chosen, offsets = _choose(words, step_bits, _WIDE_CENTRE, arrays)
    moved, high = arrays.words, arrays.symbols[arrays.channels :]
    if native.ENABLED and words.size:
        _, heads, tokens, dim = words.shape
        native.extension.split_words((2 * heads, tokens, dim), offsets, words, arrays.low, high)
    else:
        np.subtract(words, offsets, out=arrays.frame)
        np.copyto(arrays.low, moved, casting="unsafe")
        np.right_shift(moved, np.uint16(8), out=moved)
        np.copyto(high, moved, casting="unsafe")
    symbols = _pack_symbols(chosen, arrays)
    return [arrays.low.data, channel_offsets.pack_origins(chosen), *symbols, b""]


def decode_wide(bodies: list[Sections], step_bits: int, out: Words, arrays: Arrays) -> None:
    """Decode a group of wide frames into `out`.

    Raises:
        ChecksumError: a section is malformed.
    """
    highs = []
    for index, sections in enumerate(bodies):
        if sections[0].nbytes != arrays.count or sections[4].nbytes:
            raise malformed(
                f"invalid size of the low bytes: {sections[0].nbytes}", f"{arrays.count}"
            )
        highs.append(_open_symbols(sections, index, arrays))
    offsets = _offsets(len(bodies), step_bits, arrays)
    for index, (sections, planes) in enumerate(zip(bodies, highs, strict=True)):
        _merge_wide(sections[0], planes, offsets[index], out[index], arrays)


def _merge_wide(
    low: memoryview, highs: tuple[Octets, Octets], offsets: Words, out: Words, arrays: Arrays
) -> None:
    """Fill one frame from its low bytes and the upper bytes of its keys and values."""
    if native.ENABLED and out.size and out.flags.c_contiguous:  # the upper halves of fp32 are not
        half = arrays.count // 2
        for index, high in enumerate(highs):
            own = low[index * half : (index + 1) * half]
            native.extension.merge_words(out.shape[1:], offsets[index], own, high, out[index])
        return
    for high, words in zip(highs, arrays.halves, strict=True):
        np.multiply(high, np.uint16(256), out=words)
    np.bitwise_or(arrays.words, np.frombuffer(low, dtype=np.uint8), out=arrays.words)
    np.add(arrays.frame, offsets, out=out)


def _choose(words: Words, step_bits: int, centre: int, arrays: Arrays) -> tuple[Offsets, Words]:
    """Choose a frame's offsets; return them as stored and as [2, heads, 1, dim]."""
    chosen = channel_offsets.choose(words, step_bits, centre)
    codes = channel_offsets.ZERO_STEPS if chosen.codes is None else chosen.codes
    arrays.codes[0] = codes
    arrays.origins[0] = chosen.origins
    return chosen, _offsets(1, step_bits, arrays)[0]


def _pack_symbols(chosen: Offsets, arrays: Arrays) -> tuple[Piece, Piece]:
    first, middle = arrays.channels, arrays.channels + arrays.count // 2
    if chosen.codes is not None:
        arrays.symbols[:first] = chosen.codes
        first = 0
    return pack_plane(arrays.symbols[first:middle].data), pack_plane(arrays.symbols[middle:].data)


def _open_symbols(sections: Sections, index: int, arrays: Arrays) -> tuple[Octets, Octets]:
    """Return a frame's key and value symbols, and store its channel offsets in `arrays`."""
    origins, coded = channel_offsets.read_origins(sections[1])
    half = arrays.count // 2
    skipped = arrays.channels if coded else 0
    keys: Octets = np.frombuffer(open_plane(sections[2], skipped + half), dtype=np.uint8)
    values: Octets = np.frombuffer(open_plane(sections[3], half), dtype=np.uint8)
    arrays.codes[index] = keys[:skipped] if coded else channel_offsets.ZERO_STEPS
    arrays.origins[index] = origins
    return keys[skipped:], values


def _offsets(frames: int, step_bits: int, arrays: Arrays) -> Words:
    """Return the offsets of the group's channels, [frames, 2, heads, 1, dim]."""
    _, heads, _, dim = arrays.frame.shape
    channels = channel_offsets.expand(arrays.codes[:frames], arrays.origins[:frames], step_bits)
    return channels.reshape(frames, 2, heads, 1, dim)
