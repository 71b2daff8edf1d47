"""Reads and writes many rows of a table's column in one call.

A column is a list, or an `array` or `bytearray` of integers. Unlike NumPy's indexing, the native
versions cost as little for one row as an assignment, so the same code serves batches of any size.
"""

from __future__ import annotations

from collections.abc import Iterable, MutableSequence, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from kvorum import native

T = TypeVar("T")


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


if TYPE_CHECKING or not native.ENABLED:
    gather, scatter, fill = python_gather, python_scatter, python_fill
else:
    gather, scatter, fill = native.extension.gather, native.extension.scatter, native.extension.fill


def split(data: bytes, sizes: Sequence[int]) -> list[bytes]:
    """Cut a packed column into consecutive pieces of `sizes`."""
    pieces, end = [], 0
    for size in sizes:
        start, end = end, end + size
        pieces.append(data[start:end])
    return pieces
