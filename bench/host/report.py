"""The benchmark's rows as text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from bench.host.results import FLOWS, PARTS, Row
from kvorum.tools.text import Table

_SHOWN_SHARE_MIN: Final = 0.03
"""Of a row's CPU time; threads with less are only in the JSON."""
_COLUMNS: Final = ("shape", "tokens", "operation", "GB")
_COST_COLUMNS: Final = ("engines", "nodes", "loop", "busiest loop", "its GB/s", "by thread")
_LEFT: Final = ("shape", "operation", "busiest loop", "by thread")


def describe(rows: Sequence[Row]) -> str:
    """Return a table for each part that has rows."""
    paragraphs = ["CPU time is in ms per GB."]
    for part, title in PARTS.items():
        if cells := [_cells(row) for row in rows if row["part"] == part]:
            columns = (*_COLUMNS, *(("flows",) if part == FLOWS else _COST_COLUMNS))
            paragraphs.append(f"{title}\n{Table('', columns, cells, _LEFT).plain()}")
    return "\n\n".join(paragraphs)


def label(row: Row) -> str:
    """Return what a row has measured."""
    return f"{row['part']} {row['shape']} {row['prompt_tokens']} {row['operation']}"


def _cells(row: Row) -> tuple[str, ...]:
    head = (row["shape"], f"{row['prompt_tokens']:,}", row["operation"], f"{row['gb']:.1f}")
    if row["part"] == FLOWS:
        return (*head, f"{row['flows']:.1f}")
    times = (f"{row[f'{name}_ms_per_gb']:,.0f}" for name in ("engine", "node", "loop"))
    return (*head, *times, row["busiest_thread"], f"{row['gb_per_s_max']:.1f}", _threads(row))


def _threads(row: Row) -> str:
    least_ms = _SHOWN_SHARE_MIN * (row["engine_ms_per_gb"] + row["node_ms_per_gb"])
    return ", ".join(
        f"{process}/{name} {ms:.0f}"
        for process, threads in row["threads_ms_per_gb"].items()
        for name, ms in threads.items()
        if ms >= least_ms
    )
