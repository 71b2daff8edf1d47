"""The native column operations equal the Python ones, in their results and their errors."""

from __future__ import annotations

from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import native
from kvorum.core.structures import columns
from kvorum.node.engine.events.blocks import WriteSpan
from kvorum.node.engine.index.parts import hash_groups

ROWS = 6
EDGES = [
    sign * 2**bits + step
    for bits in (0, 8, 16, 31, 32, 63, 64)
    for sign in (1, -1)
    for step in (-1, 0)
]
VALUES = st.sampled_from([*EDGES, None])
CODES = st.sampled_from([*"BHiIqQ", "list"])


def column_of(code: str):
    return list(range(ROWS)) if code == "list" else array(code, range(ROWS))


def outcome(function, *args):
    try:
        return function(*args)
    except (IndexError, OverflowError, TypeError) as error:
        return type(error)


@given(CODES, st.lists(st.tuples(st.integers(0, ROWS), VALUES), max_size=4), VALUES)
def test_native_operations_equal_the_python_ones(code: str, pairs: list, value: object) -> None:
    rows, values = [row for row, _ in pairs], [one for _, one in pairs]
    results = []
    for gather, scatter, fill in (
        (columns.gather, columns.scatter, columns.fill),
        (columns.python_gather, columns.python_scatter, columns.python_fill),
    ):
        first, second, third = column_of(code), column_of(code), column_of("Q")
        errors = (
            outcome(scatter, first, rows, iter(values)),
            outcome(fill, (second, third), rows, value),
        )
        results.append((errors, outcome(gather, first, tuple(rows)), first, second, third))
    assert results[0] == results[1]


@pytest.mark.parametrize("values", [[], [1, 2]])
def test_scatter_requires_one_value_for_each_row(values: list[int]) -> None:
    with pytest.raises(ValueError, match=r"one value|argument 2"):
        columns.scatter(bytearray(2), [0], values)


@pytest.mark.parametrize("records", [columns.records, columns.python_records], ids=["c", "python"])
def test_records_have_the_leading_fields_of_their_rows(records) -> None:
    made = records(WriteSpan, zip((1, 2), (3, 4), "ab", strict=True))
    assert [(one.offset, one.size, len(one)) for one in made] == [(1, 3, 2), (2, 4, 2)]
    assert hash(made[0]) == hash((1, 3))
    with pytest.raises(TypeError):
        records(WriteSpan, [(1, 2), None])
    with pytest.raises(ZeroDivisionError):
        records(WriteSpan, ((1 // size, size) for size in (1, 0)))


@given(st.lists(st.tuples(st.binary(), st.binary(), st.binary())))
def test_native_group_hashes_equal_the_python_ones(rows: list) -> None:
    fields = [[row[at] for row in rows] for at in range(3)]
    python = getattr(hash_groups, "__wrapped__", hash_groups)
    if native.ENABLED:
        assert native.extension.Accelerated("hash_groups", None, ())(*fields) == python(*fields)


def test_split_cuts_consecutive_pieces() -> None:
    assert columns.split(b"abcdef", [1, 3, 2]) == (b"a", b"bcd", b"ef")
