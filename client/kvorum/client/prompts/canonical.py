"""A canonical form of function arguments: equal for equal values, in every process."""

from __future__ import annotations

import dataclasses
import enum
import json
from collections.abc import Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Final
from uuid import UUID

import numpy as np

from kvorum.core.errors import InvalidArgumentError

_BY_TEXT: Final = (Decimal, UUID, PurePath, date, time, timedelta)


def canonical(value: object, field: str) -> str:
    """Return a text that ignores the order of mappings and sets, and distinguishes types.

    Raises:
        InvalidArgumentError: the value has no stable identity, or is nested too deeply.
    """
    try:
        return _encode(value)
    except (TypeError, RecursionError) as error:
        raise InvalidArgumentError(
            f"argument {field} cannot be part of a cache key: {error}",
            field=field,
            hint="pass plain data, or list the argument in ignore= if it cannot change the result",
        ) from None


def _encode(value: object) -> str:
    if isinstance(value, np.bool_ | np.integer | np.floating):
        value = value.item()
    if isinstance(value, list | tuple) and not hasattr(value, "_asdict"):
        return f"[{','.join(map(_encode, value))}]"
    if isinstance(value, set | frozenset):
        return f"set({','.join(sorted(map(_encode, value)))})"
    if isinstance(value, Mapping):
        return f"{{{','.join(sorted(f'{_encode(k)}:{_encode(v)}' for k, v in value.items()))}}}"
    if not isinstance(value, enum.Enum) and isinstance(value, str | int | float | None):
        return json.dumps(value)
    return f"{type(value).__qualname__}({_encode(_content(value))})"


def _content(value: object) -> object:  # noqa: PLR0911  # one per type
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, bytes | bytearray):
        return value.hex()
    if isinstance(value, np.ndarray):
        return [value.dtype.str, value.shape, value.tolist()]
    if isinstance(value, _BY_TEXT):
        return [str(value), str(getattr(value, "tzinfo", None))]
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return value._asdict()
    if hasattr(type(value), "model_fields"):  # Pydantic; `model_dump` would omit excluded fields
        return dict(value)  # type: ignore[call-overload]  # a model yields its fields
    raise TypeError(f"unsupported type {type(value).__qualname__}")
