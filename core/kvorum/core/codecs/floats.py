"""Conversion between KV element types and float32, rounding to nearest even.

NumPy has neither bfloat16 nor float8, so those are converted on their bits. Results are identical
on every machine, because a lossy frame's checksum covers them.
"""

from __future__ import annotations

import functools
from typing import Any, Final

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float32]
Octets = npt.NDArray[np.uint8]
Words = npt.NDArray[np.uint16]

E4M3_MAX: Final = np.float32(448.0)
FLOAT_TYPES: Final = ("bfloat16", "float16", "float32")
"""Element types that can be quantised."""

_LARGEST: Final = {
    (2, "u"): np.float32(2.0**127 * (2 - 2.0**-7)),
    (2, "f"): np.float32(65_504),
    (4, "f"): np.finfo(np.float32).max,
}
"""The largest finite number by size and kind of the array that holds a type."""

_STORAGE: Final = {"bfloat16": "<u2", "float16": "<f2", "float32": "<f4"}


def view(raw: memoryview, kv_dtype: str, axes: tuple[int, ...]) -> npt.NDArray[Any]:
    """Return the elements of a raw frame, bfloat16 as its bits."""
    return np.frombuffer(raw, dtype=_STORAGE[kv_dtype]).reshape(axes)


def widen(elements: npt.NDArray[Any]) -> Floats:
    """Return elements as float32, which is exact."""
    if elements.dtype == np.uint16:
        wide: Floats = (elements.astype(np.uint32) << 16).view(np.float32)
        return wide
    return elements.astype(np.float32)


def narrow(numbers: Floats, out: npt.NDArray[Any]) -> None:
    """Round float32 numbers into `out`, saturating at its largest finite value.

    A uint16 `out` means bfloat16.
    """
    largest = _LARGEST[out.dtype.itemsize, out.dtype.kind]
    np.clip(numbers, -largest, largest, out=numbers)
    if out.dtype == np.uint16:
        np.copyto(out, to_bfloat16(numbers))
    else:
        np.copyto(out, numbers, casting="same_kind")


def to_bfloat16(numbers: Floats) -> Words:
    """Return the bits of finite numbers as bfloat16, to nearest even."""
    bits = np.ascontiguousarray(numbers).view(np.uint32)
    rounded = (bits + np.uint32(0x7FFF) + ((bits >> 16) & 1)) >> 16
    return rounded.astype(np.uint16)


def ceil_bfloat16(numbers: Floats) -> Words:
    """Round non-negative numbers up to bfloat16 and return the bits."""
    bits = np.ascontiguousarray(numbers).view(np.uint32)
    return ((bits + np.uint32(0xFFFF)) >> 16).astype(np.uint16)


def from_bfloat16(bits: Words) -> Floats:
    """Convert bfloat16 bits to float32."""
    return widen(bits)


@functools.cache
def e4m3_values() -> Floats:
    """Return the 256 values of float8 e4m3fn, indexed by code.

    One sign bit, four exponent bits with bias 7 and three mantissa bits. There are no infinities,
    and only the all-ones code is NaN (OCP 8-bit floating point specification, 1.0).
    """
    codes = np.arange(256)
    exponent, mantissa = codes >> 3 & 15, codes & 7
    normal = (8 + mantissa) * np.exp2(exponent - 10.0)
    values = np.where(exponent > 0, normal, mantissa * np.exp2(-9.0))
    values = np.where(codes & 127 == 127, np.nan, np.where(codes > 127, -values, values))
    table: Floats = values.astype(np.float32)
    table.flags.writeable = False
    return table


@functools.cache
def _e4m3_codes() -> Octets:
    """Return the nearest e4m3 code for each float16 bit pattern."""
    halves = np.arange(1 << 16, dtype=np.uint16).view(np.float16).astype(np.float64)
    magnitudes = np.abs(np.nan_to_num(halves, nan=0.0, posinf=448.0, neginf=448.0))
    values = e4m3_values()[:127].astype(np.float64)
    above = np.clip(np.searchsorted(values, magnitudes), 1, 126)
    low, high = values[above - 1], values[above]
    nearer = magnitudes - low > high - magnitudes
    tie = magnitudes - low == high - magnitudes
    codes = np.where(nearer | (tie & (above % 2 == 0)), above, above - 1)
    table: Octets = (codes | (np.arange(1 << 16) >> 15) << 7).astype(np.uint8)
    table.flags.writeable = False
    return table


def to_e4m3(numbers: Floats) -> Octets:
    """Return the nearest e4m3 codes, saturating. Numbers are first rounded to float16."""
    with np.errstate(over="ignore"):
        return _e4m3_codes().take(numbers.astype(np.float16).view(np.uint16))
