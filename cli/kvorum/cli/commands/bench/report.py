"""Tables and plots of benchmark results."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.tools.bench.ratios import BASELINE, mean_of, speedups, transfer_keys
from kvorum.tools.bench.results import SHAPES, Load, Op, ResultRow, RowKey, block_label
from kvorum.tools.bench.targets import TargetResult
from kvorum.tools.figures import open_figure
from kvorum.tools.text import Table

HOLDS: Final = "holds"
BROKEN: Final = "BROKEN"
NOT_MEASURED: Final = "not measured"
OPEN: Final = "open"
"""The system to compare with is not installed."""
DISPENSABLE: Final = ("decided by",)
"""Columns to omit on a narrow terminal."""

_SUBJECT_CHARS: Final = 15
_CELL_CHARS: Final = 40
_LOADS: Final = {Load.NONE: "", Load.BULK: "bulk", Load.CONTROL: "control"}

_WIDTH: Final = 0.85


def groups(subjects: Sequence[str], width: int) -> list[Sequence[str]]:
    """Split subjects into groups of columns that fit the terminal width."""
    count = max((width - _CELL_CHARS) // (_SUBJECT_CHARS + 3), 1)
    return [subjects[start : start + count] for start in range(0, len(subjects), count)]


def rates(rows: Sequence[ResultRow], subjects: Sequence[str]) -> Table:
    """Return GB/s, a line for each cell and a column for each subject."""
    found = {row.key: row for row in rows if row.key.op is not Op.LOOKUP}
    cells = sorted({_cell(key) for key in found})
    lines = [
        (
            block_label(size, count),
            op,
            str(clients),
            "yes" if crc else "no",
            *(_rate(found, (size, count, op, clients, crc), name) for name in subjects),
        )
        for size, count, op, clients, crc in cells
    ]
    columns = ("blocks", "op", "clients", "crc", *subjects)
    return Table("GB/s, medians", columns, lines, left=("blocks", "op"))


def lookups(rows: Sequence[ResultRow]) -> Table:
    """Return microseconds of lookups, a line for each subject."""
    lines: list[tuple[str, ...]] = [
        (
            row.key.subject,
            str(row.key.clients),
            _LOADS[row.key.load],
            f"{row.sample.p50_us:.0f}",
            f"{row.sample.p99_us:.0f}",
        )
        for row in rows
        if row.key.op is Op.LOOKUP
    ]
    columns = ("subject", "clients", "beside", "p50", "p99")
    return Table("lookups, us, medians", columns, lines, left=("subject", "beside"))


def over_baseline(rows: Sequence[ResultRow]) -> Table:
    """Return Kvorum's speed over the baseline's for each cell, and the means of eight cells."""
    ratios = speedups(rows, BASELINE)
    lines: list[tuple[str, ...]] = [
        (key.label, "yes" if key.crc else "no", _LOADS[key.load], f"{ratios[key]:.2f}")
        for key in sorted(ratios, key=lambda key: (key.path, *_cell(key)))
    ]
    for path in ("tcp", "tls"):
        mean = mean_of(ratios, transfer_keys(path))
        if mean is not None:
            lines.append((f"{path}, geometric mean of eight cells", "yes", "", f"{mean:.2f}"))
    columns = ("cell", "crc", "beside", "ratio")
    return Table("speed over the baseline's", columns, lines, left=("cell", "beside"))


def verdicts(judged: Sequence[TargetResult]) -> Table:
    """Return the targets and their measured values."""
    lines: list[tuple[str, ...]] = [
        (
            verdict.name,
            verdict.wanted,
            "-" if verdict.measured is None else f"{verdict.measured:.2f}",
            _word(verdict),
            verdict.worst,
        )
        for verdict in judged
    ]
    columns = ("target", "wanted", "measured", "verdict", "decided by")
    return Table("targets", columns, lines, left=("target", "wanted", "verdict", "decided by"))


def _word(verdict: TargetResult) -> str:
    if verdict.holds is None:
        return f"{OPEN}: no {verdict.against}"
    if verdict.measured is None:
        return NOT_MEASURED
    return HOLDS if verdict.holds else BROKEN


def _cell(key: RowKey) -> tuple[int, int, str, int, bool]:
    return key.size_bytes, key.count, key.op.value, key.clients, key.crc


def _rate(
    found: dict[RowKey, ResultRow], cell: tuple[int, int, str, int, bool], subject: str
) -> str:
    for key, row in found.items():
        if key.subject == subject and _cell(key) == cell and row.sample.gb_s is not None:
            return f"{row.sample.gb_s:.2f}"
    return "-"


def draw(rows: Sequence[ResultRow], subjects: Sequence[str], path: Path) -> None:
    """Plot one client's verified get and put throughput.

    Raises:
        FileError: the file cannot be written.
    """
    rates = {
        (row.key.subject, row.key.op, row.key.size_bytes, row.key.count): row.sample.gb_s
        for row in rows
        if row.key.clients == 1 and row.key.crc
    }
    with open_figure(path, (12, 7)) as figure:
        for axes, op in zip(figure.subplots(2, 1, sharex=True), (Op.GET, Op.PUT), strict=True):
            for at, subject in enumerate(subjects):
                step = _WIDTH / len(subjects)
                places = [shape + at * step - _WIDTH / 2 for shape in range(len(SHAPES))]
                heights = [rates.get((subject, op, *shape)) or 0.0 for shape in SHAPES]
                axes.bar(places, heights, step, label=subject, align="edge")
            axes.set_ylabel(f"{op}, GB/s")
            axes.set_yscale("symlog", linthresh=1.0)
            axes.grid(axis="y", alpha=0.3)
            axes.set_xticks(range(len(SHAPES)), [block_label(*shape) for shape in SHAPES])
        figure.axes[0].legend(ncols=4, fontsize="small")
        figure.suptitle("One client, loopback, CRC-32C verified at the reader; medians")
