"""A canonical form of function arguments, which unequal values never share.

An object is encoded by its class and all of its state. It is refused if it is compared by identity,
or if an extension type holds state that Python cannot read.
"""

from __future__ import annotations

import dataclasses
import enum
import ipaddress
import json
import re
import secrets
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from types import (
    MappingProxyType,
    MemberDescriptorType,
    MethodDescriptorType,
    SimpleNamespace,
    WrapperDescriptorType,
)
from typing import Any, Final
from uuid import UUID
from weakref import WeakKeyDictionary
from zoneinfo import ZoneInfo

import numpy as np

from kvorum.core.errors import InvalidArgumentError

_BY_TEXT: Final[tuple[type, ...]] = (
    *(Decimal, UUID, PurePath, datetime, date, time, timedelta, ZoneInfo, complex, range),
    *(ipaddress.IPv4Network, ipaddress.IPv6Network),
)
_STANDARD: Final = frozenset(
    {"builtins", "datetime", "decimal", "ipaddress", "numpy", "pathlib", "uuid"}
)
"""Packages whose classes are named without their module, as in the keys of release 0.2.0."""
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")  # JSON spells a pair like one character

_NATIVE: Final[dict[type, Callable[[Any], object]]] = {
    object: lambda _: None,
    SimpleNamespace: lambda _: None,
    str: lambda value: str.encode(value, errors="surrogatepass"),
    int: int.__int__,
    float: float.__float__,
    bytes: bytes.hex,
    bytearray: bytearray.hex,
    list: list.copy,
    tuple: lambda value: [*tuple.__iter__(value)],
    set: lambda value: {*set.__iter__(value)},
    frozenset: lambda value: {*frozenset.__iter__(value)},
    dict: lambda value: dict(dict.items(value)),
    OrderedDict: lambda value: [*OrderedDict.items(value)],
    defaultdict: lambda value: [dict(value), _factory_name(value.default_factory)],
    deque: lambda value: [[*value], value.maxlen],
    MappingProxyType: lambda value: value.copy(),
    re.Pattern: lambda value: [value.pattern, value.flags],
    np.ndarray: lambda value: [
        value.dtype.descr if value.dtype.names else value.dtype.str,
        [*value.shape],
        np.ndarray.tolist(value),
    ],
}
"""Returns the content of each supported type that is implemented in C."""
_PYDANTIC_URLS: Final = frozenset(
    f"pydantic_core._pydantic_core.{name}" for name in ("Url", "MultiHostUrl")
)
_LOCAL_NAMES: Final = WeakKeyDictionary[type, str]()


class Encoder:
    """Returns a text that distinguishes types, and ignores the order of dicts and sets."""

    def encode(self, value: Any) -> str:  # noqa: ANN401  # of any type
        """Return the text of a value; raises `TypeError` if not all of its state is visible."""
        if issubclass(type(value), np.generic):
            value = value.item() if value.dtype.kind in "biufU" else np.asarray(value)
        kind = type(value)
        if kind is list:
            return f"[{','.join(map(self.encode, value))}]"
        if kind in (set, frozenset):
            return f"set({','.join(sorted(map(self.encode, value)))})"
        if kind is dict:
            return self._join_items(
                [f"{self.encode(k)}:{self.encode(v)}" for k, v in value.items()]
            )
        if kind in (type(None), bool, int, float) or (kind is str and not _SURROGATE.search(value)):
            return json.dumps(value)
        return self._encode_object(value)

    def _join_items(self, items: list[str]) -> str:
        return f"{{{','.join(sorted(items))}}}"

    def _encode_object(self, value: object) -> str:
        name = _class_name(type(value))
        return f"{name}({self.encode(_state(value, name))})"


class ExactEncoder(Encoder):
    """Also distinguishes equal values that a function can tell apart, as by a dict's order.

    Where there is no such difference, its text is that of `Encoder`.

    Attributes:
        classes: those of the objects that it has encoded.
    """

    def __init__(self) -> None:
        self.classes: set[type] = set()

    def encode(self, value: Any) -> str:  # noqa: ANN401  # of any type
        """See `Encoder.encode`."""
        text, kind = super().encode(value), type(value)
        if kind is frozenset or issubclass(kind, np.generic):
            return f"{kind.__name__}({text})"
        if issubclass(kind, datetime | time) and value.fold:
            return f"fold({text})"
        return text

    def _join_items(self, items: list[str]) -> str:
        return f"ordered({','.join(items)})" if len(items) > 1 else super()._join_items(items)

    def _encode_object(self, value: object) -> str:
        self.classes.add(type(value))
        return super()._encode_object(value)


def canonical(value: object, field: str, encoder: Encoder | None = None) -> str:
    """Return the text of an argument, by default that of `Encoder`.

    Raises:
        InvalidArgumentError: not all of the value's state is visible, or it is nested too deeply.
    """
    try:
        return (encoder or Encoder()).encode(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgumentError(
            f"argument {field} cannot be part of a cache key: {error}",
            field=field,
            hint="pass plain data, or list the argument in ignore= if it cannot change the result",
        ) from None


def _state(value: object, name: str) -> object:
    kind = type(value)
    if isinstance(value, enum.Enum):
        return value.value
    if name in _PYDANTIC_URLS:
        return str(value)
    content: object
    if base := next((one for one in _BY_TEXT if isinstance(value, one)), None):
        content = [base.__str__(value), str(getattr(value, "tzinfo", None))]  # type: ignore[call-arg]  # unbound
        if "." not in name:
            return content  # the attributes of these classes are caches
    else:
        base = next(filter(_is_native, kind.__mro__))
        has_identity = kind.__eq__ is object.__eq__ and not dataclasses.is_dataclass(kind)
        if base not in _NATIVE or has_identity:
            raise TypeError(f"unsupported type {kind.__qualname__}")
        content = _NATIVE[base](value)
        if base is object and isinstance(value, Mapping):  # its items may be stored elsewhere
            content = dict(value)
    attributes = attributes_of(value)
    return [content, attributes] if attributes or kind is not base else content


def _is_native(kind: type) -> bool:
    """Return whether a class is implemented in C, and so may have state besides attributes."""
    return any(
        isinstance(one, MethodDescriptorType | WrapperDescriptorType) and one.__objclass__ is kind
        for one in vars(kind).values()
    )


def attributes_of(value: object) -> dict[str, object]:
    """Return the instance dict and the slots. `__getstate__` might omit some of them."""
    found = dict(getattr(value, "__dict__", {}))
    if "__orig_class__" in found:  # set by `Box[int](...)`
        found["__orig_class__"] = repr(found["__orig_class__"])
    for kind in type(value).__mro__:
        for name, slot in vars(kind).items() if "__slots__" in vars(kind) else ():
            if isinstance(slot, MemberDescriptorType):
                try:
                    found[f"{kind.__qualname__}.{name}"] = slot.__get__(value)
                except AttributeError:  # not set
                    continue
    return found


def _factory_name(factory: object) -> object:
    return _class_name(factory) if isinstance(factory, type) else factory


def _class_name(kind: type) -> str:
    """Return the name by which a class can be imported, or else one for this process only."""
    module, name = kind.__module__, kind.__qualname__
    loaded = sys.modules.get(module)
    found: object = loaded
    for part in name.split("."):
        found = getattr(found, part, None)
    if module.partition(".")[0] in _STANDARD and (found is kind or _is_native(kind)):
        return name
    if module == "__main__":
        module = PurePath(getattr(loaded, "__file__", None) or "").stem
    if found is kind and module:
        return f"{module}.{name}"
    return _LOCAL_NAMES.setdefault(kind, f"{secrets.token_hex(16)}.{name}")
