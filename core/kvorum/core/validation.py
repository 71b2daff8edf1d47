"""Validation of untrusted numbers, counts, keys and names, shared by every API.

Names of clusters, zones, members, tenants and namespaces appear in messages, logs, metrics and file
names, so they are short and need no escaping.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from datetime import timedelta
from numbers import Real
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError, shown

_NAME: Final = re.compile(r"[a-z0-9._-]+", re.ASCII)


def check_range(value: int, low: int, high: int, field: str, unit: str = "") -> None:
    """Raise `InvalidArgumentError` unless `low <= value <= high`."""
    if not low <= value <= high:
        limit = f"{low} to {high} {unit}".rstrip()
        raise InvalidArgumentError(f"{field} is {value}", field=field, limit=limit)


def check_integer(value: object, low: int, high: int, field: str) -> int:
    """Like `check_range`, for a user's value that may not be an integer; returns it."""
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise _out_of_range(value, field, f"{low} to {high}")
    return value


def check_real(value: object, low: float, high: float, field: str) -> None:
    """Like `check_integer`, for an integer or a float."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not low <= value <= high:
        raise _out_of_range(value, field, f"{low:g} to {high:g}")


def _out_of_range(value: object, field: str, limit: str) -> InvalidArgumentError:
    name = field.rpartition(".")[2]
    return InvalidArgumentError(f"{name} is {shown(value)}", field=field, limit=limit)


def check_count(items: Collection[object], high: int, field: str, low: int = 1) -> None:
    """Check the length of a collection.

    Raises:
        InvalidArgumentError: fewer than `low` items.
        TooLargeError: more than `high` items.
    """
    check_number(len(items), high, field, low)


def check_number(count: int, high: int, field: str, low: int = 1) -> None:
    """Check a declared item count, like `check_count`."""
    if count < low:
        raise InvalidArgumentError(f"{field} is empty", field=field, limit=f"{low} to {high}")
    if count > high:
        raise TooLargeError(f"{field} has {count} items", field=field, limit=f"{high} items")


def check_key(key: bytes, field: str) -> None:
    """Raise `InvalidArgumentError` unless `key` has 64 bytes."""
    if len(key) != limits.KEY_BYTES:
        raise InvalidArgumentError(
            f"{field} has {len(key)} bytes", field=field, limit=f"{limits.KEY_BYTES} bytes"
        )


def check_adaptive(ttl: float, idle_ttl: float, field: str) -> None:
    """Check the bounds of an adaptive TTL.

    Raises:
        InvalidArgumentError: one is missing, or the idle TTL exceeds the TTL.
    """
    if not 0 < idle_ttl <= ttl:
        raise InvalidArgumentError(
            f"{field} is set with idle TTL {idle_ttl} and TTL {ttl}",
            field=field,
            limit="0 < idle TTL <= TTL",
        )


def check_at_writer(replicas: int, *, is_strong: bool, field: str) -> None:
    """Check a namespace that keeps its only copy in the writer's zone.

    Raises:
        InvalidArgumentError: it has several replicas or uses the strong tier.
    """
    if replicas != 1 or is_strong:
        raise InvalidArgumentError(
            f"{field} with {replicas} replicas{' on the strong tier' if is_strong else ''}",
            field=field,
            limit="1 replica on the eventual tier",
        )


def check_name(value: object, field: str) -> str:
    """Return `value` if it is a valid name: 1 to 128 of `a-z 0-9 . _ -`.

    Raises:
        InvalidArgumentError: not a string, empty, or with another character.
        TooLargeError: too long.
    """
    rule = f"1 to {limits.NAME_CHARS_MAX} of a-z 0-9 . _ -"
    if not isinstance(value, str) or not value:
        raise InvalidArgumentError(f"{field} must be a non-empty string", field=field, limit=rule)
    if len(value) > limits.NAME_CHARS_MAX:
        raise TooLargeError(f"{field} has {len(value)} characters", field=field, limit=rule)
    if not _NAME.fullmatch(value):
        raise InvalidArgumentError(f"{field} is {shown(value)}", field=field, limit=rule)
    return value


def check_duration(value: object, field: str) -> float:
    """Return a positive number of seconds, given as a number or a `timedelta`."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, Real) or not 0 < float(seconds) < 2**40:
        raise InvalidArgumentError(
            f"{field} is {shown(value)}", field=field, limit="a positive number of seconds"
        )
    return float(seconds)
