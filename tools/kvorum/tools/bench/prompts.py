"""Compares systems on whole prompts, with one and with two copies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvorum.core.layout import BlockLayout
from kvorum.tools.bench.cluster import MODELS
from kvorum.tools.bench.ratios import OWN
from kvorum.tools.bench.results import PROMPT_BYTES_MAX, Cell, ResultRow
from kvorum.tools.text import Table

_MODELS: Final = {BlockLayout.of(model).part_bytes: name for name, model in MODELS.items()}


class ComparisonRow(NamedTuple):
    """Medians for one system. A put ends when all copies exist."""

    model: str
    copies: int
    op: str
    path: str
    system: str
    gb_s: float
    client_cpu_s_gb: float
    server_cpu_s_gb: float

    @property
    def label(self) -> str:
        """Display name of the cell, such as "tcp get llama-3-8b x 1"."""
        return f"{self.path} {self.op} {self.model} x {self.copies}"


def cells(*, quick: bool) -> list[Cell]:
    """Return one prompt of each model."""
    total = PROMPT_BYTES_MAX // 4 if quick else PROMPT_BYTES_MAX
    return [Cell(size_bytes=size, count=total // size) for size in _MODELS]


def row_of(row: ResultRow, copies: int) -> ComparisonRow:
    """Convert the result of one of `cells`."""
    key, sample = row.key, row.sample
    size_kb = key.size_bytes * key.count / 1e3  # microseconds per kB are seconds per GB
    figures = (sample.gb_s or 0.0, sample.client_cpu_us / size_kb, sample.server_cpu_us / size_kb)
    names = (_MODELS[key.size_bytes], copies, key.op.value, key.path, key.system)
    return ComparisonRow(*names, *figures)


def speedups(rows: Sequence[ComparisonRow], other: str) -> dict[ComparisonRow, float]:
    """Return the ratio of the rates for each row of Kvorum that the system `other` has too."""
    rates = {row.label: row.gb_s for row in rows if row.system == other}
    own = [row for row in rows if row.system == OWN and row.label in rates]
    return {row: row.gb_s / rates[row.label] for row in own}


def ratios_to_json(ratios: Mapping[ComparisonRow, float]) -> dict[str, Any]:
    """Return the result of `speedups`."""
    rows = [
        {"model": row.model, "copies": row.copies, "op": row.op, "path": row.path, "ratio": ratio}
        for row, ratio in ratios.items()
    ]
    return {"rows": rows}


def ratio_table(ratios: Mapping[ComparisonRow, float]) -> Table:
    """Return the ratios to the baseline for a terminal."""
    names = ComparisonRow._fields[:4]
    lines = [(*map(str, row[:4]), f"{ratio:.2f}") for row, ratio in ratios.items()]
    return Table("Speed over the baseline's", (*names, "ratio"), lines, names)


def table(rows: Sequence[ComparisonRow]) -> Table:
    """Return the rows for a terminal."""
    names = ComparisonRow._fields[:5]
    lines = [(*map(str, row[:5]), *(f"{figure:.2f}" for figure in row[5:])) for row in rows]
    title = "Whole prompts: medians of GB/s and of CPU seconds per GB"
    return Table(title, (*names, "GB/s", "client CPU", "server CPU"), lines, names)
