"""Zero-copy NumPy views of the caller's arrays, torch tensors and buffers.

This module never imports torch. It recognizes a tensor by its class, in which case torch is already
loaded.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias, TypeGuard

import numpy as np
import numpy.typing as npt

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.layout import BlockLayout

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

Array: TypeAlias = npt.NDArray[Any]


_NO_ARRAYS: Final = (memoryview, list, tuple, bytes)


class Tensor(Protocol):
    """The part of `torch.Tensor` that the client uses."""

    @property
    def shape(self) -> Sequence[int]:
        """Elements along each axis."""

    @property
    def dtype(self) -> object:
        """Element type."""

    @property
    def device(self) -> object:
        """Device that holds the data."""

    def detach(self) -> object:
        """Return the tensor without its autograd graph."""


Kv: TypeAlias = "Array | Tensor | Sequence[Array | Tensor | ReadableBuffer]"
"""What a store takes: [layers, 2, kv_heads, tokens, head_size], or a buffer for each block."""

Into: TypeAlias = "Array | Tensor | WriteableBuffer | list[WriteableBuffer]"
"""What a fetch fills: [layers, 2, kv_heads, tokens, head_size], one contiguous buffer, or for
opaque blocks a buffer for each."""

STORAGE_DTYPE: Final[dict[str, np.dtype[Any]]] = {
    "float32": np.dtype("<f4"),
    "float16": np.dtype("<f2"),
    "bfloat16": np.dtype("<u2"),
    "float8_e4m3fn": np.dtype("u1"),
    "float8_e5m2": np.dtype("u1"),
    "int8": np.dtype("i1"),
    "uint8": np.dtype("u1"),
}
"""NumPy type for each `kv_dtype`; unsigned integers where NumPy has no equivalent."""


def is_tensor(value: object) -> TypeGuard[Tensor]:
    """Return whether `value` is a torch tensor."""
    kind: Any = type(value)
    return _is_tensor(kind)


@lru_cache(maxsize=64)
def _is_tensor(kind: type) -> bool:
    return any(cls.__module__ == "torch" and cls.__name__ == "Tensor" for cls in kind.__mro__)


def is_array(value: object) -> TypeGuard[Array | Tensor]:
    """Return whether `value` is a NumPy array or a torch tensor."""
    if type(value) in _NO_ARRAYS:
        return False
    return isinstance(value, np.ndarray) or is_tensor(value)


def dtype_name(value: Array | Tensor) -> str:
    """Return the element type of an array or tensor as a `kv_dtype` name."""
    return str(value.dtype).removeprefix("torch.")


def host_array(value: Array | Tensor, field: str, *, writable: bool) -> Array:
    """Return a NumPy view of an array or tensor, with the same shape and strides.

    bfloat16 and float8 appear as unsigned integers. A device tensor is copied to the host unless
    `writable` is set.

    Raises:
        InvalidArgumentError: it is big-endian, or `writable` is set and it is read-only or on a
            device.
    """
    if isinstance(value, np.ndarray):
        array = value if value.dtype.kind in "fiu" else value.view(f"u{value.dtype.itemsize}")
    else:
        array = _tensor_view(value, field, writable=writable)
    if array.dtype != array.dtype.newbyteorder("<"):
        raise InvalidArgumentError(
            f"{field} has elements of type {array.dtype.str}", field=field, limit="little-endian"
        )
    if writable and not array.flags.writeable:
        raise _read_only(field)
    return array


def _tensor_view(tensor: Tensor, field: str, *, writable: bool) -> Array:
    if writable and str(tensor.device) != "cpu":
        raise InvalidArgumentError(
            f"{field} is on the device {tensor.device}", field=field, limit="host memory"
        )
    plain: Any = tensor.detach()
    plain = plain.cpu()
    name = dtype_name(tensor)
    if name == "bfloat16" or name.startswith("float8"):
        torch: Any = sys.modules["torch"]
        plain = plain.view(torch.uint16 if name == "bfloat16" else torch.uint8)
    array: Array = plain.numpy()
    return array


def byte_view(value: object, field: str, *, writable: bool) -> memoryview:
    """Return the bytes of a contiguous buffer, array or tensor, without a copy.

    Raises:
        InvalidArgumentError: it is not a contiguous buffer, or not writable when required.
    """
    if is_array(value):
        array = host_array(value, field, writable=writable)
        if not array.flags.c_contiguous:
            raise InvalidArgumentError(
                f"{field} is not contiguous", field=field, limit="one contiguous buffer"
            )
        return array.reshape(-1).view(np.uint8).data
    flat = as_byte_view(value) or _flat(value, field)
    if writable and flat.readonly:
        raise _read_only(field)
    return flat


def as_byte_view(value: object) -> memoryview | None:
    """Fast path: return `value` if it is already a contiguous byte memoryview, else None."""
    if type(value) is memoryview and value.format == "B" and value.ndim == 1 and value.contiguous:
        return value
    return None


def as_rows(block: Array) -> Array | None:
    """View a block as [rows, bytes], one row per layer, K or V, and head; None if impossible."""
    shape, strides, item = block.shape, block.strides, block.itemsize
    width = shape[3] * shape[4] * item
    regular = (
        (strides[4] == item or shape[4] == 1)
        and (strides[3] == shape[4] * item or shape[3] == 1)
        and (strides[1] == shape[2] * strides[2])
        and (strides[0] == shape[1] * strides[1] or shape[0] == 1)
    )
    if not regular:
        return None
    base = block[0, 0, 0, 0, :1].view(np.uint8)
    rows = shape[0] * shape[1] * shape[2]
    return np.lib.stride_tricks.as_strided(base, (rows, width), (strides[2], 1))


def slice_runs(runs: Sequence[memoryview], begin: int, end: int) -> list[memoryview]:
    """Return the non-empty views that cover bytes `begin` to `end` of consecutive runs."""
    views, at = [], 0
    for run in runs:
        if view := run[max(begin - at, 0) : max(end - at, 0)]:
            views.append(view)
        at += len(run)
    return views


def _flat(value: object, field: str) -> memoryview:
    try:
        view = memoryview(value)  # type: ignore[arg-type]  # TypeError is handled below
        return view.cast("B") if view.nbytes else memoryview(b"")
    except TypeError:
        raise InvalidArgumentError(
            f"{field} is a {type(value).__name__}", field=field, limit="one contiguous buffer"
        ) from None


def _read_only(field: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"{field} is read-only", field=field, limit="writable memory")


def check_kv(
    kv: Array | Tensor, field: str, kv_dtype: str, layout: BlockLayout, blocks: int
) -> None:
    """Raise `InvalidArgumentError` unless shape and element type fit `blocks` blocks."""
    layout.check_shape(kv.shape, blocks, field)
    names = {kv_dtype, STORAGE_DTYPE[kv_dtype].name}
    if dtype_name(kv) not in names:
        raise InvalidArgumentError(
            f"{field} has elements of type {dtype_name(kv)}",
            field=field,
            limit=" or ".join(sorted(names)),
        )
