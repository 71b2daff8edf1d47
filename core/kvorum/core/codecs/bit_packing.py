"""Six-bit numbers, four in three bytes, packed and unpacked by whole-array operations.

Numbers are cut into four runs of equal length, a multiple of eight. Byte i of the packed form
carries number i of the first three runs, and its two top bits carry two bits of a number of the
fourth, the lowest ones beside the first run.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

Wide = npt.NDArray[np.uint64]

_RUN_MULTIPLE: Final = 8  # byte shifts are slow, so eight are done at once
_LOW_BITS: Final = np.uint64(0x3F3F3F3F3F3F3F3F)
_PAIR: Final = np.uint64(0x0303030303030303)
_TOP_BITS: Final = np.uint64(0xC0C0C0C0C0C0C0C0)
_TWO: Final = np.uint64(2)
_FOUR: Final = np.uint64(4)
_SIX: Final = np.uint64(6)


def run_length(count: int) -> int:
    """Return the length of a run that holds a quarter of `count` numbers."""
    return -(-count // (4 * _RUN_MULTIPLE)) * _RUN_MULTIPLE


def pack(numbers: Wide, spare: Wide) -> Wide:
    """Pack four runs of numbers below 64 in place, eight bytes at once; return the packed part.

    `spare` is working memory of one run.
    """
    step = spare.size
    last = numbers[3 * step :]
    for index in range(3):
        part = numbers[index * step : (index + 1) * step]
        # Mask the bits that the shift carries into the next byte.
        np.left_shift(last, np.uint64(6 - 2 * index), out=spare)
        np.bitwise_and(spare, _TOP_BITS, out=spare)
        np.bitwise_or(part, spare, out=part)
    return numbers[: 3 * step]


def unpack(packed: Wide, out: Wide, spare: Wide) -> None:
    """Unpack what `pack` returned, for several frames and eight bytes at once.

    Args:
        packed: the packed bytes, [frames, 3 runs].
        out: takes the numbers, [frames, 4 runs].
        spare: working memory of the size of `packed`.
    """
    step = packed.shape[1] // 3
    np.bitwise_and(packed, _LOW_BITS, out=out[:, : 3 * step])
    np.right_shift(packed, _SIX, out=spare)
    np.bitwise_and(spare, _PAIR, out=spare)
    first, second, third = spare[:, :step], spare[:, step : 2 * step], spare[:, 2 * step :]
    last = out[:, 3 * step :]
    np.left_shift(second, _TWO, out=second)
    np.bitwise_or(first, second, out=last)
    np.left_shift(third, _FOUR, out=third)
    np.bitwise_or(last, third, out=last)
