"""Tables, sizes and counts as text."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    import rich.table

_PADDING = 3
_FOLDED_CHARS_MIN = 10


@dataclass(frozen=True, slots=True)
class Table:
    """A table of text; the columns in `left` are left-aligned and the others right-aligned.

    `fitted` sets `limits`, the width of each column. Longer text continues on further lines.
    """

    title: str
    columns: tuple[str, ...]
    rows: list[tuple[str, ...]]
    left: Collection[str] = ()
    limits: tuple[int, ...] = ()

    @property
    def widths(self) -> list[int]:
        """Characters that each column takes."""
        cells = [self.columns, *self.rows]
        return [max(len(row[at]) for row in cells) for at in range(len(self.columns))]

    def without(self, column: str) -> Table:
        """Return the table without one of its columns."""
        at = self.columns.index(column)
        rows = [row[:at] + row[at + 1 :] for row in self.rows]
        return Table(self.title, self.columns[:at] + self.columns[at + 1 :], rows, self.left)

    def fitted(self, width: int, dispensable: Collection[str]) -> Table:
        """Drop `dispensable` columns, in order, until the table fits into `width`.

        If that is not enough, wrap headings and then text. Figures are never cut, so the last
        columns are dropped after that.
        """
        table = self
        for column in dispensable:
            if column in table.columns and table.excess(table.widths, width) > 0:
                table = table.without(column)
        while len(table.columns) > 1 and table.excess(table.wrapped(width), width) > 0:
            table = table.without(table.columns[-1])
        return replace(table, limits=tuple(table.wrapped(width)))

    def excess(self, widths: Collection[int], width: int) -> int:
        """Return by how much columns of these widths exceed the `width` of a terminal."""
        return sum(widths) + _PADDING * len(self.columns) + 1 - width

    def wrapped(self, width: int) -> list[int]:
        """Return the widths of the columns, narrowed towards `width` as far as they may be."""
        widths = self.widths
        for at, column in enumerate(self.columns):
            needed = max(map(len, ["", *column.split(), *(row[at] for row in self.rows)]))
            widths[at] = max(needed, widths[at] - max(self.excess(widths, width), 0))
        texts = [at for at, column in enumerate(self.columns) if column in self.left]
        while texts and self.excess(widths, width) > 0:
            widest = max(texts, key=widths.__getitem__)
            if widths[widest] <= _FOLDED_CHARS_MIN:
                break
            widths[widest] -= 1
        return widths

    def plain(self) -> str:
        """Return the table as lines of aligned columns, without its title."""
        widths = self.widths
        lines = []
        for row in (self.columns, *self.rows):
            cells = [
                cell.ljust(width) if column in self.left else cell.rjust(width)
                for cell, width, column in zip(row, widths, self.columns, strict=True)
            ]
            lines.append("  ".join(cells).rstrip())
        return "\n".join(lines)

    def rich(self, styles: Mapping[str, str]) -> rich.table.Table:
        """Return a rich table, styling the cells whose text is in `styles`."""
        import rich.box  # noqa: PLC0415  # only a terminal needs rich
        import rich.table  # noqa: PLC0415  # likewise
        import rich.text  # noqa: PLC0415  # likewise

        table = rich.table.Table(
            title=self.title,
            title_justify="left",
            title_style="bold",
            box=rich.box.SIMPLE_HEAD,
        )
        for at, column in enumerate(self.columns):
            side: Literal["left", "right"] = "left" if column in self.left else "right"
            if self.limits:
                table.add_column(column, justify=side, overflow="fold", width=self.limits[at])
            else:
                table.add_column(column, justify=side, no_wrap=True)
        for row in self.rows:
            table.add_row(*(rich.text.Text(cell, style=styles.get(cell, "")) for cell in row))
        return table


def format_size(count: float) -> str:
    """Return `count` bytes with a binary unit and one decimal."""
    value = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if value < 1024:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} TiB"


def format_count(count: int, word: str) -> str:
    """Return `count` with `word`, pluralized by "s"."""
    return f"{count} {word}{'' if count == 1 else 's'}"


def format_span(seconds: float) -> str:
    """Format an amount of time with at least two significant digits."""
    value, unit = next(
        (seconds / size, unit)
        for size, unit in ((3_600, "h"), (60, "min"), (1, "s"), (0.001, "ms"))
        if seconds >= size or unit == "ms"
    )
    return f"{value:,.1f} {unit}" if seconds else "0 s"


def format_uptime(seconds: float) -> str:
    """Format a time span in its largest convenient unit."""
    whole = int(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3_600:
        return f"{whole // 60} min"
    hours = whole // 3_600
    return f"{hours} h" if hours < 48 else f"{hours // 24} d"


def flag_of(name: str) -> str:
    """Return the flag of a setting or parameter."""
    return "--" + name.replace("_", "-")
