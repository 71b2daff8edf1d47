"""Checks of numbers, counts and keys that come from outside, the same on every way in.

Names: the one rule for clusters, zones, members, tenants and namespaces.

Names travel in messages, log lines, metrics and file names, so they are short and have no
character that any of these would have to escape.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError, shown

_NAME: Final = re.compile(r"[a-z0-9._-]+", re.ASCII)


def check_range(value: int, low: int, high: int, field: str) -> None:
    """Check a number.

    Raises:
        InvalidArgumentError: below `low` or above `high`.
    """
    if not low <= value <= high:
        raise InvalidArgumentError(f"{field} is {value}", field=field, limit=f"{low} to {high}")


def check_count(items: Collection[object], high: int, field: str, low: int = 1) -> None:
    """Check how many items there are.

    Raises:
        InvalidArgumentError: fewer than `low`.
        TooLargeError: more than `high`.
    """
    check_number(len(items), high, field, low)


def check_number(count: int, high: int, field: str, low: int = 1) -> None:
    """Check how many items are announced; raises as `check_count` does."""
    if count < low:
        raise InvalidArgumentError(f"{field} is empty", field=field, limit=f"{low} to {high}")
    if count > high:
        raise TooLargeError(f"{field} has {count} items", field=field, limit=f"{high} items")


def check_key(key: bytes, field: str) -> None:
    """Check a block key.

    Raises:
        InvalidArgumentError: not 64 bytes.
    """
    if len(key) != limits.KEY_BYTES:
        raise InvalidArgumentError(
            f"{field} has {len(key)} bytes", field=field, limit=f"{limits.KEY_BYTES} bytes"
        )


def check_adaptive(ttl: float, idle_ttl: float, field: str) -> None:
    """Check the two times between which nodes are to choose how long an unused block stays.

    Raises:
        InvalidArgumentError: one is missing, or the idle time is the longer one.
    """
    if not 0 < idle_ttl <= ttl:
        raise InvalidArgumentError(
            f"{field} with an idle time of {idle_ttl} and a time of {ttl}",
            field=field,
            limit="an idle time above 0 and up to the time after the store",
        )


def check_at_writer(replicas: int, *, is_strong: bool, field: str) -> None:
    """Check what else is asked of blocks whose only copy is to lie in their writer's zone.

    Raises:
        InvalidArgumentError: more copies, or the strong tier, which has them in several zones.
    """
    if replicas != 1 or is_strong:
        raise InvalidArgumentError(
            f"{field} with {replicas} replicas{' on the strong tier' if is_strong else ''}",
            field=field,
            limit="1 replica on the eventual tier",
        )


def check_name(value: object, field: str) -> str:
    """Return `value` if it is a name: 1 to 128 of `a-z 0-9 . _ -`.

    Raises:
        InvalidArgumentError: not text, empty, or with another character; it names `field`.
        TooLargeError: too long.
    """
    rule = f"1 to {limits.NAME_CHARS_MAX} of a-z 0-9 . _ -"
    if not isinstance(value, str) or not value:
        raise InvalidArgumentError(f"{field} is no name", field=field, limit=rule)
    if len(value) > limits.NAME_CHARS_MAX:
        raise TooLargeError(f"{field} has {len(value)} characters", field=field, limit=rule)
    if not _NAME.fullmatch(value):
        raise InvalidArgumentError(f"{field} is {shown(value)}", field=field, limit=rule)
    return value
