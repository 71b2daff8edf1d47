"""Lossless coding of 16-bit words of sign and magnitude: bf16, fp16, the upper half of fp32.

After the channel offsets were subtracted, a word's upper part (sign, exponent, and the first bits
of the mantissa as far as they fit into a byte) is a symbol for the entropy coder; keys and values
have a table each. The lower bits are noise and stay as they are.

Two cuts are possible. *Narrow*, for bf16: the distance from the channel's offset is below 2**13,
so the symbol is the sign and seven bits, and six bits remain; words that are further off are
listed apart. *Wide*: the symbol is the upper byte, whatever it is.

Sections: low bits; origins of the offsets; key symbols behind the codes of the channel offsets;
value symbols; far words.
"""

from __future__ import annotations

from typing import Final, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from kvorum.core.codecs import bit_packing, channel_offsets, outliers
from kvorum.core.codecs.channel_offsets import Octets, Offsets, Words
from kvorum.core.codecs.frame import FrameShape, malformed
from kvorum.core.codecs.scratch import group_of
from kvorum.core.codecs.sections import Piece, open_plane, pack_plane

Sections: TypeAlias = "list[memoryview]"
_Word = TypeVar("_Word", np.uint16, np.int16)

SECTIONS: Final = 5
_NARROW_CENTRE: Final = 4_096
_WIDE_CENTRE: Final = 16_384
_FAR: Final = np.uint16(0x6000)
_FAR_SHARE: Final = 64
_SIGN_AND_SEVEN: Final = np.uint16(0x9FC0)


class Arrays:
    """Working memory for a group of frames, with the views of it that both directions need.

    Attributes:
        group: frames that are decoded in common.
    """

    def __init__(self, shape: FrameShape) -> None:
        count, half = shape.elements, shape.elements // 2
        run = bit_packing.run_length(count)
        channels = 2 * shape.heads * shape.dim
        self.group = group_of(shape)
        self.count = count
        self.channels = channels
        self.group_words = np.zeros((self.group, count), dtype=np.uint16)
        self.frames = self.group_words.reshape(self.group, *shape.axes)
        halves = self.group_words.reshape(self.group, 2, half)
        self.halves = [(pair[0], pair[1]) for pair in halves]
        self.signed_halves = [(pair[0].view(np.int16), pair[1].view(np.int16)) for pair in halves]
        runs = np.zeros((self.group, 4 * run), dtype=np.uint8)
        self.group_low = runs[:, :count]
        self.group_runs = runs.view(np.uint64)
        self.packed = np.zeros((self.group, 3 * run // 8), dtype=np.uint64)
        self.small = np.zeros((self.group, 3 * run // 8), dtype=np.uint64)
        self.codes = np.zeros((self.group, channels), dtype=np.uint8)
        self.origins = np.zeros((self.group, 2), dtype=np.uint16)
        # The rest is for one frame.
        self.words = self.group_words[0]
        self.frame = self.frames[0]
        self.runs, self.low = self.group_runs[0], self.group_low[0]
        self.spare = np.zeros(count, dtype=np.uint16)
        self.symbols = np.zeros(channels + count, dtype=np.uint8)
        self.signs = np.zeros(count, dtype=np.uint8)


def encode_narrow(words: Words, step_bits: int, arrays: Arrays) -> list[Piece] | None:
    """Return the sections of a frame [2, heads, tokens, dim]; None if too many words are far off.

    Views in the result live as long as the arrays.
    """
    chosen = _subtract(words, step_bits, _NARROW_CENTRE, arrays)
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
    """Fill `out`, [frames, 2, heads, tokens, dim], from the sections of a group of frames.

    Raises:
        ChecksumError: they are none that an encoder writes.
    """
    frames = len(bodies)
    for index, sections in enumerate(bodies):
        if sections[0].nbytes != arrays.small[0].nbytes:
            raise malformed(f"the low bits have {sections[0].nbytes} bytes")
        arrays.packed[index] = np.frombuffer(sections[0], dtype="<u8")
        _widen_symbols(sections, index, arrays.signed_halves[index], np.int16(64), arrays)
    moved = arrays.group_words[:frames]
    # Widened with its sign, a symbol has its top bit at the top of the word; the copies of it that
    # the multiplication left between the two are masked away.
    np.bitwise_and(moved, _SIGN_AND_SEVEN, out=moved)
    bit_packing.unpack(arrays.packed[:frames], arrays.group_runs[:frames], arrays.small[:frames])
    np.bitwise_or(moved, arrays.group_low[:frames], out=moved)
    _add_offsets(step_bits, out, arrays)
    outliers.put([sections[4] for sections in bodies], out.reshape(frames, -1))


def encode_wide(words: Words, step_bits: int, arrays: Arrays) -> list[Piece]:
    """Return the sections of a frame, cut between its bytes; see `encode_narrow`."""
    chosen = _subtract(words, step_bits, _WIDE_CENTRE, arrays)
    moved = arrays.words
    np.copyto(arrays.low, moved, casting="unsafe")
    np.right_shift(moved, np.uint16(8), out=moved)
    np.copyto(arrays.symbols[arrays.channels :], moved, casting="unsafe")
    symbols = _pack_symbols(chosen, arrays)
    return [arrays.low.data, channel_offsets.pack_origins(chosen), *symbols, b""]


def decode_wide(bodies: list[Sections], step_bits: int, out: Words, arrays: Arrays) -> None:
    """Fill `out` from the sections of a group of frames that were cut between their bytes.

    Raises:
        ChecksumError: they are none that an encoder writes.
    """
    for index, sections in enumerate(bodies):
        if sections[0].nbytes != arrays.count or sections[4].nbytes:
            raise malformed(f"the low bytes are {sections[0].nbytes}")
        _widen_symbols(sections, index, arrays.halves[index], np.uint16(256), arrays)
        moved = arrays.group_words[index]
        np.bitwise_or(moved, np.frombuffer(sections[0], dtype=np.uint8), out=moved)
    _add_offsets(step_bits, out, arrays)


def _subtract(words: Words, step_bits: int, centre: int, arrays: Arrays) -> Offsets:
    chosen = channel_offsets.choose(words, step_bits, centre)
    _, heads, _, dim = words.shape
    codes = channel_offsets.ZERO_STEPS if chosen.codes is None else chosen.codes
    arrays.codes[0] = codes
    arrays.origins[0] = chosen.origins
    channels = channel_offsets.expand(arrays.codes[:1], arrays.origins[:1], step_bits)
    np.subtract(words, channels.reshape(2, heads, 1, dim), out=arrays.frame)
    return chosen


def _pack_symbols(chosen: Offsets, arrays: Arrays) -> tuple[Piece, Piece]:
    first, middle = arrays.channels, arrays.channels + arrays.count // 2
    if chosen.codes is not None:
        arrays.symbols[:first] = chosen.codes
        first = 0
    return pack_plane(arrays.symbols[first:middle].data), pack_plane(arrays.symbols[middle:].data)


def _widen_symbols(
    sections: Sections,
    index: int,
    halves: tuple[npt.NDArray[_Word], npt.NDArray[_Word]],
    factor: _Word,
    arrays: Arrays,
) -> None:
    """Fill both halves of a frame with the symbols of keys and values, times `factor`.

    Symbols are signed bytes if the halves are signed. The offsets of the channels are noted.
    """
    origins, coded = channel_offsets.read_origins(sections[1])
    half = arrays.count // 2
    skipped = arrays.channels if coded else 0
    keys: Octets = np.frombuffer(open_plane(sections[2], skipped + half), dtype=np.uint8)
    values: Octets = np.frombuffer(open_plane(sections[3], half), dtype=np.uint8)
    kind = np.int8 if isinstance(factor, np.int16) else np.uint8
    np.multiply(keys[skipped:].view(kind), factor, out=halves[0])
    np.multiply(values.view(kind), factor, out=halves[1])
    arrays.codes[index] = keys[:skipped] if coded else channel_offsets.ZERO_STEPS
    arrays.origins[index] = origins


def _add_offsets(step_bits: int, out: Words, arrays: Arrays) -> None:
    """Put the words of the group, with the offsets of their channels, into `out`."""
    frames, _, heads, _, dim = out.shape
    channels = channel_offsets.expand(arrays.codes[:frames], arrays.origins[:frames], step_bits)
    offset = channels.reshape(frames, 2, heads, 1, dim)
    np.add(arrays.frames[:frames], offset, out=out)
