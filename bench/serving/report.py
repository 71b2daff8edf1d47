"""The benchmark's rows: progress, the summary of several rounds, and tables."""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Sequence
from typing import Final

from kvorum.tools.text import Table

Row = dict[str, object]

CPU_FIGURES: Final = ("engine_cpu_s", "cache_cpu_s")
FIGURES: Final = (
    *("delivered", "requests_per_s", "ttft_p50_s", "ttft_p99_s", "itl_p99_s", "failed"),
    *CPU_FIGURES,
)
_NOT_MEDIANS: Final = {
    "delivered": min,
    "share_from_source": min,
    "failed": sum,
    "wrong": sum,
    "checked_pages": sum,
}
_STARTED_S: Final = time.monotonic()


def progress(text: str) -> None:
    """Print a line on stderr."""
    print(f"{time.monotonic() - _STARTED_S:4.0f} s  {text}", file=sys.stderr, flush=True)


def summarize(rounds: Sequence[Row], figures: Sequence[str] = FIGURES) -> Row:
    """Return one system's medians, with all its failures and its lowest `delivered`."""
    summary = {name: value for row in rounds for name, value in row.items()}
    for name in figures:
        values = [value for row in rounds if isinstance(value := row[name], int | float)]
        combine = _NOT_MEDIANS.get(name, statistics.median)
        summary[name] = round(combine(values), 4) if values else None
    return summary


def describe(
    title: str, rows: Sequence[Row], keys: tuple[str, str], figures: Sequence[str] = FIGURES
) -> str:
    """Return a table, and below it the rows' errors."""
    columns = (*keys, *figures)
    cells = [tuple("-" if row[x] is None else str(row[x]) for x in columns) for row in rows]
    errors = [f"{row[keys[0]]}, {row[keys[1]]}: {row['error']}" for row in rows if "error" in row]
    return "\n".join([title, Table("", columns, cells, keys).plain(), *errors])
