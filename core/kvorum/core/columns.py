"""Reads and writes many rows of a table's column in one call.

A column is a list, or an `array` or `bytearray` of integers. Unlike NumPy's indexing, the native
versions cost as little for one row as an assignment, so the same code serves batches of any size.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, MutableSequence, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from kvorum import native

T = TypeVar("T")
R = TypeVar("R", bound=NamedTuple)


def python_gather(column: Sequence[T], rows: Sequence[int], /) -> list[T]:
    """Return the values at `rows`."""
    return [column[row] for row in rows]


def python_scatter(column: MutableSequence[T], rows: Sequence[int], values: Iterable[T], /) -> None:
    """Set each of `rows` to its value."""
    for row, value in zip(rows, values, strict=True):
        column[row] = value


def python_fill(
    columns: Iterable[MutableSequence[Any]], rows: Sequence[int], value: object, /
) -> None:
    """Set `rows` of all `columns` to one value."""
    for column in columns:
        for row in rows:
            column[row] = value


def python_records(kind: type[R], rows: Iterable[tuple[Any, ...]], /) -> list[R]:
    """Return named tuples of the leading fields of `rows`, much faster than calling `kind`."""
    size = len(kind._fields)
    return [tuple.__new__(kind, row[:size]) for row in rows]


if TYPE_CHECKING or not native.ENABLED:
    gather, scatter, fill = python_gather, python_scatter, python_fill
    records = python_records
else:
    gather, scatter, fill = native.extension.gather, native.extension.scatter, native.extension.fill
    records = native.extension.records


@native.accelerated()
def split(data: bytes, sizes: Sequence[int]) -> tuple[bytes, ...]:
    """Cut a packed column into consecutive pieces of `sizes`, which add up to its length."""
    return struct.unpack("%ds" * len(sizes) % tuple(sizes), data)
