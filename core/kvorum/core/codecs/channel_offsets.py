"""Channel offsets: what is subtracted from every channel so that all have the same statistics.

A channel is one element of one head's keys, or values, over all tokens. Keys have channels that are
large and of one sign throughout, and others that are small: a shared entropy code for all of them
pays for the mixture. Subtracting the channel's usual magnitude and sign, as integers and modulo
2**16, moves the channels on top of each other. It is exact whatever is subtracted.

Stored are an origin for the keys and one for the values, and a byte for each channel: 64 minus its
sign in the top bit and, in the others, how many steps its offset lies above the origin. So these
bytes have about the statistics of the symbols, whose entropy code they share.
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
    """Offsets of all channels, as they are stored.

    Attributes:
        origins: offset of the lowest channel of the keys, and of the values.
        codes: a byte for each channel, [2 * heads * dim]; None if each has its origin.
    """

    origins: tuple[int, int]
    codes: Octets | None


def pack_origins(chosen: Offsets) -> bytes:
    """Return the origins as they are stored, with a byte that says whether there are codes."""
    return _ORIGINS.pack(*chosen.origins, chosen.codes is not None)


def read_origins(section: memoryview) -> tuple[tuple[int, int], bool]:
    """Return the origins, and whether there are codes.

    Raises:
        ChecksumError: the section holds something else.
    """
    if section.nbytes != _ORIGINS.size:
        raise malformed(f"the origins have {section.nbytes} bytes", f"{_ORIGINS.size}")
    keys, values, coded = _ORIGINS.unpack(section)
    if coded > 1:
        raise malformed(f"the origins end with {coded}", "0 or 1")
    return (keys, values), coded == 1


def choose(words: Words, step_bits: int, centre: int) -> Offsets:
    """Choose offsets for 16-bit words [2, heads, tokens, dim] of sign and magnitude.

    Args:
        words: the frame.
        step_bits: offsets of one origin are multiples of 2**step_bits apart.
        centre: the value that a channel's usual magnitude is moved to.
    """
    tokens = words.shape[2]
    if tokens < _SAMPLE_TOKENS_MIN or not words.size:
        # For so few tokens, offsets of their own would cost more than they save.
        means = (words & _MAGNITUDE).mean(axis=(1, 2, 3)) if words.size else np.zeros(2)
        return Offsets(_origins(means, centre), None)
    count = _SAMPLE_TOKENS_MIN if tokens < _SAMPLE_TOKENS else _SAMPLE_TOKENS
    sample = words[:, :, :: tokens // count][:, :, :count]
    # NumPy adds 16-bit numbers fastest, and so many sums of so short magnitudes fit.
    cut = np.uint16(count.bit_length() - 2)
    sums = np.add.reduce((sample & _MAGNITUDE) >> cut, axis=2, dtype=np.uint16)
    shift = step_bits + 1  # sums are means, times `count`, shifted by `cut`: twice the means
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
    """Return the offset above the origin by the byte that stands for it."""
    steps = (ZERO_STEPS - np.arange(256, dtype=np.uint16)) & 0xFF
    table = ((steps & _STEPS_MAX) << step_bits) + ((steps >> 7) << 15)
    table.flags.writeable = False
    return table


def expand(codes: Octets, origins: Words, step_bits: int) -> Words:
    """Return what is subtracted from each channel of a group of frames.

    Args:
        codes: [frames, channels of keys and values].
        origins: [frames, 2].
        step_bits: as they were chosen with.

    Returns:
        [frames, 2, channels].
    """
    words = _table(step_bits).take(codes).reshape(len(codes), 2, -1)
    words += origins[:, :, None]
    return words
