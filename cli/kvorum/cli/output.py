"""Formats results (stdout) and errors (stderr), and defines `--json` and `--debug`.

There are three forms: JSON lines, rich tables on a terminal, and plain text for pipes and logs.
This module does not import the client, so that `kvorum node` does not load it.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

import click

from kvorum.cli.errors import CommandError, ExitCode, NotFoundError, UsageError, exit_code_for
from kvorum.core.errors import KvorumError

if TYPE_CHECKING:
    import rich.table

JsonObject = Mapping[str, Any]


_PARTS: Final = ("field", "limit", "reason", "hint")

_PADDING = 3

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])


def print_json(value: JsonObject) -> None:
    """Write `value` as one line of JSON on stdout and flush."""
    print(json.dumps(value, ensure_ascii=False, separators=(", ", ": ")), flush=True)


def print_result(as_json: bool, value: JsonObject, text: str) -> None:
    """Write a result as JSON or as text."""
    if as_json:
        print_json(value)
    else:
        print(text, flush=True)


def is_terminal() -> bool:
    """Whether stdout is a terminal."""
    return sys.stdout.isatty()


def report(error: Exception, *, as_json: bool) -> ExitCode:
    """Write `error` as one line and return its exit code.

    JSON goes to stdout unless that fails; text goes to stderr.
    """
    value, exit_code = describe(error)
    if as_json:
        try:
            print_json({"error": value})
        except OSError:
            # silence the final flush
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        else:
            return exit_code
    print(_line(value), file=sys.stderr, flush=True)
    return exit_code


def describe(error: Exception) -> tuple[dict[str, Any], ExitCode]:
    """Return the JSON form of `error`, or of the first error in a group, and its exit code."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    match error:
        case KvorumError():
            return _value(error.code.name, error, retryable=error.retryable), exit_code_for(error)
        case CommandError():
            value = _value(error.code, error)
            if isinstance(error, NotFoundError):
                value["reason"] = error.reason or None
            return value, error.exit_code
        case click.ClickException():
            return _describe_click(error), ExitCode.USAGE
        case _:
            text = f"{type(error).__name__}: {error}"
            internal = CommandError(text, hint="--debug shows the traceback")
            return _value("INTERNAL", internal), ExitCode.FAILURE


def _describe_click(error: click.ClickException) -> dict[str, Any]:
    field = ""
    match error:
        case click.NoSuchOption():
            field = error.option_name
        case click.BadParameter(param=click.Parameter() as param):
            field = param.opts[0] if param.param_type_name == "option" else str(param.name)
        case click.BadOptionUsage():
            field = error.option_name
    message = error.format_message()
    context = error.ctx if isinstance(error, click.UsageError) else None
    if context is not None:
        if isinstance(error, click.NoSuchOption) and isinstance(context.command, click.Group):
            message += f" Flags go after the command: {context.command_path} COMMAND {field}."
        message += f" See {context.command_path} --help"
    return _value(UsageError.code, UsageError(message, field=field))


def _value(
    code: str, error: KvorumError | CommandError, *, retryable: bool = False
) -> dict[str, Any]:
    return {
        "code": code,
        "message": error.message,
        "field": error.field or None,
        "limit": error.limit or None,
        "hint": error.hint or None,
        "retryable": retryable,
    }


def _line(value: Mapping[str, Any]) -> str:
    """Return an error as one line, however many its message has."""
    message = " | ".join(str(value["message"]).splitlines())
    details = [f"{part}: {value[part]}" for part in _PARTS if value.get(part)]
    return "; ".join([f"kvorum: {value['code']}: {message}", *details])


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


def common_options(function: FunctionT) -> FunctionT:
    """Add `--json` (as `as_json`) and `--debug`, which only `kvorum.cli.main` reads."""
    flags = (
        click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line."),
        click.option(
            "--debug",
            is_flag=True,
            expose_value=False,
            help="Log everything, and show tracebacks.",
        ),
    )
    for flag in reversed(flags):
        function = flag(function)
    return function


def format_uptime(seconds: float) -> str:
    """Format a time span in its largest convenient unit."""
    whole = int(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3_600:
        return f"{whole // 60} min"
    hours = whole // 3_600
    return f"{hours} h" if hours < 48 else f"{hours // 24} d"
