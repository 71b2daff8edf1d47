"""The block table's flags and rows."""

from __future__ import annotations

from kvorum.node.engine.index import table


def test_flags_have_distinct_bits() -> None:
    flags = [value for name, value in vars(table).items() if name.isupper() and name[0] != "_"]
    flags.remove(table.NO_ROW)
    flags.remove(table.UNREADABLE)
    assert sum(flags).bit_count() == len(flags)


def test_released_rows_are_acquired_before_the_table_grows() -> None:
    rows = table.BlockTable()
    assert rows.acquire_many(300) == list(range(300))
    rows.release_many([7, 3])
    assert (rows.acquire_many(0), rows.acquire_many(3), len(rows)) == ([], [7, 3, 300], 301)
