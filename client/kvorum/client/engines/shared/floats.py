"""The floating-point formats of KV, and the search for NaN and infinity in host memory."""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

Bits: TypeAlias = npt.NDArray[np.unsignedinteger[Any]]
"""Floating-point values, viewed as unsigned integers."""

_RUN_ELEMENTS: Final = 32
"""A head of 64 channels has an aligned run of this length, wherever it starts."""


class FloatFormat(NamedTuple):
    """A floating-point type, without its bias.

    Attributes:
        non_finite_min: the least bit pattern that is not finite. In the `fnuz` types that is the
            sign bit, and it is the only one.
        is_mixed: whether the memory may also have data of other types, such as scales.
    """

    size_bytes: int
    mantissa_bits: int
    non_finite_min: int
    is_mixed: bool = False

    @property
    def sign_bit(self) -> int:
        """The mask of the sign."""
        return 1 << (8 * self.size_bytes - 1)

    @property
    def bits_dtype(self) -> str:
        """The NumPy type of its `Bits`."""
        return f"<u{self.size_bytes}"

    def mixed(self) -> FloatFormat:
        """Return this format for memory that may also have data of other types."""
        return self._replace(is_mixed=True)


FORMATS: Final = {
    "float32": FloatFormat(4, 23, 0x7F80_0000),
    "float16": FloatFormat(2, 10, 0x7C00),
    "bfloat16": FloatFormat(2, 7, 0x7F80),
    "e4m3": FloatFormat(1, 3, 0x7F),
    "e5m2": FloatFormat(1, 2, 0x7C),
    "e4m3fnuz": FloatFormat(1, 3, 0x80),
    "e5m2fnuz": FloatFormat(1, 2, 0x80),
}


def format_of(dtype: object) -> FloatFormat | None:
    """Return the format of a torch type; None for integers and unknown types."""
    return FORMATS.get(str(dtype).removeprefix("torch.").removeprefix("float8_").removesuffix("fn"))


def has_non_finite(memory: memoryview | Bits, float_format: FloatFormat) -> bool:
    """Return whether there is a NaN or an infinity. The search runs without the GIL.

    In a mixed format, a part of a valid scale can look like either, so only a run of NaNs counts.
    A NaN in a forward pass leaves such runs: the next matrix spreads it to all channels of a token.
    """
    is_flat = isinstance(memory, memoryview)
    bits = np.frombuffer(memory, float_format.bits_dtype) if is_flat else np.asarray(memory)
    sign, least = float_format.sign_bit, float_format.non_finite_min
    signed = bits.view(f"<i{float_format.size_bytes}")
    if least == sign:
        is_found = signed.min(initial=0) == -sign
    else:  # the greatest magnitude of each sign, without a temporary array
        is_found = signed.max(initial=0) >= least or bits.max(initial=0) >= sign | least
    if is_found and float_format.is_mixed:
        return _has_nan_run(bits.ravel(order="K"), float_format)
    return bool(is_found)


def _has_nan_run(bits: Bits, float_format: FloatFormat) -> bool:
    runs = bits[: len(bits) - len(bits) % _RUN_ELEMENTS].reshape(-1, _RUN_ELEMENTS)
    candidates = runs[_is_nan(runs[:, 0], float_format)]
    return bool(_is_nan(candidates, float_format).all(axis=1).any())


def _is_nan(bits: Bits, float_format: FloatFormat) -> npt.NDArray[np.bool_]:
    sign, least = float_format.sign_bit, float_format.non_finite_min
    if least == sign:
        return np.asarray(bits == sign)
    has_infinity = least < sign - 1
    return (bits & (sign - 1)) >= (least + 1 if has_infinity else least)
