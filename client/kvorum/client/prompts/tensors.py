"""Serializes NumPy arrays, torch tensors and plain data without pickle.

The format is MessagePack. Every list starts with a tag that says what its other items are.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, Final

import msgspec
import numpy as np

from kvorum.core.errors import ChecksumError, InvalidArgumentError, shown

_NUMPY_KINDS: Final = "biufc"


def serialize(value: object) -> bytes:
    """Return the encoding of `value`; raises `InvalidArgumentError` for an unsupported type."""
    try:
        return msgspec.msgpack.encode(_to_tree(value))
    except (TypeError, ValueError, OverflowError, RuntimeError) as error:
        raise InvalidArgumentError(
            f"cannot store the value: {error}",
            field="value",
            limit="numeric arrays, dense tensors and JSON values, in dicts, lists and tuples",
        ) from None


def deserialize(data: bytes | memoryview) -> Any:  # noqa: ANN401  # whatever was stored
    """Return the value with tensors on the CPU; raises `ChecksumError` if that is impossible."""
    try:
        return _from_tree(msgspec.msgpack.decode(data))
    except (msgspec.DecodeError, TypeError, ValueError, RuntimeError, ImportError) as error:
        raise ChecksumError(f"cannot decode the stored value: {error}") from None


def _to_tree(value: Any) -> object:  # noqa: ANN401  # torch is untyped here
    torch = sys.modules.get("torch")
    if torch and isinstance(value, torch.Tensor) and not value.is_quantized:
        # A copy, because `contiguous` leaves the stride of a single element as it is.
        flat = torch.empty(value.shape, dtype=value.dtype).copy_(value.detach()).reshape(-1)
        dtype = str(value.dtype).removeprefix("torch.")
        return ["torch", dtype, list(value.shape), flat.view(torch.uint8).numpy().tobytes()]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in _NUMPY_KINDS:
        if isinstance(value, np.ma.MaskedArray):
            raise TypeError("it contains a masked array")
        shape = list(value.shape) if isinstance(value, np.ndarray) else None
        return ["numpy", value.dtype.str, shape, value.tobytes()]
    if isinstance(value, Mapping):
        return ["dict", *([_to_tree(key), _to_tree(item)] for key, item in value.items())]
    if isinstance(value, list | tuple):
        return ["list" if isinstance(value, list) else "tuple", *map(_to_tree, value)]
    if isinstance(value, str | int | float | bytes | None):
        return str(value) if isinstance(value, np.str_) else value
    raise TypeError(f"it contains {shown(value)}")


def _from_tree(tree: Any) -> object:  # noqa: ANN401  # checked by the patterns
    match tree:
        case ["torch", str(dtype), list(shape), bytes(data)]:
            return _tensor(dtype, shape, data)
        case ["numpy", str(dtype), shape, bytes(data)] if np.dtype(dtype).kind in _NUMPY_KINDS:
            array = np.frombuffer(data, dtype).copy()
            return array.reshape(())[()] if shape is None else array.reshape(shape)
        case ["dict", *items]:
            return {_from_tree(key): _from_tree(item) for key, item in items}
        case ["list", *items]:
            return list(map(_from_tree, items))
        case ["tuple", *items]:
            return tuple(map(_from_tree, items))
        case str() | int() | float() | bytes() | None:
            return tree
    raise ValueError("unknown tag")


def _tensor(name: str, shape: list[int], data: bytes) -> object:
    import torch  # noqa: PLC0415  # optional

    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype) or name.startswith(("qint", "quint")):
        raise TypeError(f"unknown dtype {shown(name)}")
    flat = torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype)
    return flat.reshape(shape)
