"""Validates token ids and converts them to the array that keys are hashed from.

Separate from `keys` because it needs NumPy, which a node's control process does not load.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol, TypeAlias, runtime_checkable

import numpy as np
import numpy.typing as npt

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.native import accelerated

_KINDS: Final = "a sequence, array or tensor of integers in host memory"
_ID_BYTES: Final = 4
_IDS: Final = np.dtype("<u4")


@runtime_checkable
class SupportsNumpy(Protocol):
    """A tensor that converts to a NumPy array, such as `torch.Tensor`."""

    def __array__(self, dtype: None = ...) -> npt.NDArray[np.generic]: ...


Tokens: TypeAlias = "Sequence[int] | npt.NDArray[np.integer] | SupportsNumpy"
"""Token ids of one prompt: a sequence of integers, an integer array, or an integer tensor."""


def token_array(tokens: Tokens) -> npt.NDArray[np.uint32]:
    """Return `tokens` as a one-dimensional array of little-endian uint32.

    Raises:
        InvalidArgumentError: empty, not one-dimensional, not integers, or an id out of range.
        TooLargeError: more than `limits.PROMPT_TOKENS_MAX` tokens.
    """
    if (  # fast path for an array that needs no conversion
        type(tokens) is np.ndarray
        and tokens.dtype is _IDS
        and tokens.ndim == 1
        and 0 < tokens.size <= limits.PROMPT_TOKENS_MAX
        and tokens.flags.c_contiguous
    ):
        return tokens  # type: ignore[return-value]  # checked above, and `cast` is a call
    array = _as_array(tokens)
    if array.ndim != 1:
        raise InvalidArgumentError(
            f"tokens has {array.ndim} dimensions", field="tokens", limit="1 dimension"
        )
    _check_count(array.size)
    if array.dtype.kind not in "iu":
        raise InvalidArgumentError(
            f"tokens has elements of type {array.dtype}", field="tokens", limit="integers"
        )
    if array.dtype.kind == "i" or array.dtype.itemsize > _ID_BYTES:
        _check_ids(array)
    return np.ascontiguousarray(array, dtype=_IDS)


def _check_ids(array: npt.NDArray[np.generic]) -> None:
    low, high = int(array.min()), int(array.max())
    if low < 0 or high > limits.TOKEN_ID_MAX:
        raise InvalidArgumentError(
            f"tokens holds the id {low if low < 0 else high}",
            field="tokens",
            limit=f"0 to {limits.TOKEN_ID_MAX}",
        )


def _check_count(count: int) -> None:
    if count == 0:
        raise InvalidArgumentError("tokens is empty", field="tokens", limit="at least 1 token")
    if count > limits.PROMPT_TOKENS_MAX:
        raise TooLargeError(
            f"tokens has {count} ids",
            field="tokens",
            limit=f"{limits.PROMPT_TOKENS_MAX} tokens",
        )


def _as_array(tokens: Tokens) -> npt.NDArray[np.generic]:
    # `np.ma` is imported on first use, which would delay the first call.
    if hasattr(tokens, "mask") and isinstance(tokens, np.ma.MaskedArray):
        # min() and max() would skip masked ids, but hashing would not.
        raise InvalidArgumentError("tokens is masked", field="tokens", limit=_KINDS)
    if isinstance(tokens, np.ndarray):
        return tokens
    if isinstance(tokens, str | bytes | bytearray | memoryview):
        raise InvalidArgumentError(
            f"tokens is a {type(tokens).__name__}", field="tokens", limit=_KINDS
        )
    if isinstance(tokens, Sequence):
        return np.frombuffer(pack_token_ids(tokens), _IDS)
    if isinstance(tokens, SupportsNumpy):
        try:
            return np.asarray(tokens)
        except (TypeError, ValueError, RuntimeError) as error:
            raise InvalidArgumentError(
                f"tokens cannot be read as an array: {error}", field="tokens", limit=_KINDS
            ) from error
    raise InvalidArgumentError(f"tokens is a {type(tokens).__name__}", field="tokens", limit=_KINDS)


@accelerated()
def pack_token_ids(tokens: Sequence[int]) -> bytes:
    """Return a sequence of ids as little-endian uint32; raises as `token_array` does."""
    try:
        count = len(tokens)
    except OverflowError:  # range(2**70)
        raise TooLargeError(
            "tokens is too long to have a length",
            field="tokens",
            limit=f"{limits.PROMPT_TOKENS_MAX} tokens",
        ) from None
    _check_count(count)
    # NumPy would accept [True] and convert [1, 2.5] to floats, so check the elements' types.
    # A Python loop over the ids would keep the GIL from an engine's thread for many milliseconds.
    types = set(map(type, tokens))
    if bool in types or not all(issubclass(one, int | np.integer) for one in types):
        raise InvalidArgumentError(
            "tokens holds an element that is not an integer", field="tokens", limit="integers"
        )
    try:
        array = np.fromiter(tokens, np.int64, count)
    except OverflowError:
        raise InvalidArgumentError(
            "tokens holds an id that is out of range",
            field="tokens",
            limit=f"0 to {limits.TOKEN_ID_MAX}",
        ) from None
    _check_ids(array)
    return array.astype(_IDS).tobytes()
