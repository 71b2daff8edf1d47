"""Tables, sizes and counts as text."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    import rich.table

_PADDING = 3


@dataclass(frozen=True, slots=True)
class Table:
    """A table of text; the columns in `left` are left-aligned and the others right-aligned.

    On a narrow terminal, the columns in `folded` continue on further lines.
    """

    title: str
    columns: tuple[str, ...]
    rows: list[tuple[str, ...]]
    left: Collection[str] = ()
    folded: Collection[str] = ()

    @property
    def widths(self) -> list[int]:
        """Characters that each column takes."""
        cells = [self.columns, *self.rows]
        return [max(len(row[at]) for row in cells) for at in range(len(self.columns))]

    def without(self, column: str) -> Table:
        """Return the table without one of its columns."""
        at = self.columns.index(column)
        rows = [row[:at] + row[at + 1 :] for row in self.rows]
        return Table(
            self.title, self.columns[:at] + self.columns[at + 1 :], rows, self.left, self.folded
        )

    def fitted(self, width: int, dispensable: Collection[str]) -> Table:
        """Drop `dispensable` columns, in order, until the table fits into `width`."""
        table = self
        for column in dispensable:
            if sum(table.widths) + _PADDING * len(table.columns) + 1 <= width:
                break
            if column in table.columns:
                table = table.without(column)
        return table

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
        for column in self.columns:
            side: Literal["left", "right"] = "left" if column in self.left else "right"
            if column in self.folded:
                table.add_column(column, justify=side, overflow="fold")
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


def format_uptime(seconds: float) -> str:
    """Format a time span in its largest convenient unit."""
    whole = int(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3_600:
        return f"{whole // 60} min"
    hours = whole // 3_600
    return f"{hours} h" if hours < 48 else f"{hours // 24} d"
