"""The tables have a column for each subject and a dash where nothing was measured."""

from __future__ import annotations

from kvorum.cli.commands.bench import report
from kvorum.tools.bench.results import KIB, MIB, Load, Op, ResultRow, RowKey, Sample
from kvorum.tools.bench.targets import TargetResult, check_targets

ROWS = [
    ResultRow(RowKey("kvorum", "tcp", Op.GET, MIB, 1, 1, crc=True), Sample(2.5, 1, 1), 5),
    ResultRow(RowKey("redis", "tcp", Op.GET, MIB, 1, 1, crc=True), Sample(1.25, 1, 1), 5),
    ResultRow(RowKey("redis", "tcp", Op.PUT, 64 * KIB, 256, 2, crc=False), Sample(0.5, 1, 1), 5),
    ResultRow(
        RowKey("kvorum", "tcp", Op.LOOKUP, MIB, 1, 1, True, Load.BULK), Sample(None, 41.4, 99), 5
    ),
]


def test_rates_table_has_a_column_per_subject() -> None:
    table = report.rates(ROWS, ["kvorum tcp", "redis tcp"])
    assert table.columns == ("blocks", "op", "clients", "crc", "kvorum tcp", "redis tcp")
    assert table.rows == [
        ("64 KiB x 256", "put", "2", "no", "-", "0.50"),
        ("1 MiB", "get", "1", "yes", "2.50", "1.25"),
    ]


def test_lookups_table_has_rounded_percentiles() -> None:
    assert report.lookups(ROWS).rows == [("kvorum tcp", "1", "bulk", "41", "99")]


def test_verdicts_table_marks_unmeasured_targets() -> None:
    judged = [TargetResult("p", ">= 2", None, False), TargetResult("q", "", 3.0, True)]
    table = report.verdicts([*judged, TargetResult("r", "", 1.0, False)])
    assert [row[2:4] for row in table.rows] == [
        ("-", "not measured"),
        ("3.00", "holds"),
        ("1.00", "BROKEN"),
    ]


def test_verdicts_table_fits_80_columns() -> None:
    table = report.verdicts(check_targets(ROWS)).fitted(80, report.DISPENSABLE)
    assert sum(table.widths) + 3 * len(table.columns) + 1 <= 80


def test_subjects_are_cut_into_groups_that_fit() -> None:
    names = ["kvorum shm_copy", "memcached tcp", "socket unix"]
    assert report.groups(names, 80) == [names[:2], names[2:]]
    assert report.groups(names, 200) == [names]
    assert report.groups(names, 10) == [[name] for name in names]
    for group in report.groups(names, 80):
        table = report.rates(ROWS, group)
        assert sum(table.widths) + 3 * len(table.columns) + 1 <= 80
