"""The named column operations; `tests/native` covers those that have a C version."""

from __future__ import annotations

from array import array

from kvorum.core.structures import columns

COLUMN = array("H", [4, 1, 6, 1])


def test_take_reads_tuples_and_mappings() -> None:
    assert list(columns.take(("a", "b"), [1, 1, 0])) == ["b", "b", "a"]
    assert list(columns.take({"a": 1}, "a")) == [1]


def test_present_sees_removals_during_the_iteration() -> None:
    known = {"a": 1, "b": 2}
    assert [known.pop(key) for key in columns.present(known, "bxba")] == [2, 1]


def test_sorted_by_is_stable_in_both_directions() -> None:
    assert columns.sorted_by(COLUMN, range(4)) == [1, 3, 0, 2]
    assert columns.sorted_by(COLUMN, range(4), reverse=True) == [2, 0, 1, 3]


def test_flags_are_read_from_the_given_rows_only() -> None:
    assert columns.with_flag(COLUMN, [2, 0, 1], 3) == [2, 1]
    assert columns.union(COLUMN, [0, 1]) == 5
    assert columns.union(COLUMN, []) == 0


def test_arithmetic_is_not_limited_to_the_width_of_a_column() -> None:
    assert columns.scaled(COLUMN, [2, 0], 1 << 40) == [6 << 40, 4 << 40]


def test_is_uniform_compares_every_value() -> None:
    assert list(map(columns.is_uniform, ([], [1, 1], [1, 2, 1]))) == [True, True, False]


def test_capped_lowers_only_larger_values() -> None:
    assert [columns.capped(values, 2) for values in ([], [1, 2], [3, 1])] == [[], [1, 2], [2, 1]]


def test_groups_are_flattened_and_summed_in_order() -> None:
    groups = [[1, 2], [3, 4]]
    values = columns.flattened(groups)
    assert groups[0] == [1, 2]
    assert columns.group_sums(values, 1) == [1, 2, 3, 4]
    assert columns.group_sums(values, 2) == [3, 7]


def test_prefixed_keeps_the_order() -> None:
    assert columns.prefixed(b"n", [b"b", b""]) == [b"nb", b"n"]


def test_ends_repeats_no_value() -> None:
    assert [list(columns.ends(range(size))) for size in range(4)] == [[], [0], [0, 1], [0, 2]]
