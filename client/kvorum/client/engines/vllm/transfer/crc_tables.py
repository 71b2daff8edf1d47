"""The constants with which a GPU computes one CRC-32C in thousands of threads.

Without its initial value and its final inversion, a CRC is the message as a polynomial, times x^32,
modulo the generator. So a word contributes its value times x^(32 * n) if n - 1 words follow it, and
the contributions can be added in any order. Bit 31 of a number is the coefficient of x^0.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

GENERATOR: Final = 0x82F63B78
Polynomials: TypeAlias = npt.NDArray[np.uint32]

_ONE: Final = 1 << 31
_X_TO_THE_8: Final = _ONE >> 8
_ALL_BITS: Final = 0xFFFF_FFFF


def multiply(left: npt.ArrayLike, right: npt.ArrayLike) -> Polynomials:
    """Return the products modulo the generator. The arguments broadcast."""
    factor, shifted = np.asarray(left, np.uint32), np.asarray(right, np.uint32)
    product = np.zeros(np.broadcast_shapes(factor.shape, shifted.shape), np.uint32)
    for bit in reversed(range(32)):
        product ^= shifted * (factor >> bit & 1)
        shifted = (shifted >> 1 ^ (shifted & 1) * np.uint32(GENERATOR)).astype(np.uint32)
    return product


def shift(byte_counts: npt.ArrayLike) -> Polynomials:
    """Return x^(8 * n) for each n: what a sum is multiplied by when n more bytes follow."""
    remaining = np.asarray(byte_counts, np.int64)
    power, square = np.full(remaining.shape, _ONE, np.uint32), np.asarray(_X_TO_THE_8, np.uint32)
    while remaining.any():
        power = np.where(remaining & 1, multiply(power, square), power)
        square = multiply(square, square)
        remaining = remaining >> 1
    return power


def shift_table(byte_count: int) -> Polynomials:
    """Return [4, 256]: each value of each byte of a sum, times `shift(byte_count)`."""
    values = np.arange(256, dtype=np.uint32) << np.arange(0, 32, 8, dtype=np.uint32)[:, None]
    return multiply(values, shift(byte_count))


def checksum_of_zeros(byte_count: int) -> int:
    """Return the CRC-32C of that many zeros. It is what the initial value and inversion add."""
    return int(multiply(_ALL_BITS, shift(byte_count))) ^ _ALL_BITS
