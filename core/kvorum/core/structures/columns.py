"""Reads and writes many rows of a table's column in one call.

A column is a list, or an `array` or `bytearray` of integers. Unlike NumPy's indexing, the native
versions cost as little for one row as an assignment, so the same code serves batches of any size.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable, Iterator, Mapping, MutableSequence, Sequence
from functools import reduce
from operator import iadd, or_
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


def take(source: Sequence[T] | Mapping[Any, T], keys: Iterable[Any]) -> Iterator[T]:
    """Yield `source[key]` for each key. Unlike `gather`, this accepts tuples and mappings."""
    return map(source.__getitem__, keys)


def present(container: Container[T], keys: Iterable[T]) -> Iterator[T]:
    """Yield the keys that are in `container`, which may change between two of them."""
    return filter(container.__contains__, keys)


def sorted_by(column: Sequence[int], rows: Iterable[int], *, reverse: bool = False) -> list[int]:
    """Return `rows` in the order of their values; equal ones keep their order."""
    return sorted(rows, key=column.__getitem__, reverse=reverse)


def with_flag(flags: Sequence[int], rows: Iterable[int], mask: int) -> list[int]:
    """Return those of `rows` that have any bit of `mask`."""
    return [row for row in rows if flags[row] & mask]


def union(flags: Sequence[int], rows: Sequence[int]) -> int:
    """Return the bits that any of `rows` has."""
    return reduce(or_, gather(flags, rows), 0)


def scaled(column: Sequence[int], rows: Iterable[int], factor: int) -> list[int]:
    """Return the values at `rows`, each times `factor`."""
    return [column[row] * factor for row in rows]


def is_uniform(values: Sequence[object]) -> bool:
    """Return whether all values are equal."""
    return not values or values.count(values[0]) == len(values)


def capped(values: Sequence[int], limit: int) -> Sequence[int]:
    """Return the values, with `limit` in place of each larger one."""
    if max(values, default=limit) <= limit:
        return values
    return [min(value, limit) for value in values]


def group_sums(values: list[int], size: int) -> list[int]:
    """Return the sum of every `size` consecutive values."""
    if size == 1:
        return values
    return [sum(values[start : start + size]) for start in range(0, len(values), size)]


def grouped(values: Iterable[T], size: int) -> list[tuple[T, ...]]:
    """Return every `size` consecutive values as a tuple; the inverse of `flattened`."""
    return list(zip(*[iter(values)] * size, strict=True))


def flattened(groups: Iterable[Sequence[T]]) -> list[T]:
    """Return the values of all groups in one list."""
    return reduce(iadd, groups, [])


def prefixed(prefix: bytes, keys: Iterable[bytes]) -> list[bytes]:
    """Return each key with `prefix` before it."""
    return [prefix + key for key in keys]


def ends(values: Sequence[T]) -> Sequence[T]:
    """Return the first and the last value; a single value only once."""
    return (values[0], values[-1]) if len(values) > 1 else values


@native.accelerated()
def split(data: bytes, sizes: Sequence[int]) -> tuple[bytes, ...]:
    """Cut a packed column into consecutive pieces of `sizes`, which add up to its length."""
    return struct.unpack("%ds" * len(sizes) % tuple(sizes), data)
