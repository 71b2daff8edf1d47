"""Per-channel offsets that give all channels the same distribution before entropy coding.

A channel is one element of one head's keys or values across all tokens. Some key channels are
consistently large and of one sign, so one entropy code for all channels is inefficient. Subtracting
each channel's typical magnitude and sign, as integers modulo 2**16, aligns them and is exact for
any offset.

The format stores one origin for keys, one for values, and one code byte per channel: 64 minus a
byte with the sign in the top bit and the steps above the origin in the others. The codes are then
distributed like the symbols, whose entropy code they share.
"""

from __future__ import annotations

import functools
import struct
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from kvorum.core.codecs.frame import malformed

Words = npt.NDArray[np.uint16]
Octets = npt.NDArray[np.uint8]

_ORIGINS: Final = struct.Struct("<HHB")
_SAMPLE_TOKENS: Final = 64
_SAMPLE_TOKENS_MIN: Final = 32
_STEPS_MAX: Final = 127
ZERO_STEPS: Final = np.uint8(0x40)
_MAGNITUDE: Final = np.uint16(0x7FFF)


class Offsets(NamedTuple):
    """The stored form of all channel offsets.

    Attributes:
        origins: offset of the lowest key channel and of the lowest value channel.
        codes: one byte per channel, [2 * heads * dim]; None if every offset equals its origin.
    """

    origins: tuple[int, int]
    codes: Octets | None


def pack_origins(chosen: Offsets) -> bytes:
    """Pack the origins and a flag that says whether codes follow."""
    return _ORIGINS.pack(*chosen.origins, chosen.codes is not None)


def read_origins(section: memoryview) -> tuple[tuple[int, int], bool]:
    """Return the origins and whether codes follow.

    Raises:
        ChecksumError: the section is malformed.
    """
    if section.nbytes != _ORIGINS.size:
        raise malformed(f"invalid size of the origins: {section.nbytes} bytes", f"{_ORIGINS.size}")
    keys, values, coded = _ORIGINS.unpack(section)
    if coded > 1:
        raise malformed(f"invalid origins flag {coded}", "0 or 1")
    return (keys, values), coded == 1


def choose(words: Words, step_bits: int, centre: int) -> Offsets:
    """Choose offsets for sign-magnitude words [2, heads, tokens, dim].

    Offsets are multiples of 2**step_bits apart and move a channel's mean magnitude to `centre`.
    """
    tokens = words.shape[2]
    if tokens < _SAMPLE_TOKENS_MIN or not words.size:
        # With so few tokens, per-channel codes cost more than they save.
        means = (words & _MAGNITUDE).mean(axis=(1, 2, 3)) if words.size else np.zeros(2)
        return Offsets(_origins(means, centre), None)
    count = _SAMPLE_TOKENS_MIN if tokens < _SAMPLE_TOKENS else _SAMPLE_TOKENS
    sample = words[:, :, :: tokens // count][:, :, :count]
    # NumPy sums uint16 fastest; the shift keeps the sums from overflowing.
    cut = np.uint16(count.bit_length() - 2)
    sums = np.add.reduce((sample & _MAGNITUDE) >> cut, axis=2, dtype=np.uint16)
    shift = step_bits + 1  # the sums equal twice the means
    steps = sums >> np.uint16(shift)
    least = steps.min(axis=(1, 2))
    steps -= least[:, None, None]
    np.minimum(steps, _STEPS_MAX, out=steps)
    signs = np.add.reduce(sample >> 15, axis=2, dtype=np.uint16) > count // 2
    codes = ZERO_STEPS - (steps.astype(np.uint8) | (signs.view(np.uint8) << 7))
    return Offsets(_origins(least.astype(np.uint32) << step_bits, centre), codes.reshape(-1))


def _origins(lows: npt.NDArray[np.generic], centre: int) -> tuple[int, int]:
    keys, values = (int(low) - centre & 0xFFFF for low in lows)
    return keys, values


@functools.cache
def _table(step_bits: int) -> Words:
    """Return the offset above the origin for each code byte."""
    steps = (ZERO_STEPS - np.arange(256, dtype=np.uint16)) & 0xFF
    table = ((steps & _STEPS_MAX) << step_bits) + ((steps >> 7) << 15)
    table.flags.writeable = False
    return table


def expand(codes: Octets, origins: Words, step_bits: int) -> Words:
    """Return the offsets [frames, 2, channels] for a group's codes and origins [frames, 2]."""
    words = _table(step_bits).take(codes).reshape(len(codes), 2, -1)
    words += origins[:, :, None]
    return words
