"""Reads a demand trace from CSV text, and resamples it to the simulator's steps."""

from __future__ import annotations

import contextlib
import csv
import datetime as dt
import io
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from kvorum.autoscaler.forecast.history import Series
from kvorum.core.errors import InvalidArgumentError, shown

TIME_UNITS_S: Final = {"ms": 0.001, "s": 1.0, "minute": 60.0, "hour": 3_600.0, "day": 86_400.0}
DURATION_DAYS_MAX: Final = 100

_UNIT_WORDS: Final = {
    "ms": "ms|millis|milliseconds?",
    "s": "s|secs?|seconds?",
    "minute": "mins?|minutes?",
    "hour": "h|hrs?|hours?",
    "day": "days?",
}
_UNIX_MS_MIN: Final = 1e11
"""As a Unix time in seconds, this would be in the year 5138."""
_UNIX_S_MIN: Final = 1e9
_DIGIT_DATE: Final = re.compile(r"20[0-9]{2}(0[1-9]|1[0-2])[0-3][0-9]([0-9]{2}){0,3}")
_TIME_NAME: Final = re.compile(
    r"((t|ts|time|timestamp|stamp|date|datetime|utc|unix|epoch|elapsed|at|window|interval|bucket"
    rf"|period|start|begin|from|end|stop|to|until|{'|'.join(_UNIT_WORDS.values())}) )+"
)
_ID_NAME: Final = re.compile(r"(.* )?(id|index|row|seq) ")
_DEMAND_NAME: Final = re.compile(
    r"((total|sum|num|of|per|s|sec|second|min|minute|hour) )*"
    r"(requests?|req|load|demand|traffic|qps|rps|rpm|tokens?|bytes|rate|count|value) "
    r"((total|sum|count|rate|per|s|sec|second|min|minute|hour) )*"
)
_QUANTITY: Final = re.compile(r"([0-9](?:.*[0-9])?)\s*(Mil|Bil|Tri|[kKMGT]i?)?\s*([^0-9.,]*)")
_MULTIPLES: Final = {"": 1.0, "Mil": 1e6, "Bil": 1e9, "Tri": 1e12} | {
    prefix + suffix: base**power
    for prefix, power in {"k": 1, "K": 1, "M": 2, "G": 3, "T": 4}.items()
    for suffix, base in (("", 1e3), ("i", 1024.0))
}
_MISSING: Final = frozenset({"", "-", "na", "n/a", "#n/a", "nan", "none", "null", "undefined"})
_DATA: Final = re.compile(r"[-+]?\.?[0-9]")
_COMMENT: Final = re.compile(r"#(?![A-Z/0]+[!?]$|N/A$)")  # but no spreadsheet error
_GROUPED: Final = {
    mark: re.compile(rf"[1-9][0-9]{{0,2}}(\{mark}[0-9]{{3}})+(\{decimal}[0-9]+)?")
    for mark, decimal in (",.", ".,")
}


@dataclass(frozen=True, slots=True)
class Trace:
    """A series in which each value lasts until the next time, and the last for a median interval.

    Attributes:
        times_s: ascending, from 0; one more than `values`.
        values: the demand, in any unit.
        column: name of the value column.
        time_unit: a key of `TIME_UNITS_S`, or "iso".
        missing_rows: rows without a value, during which the previous value lasts.
    """

    times_s: Series
    values: Series
    column: str
    time_unit: str
    missing_rows: int

    def demand(self, step_s: float, peak: float) -> Series:
        """Return the mean of each step, scaled so that the highest is `peak`."""
        steps = int(self.times_s[-1] / step_s + 1e-6)
        if steps < 2 or self.times_s[-1] > DURATION_DAYS_MAX * 86_400:
            raise InvalidArgumentError(
                f"the trace covers {self.times_s[-1]:g} s with the time unit {self.time_unit}",
                field="trace",
                limit=f"{2 * step_s:g} s to {DURATION_DAYS_MAX} days",
                hint="check --time-unit",
            )
        areas = self.values / (self.values.max() or 1.0) * np.diff(self.times_s)
        integral = np.concatenate(([0.0], areas.cumsum()))
        means = np.diff(np.interp(np.arange(steps + 1) * step_s, self.times_s, integral))
        if means.max() <= 0:
            raise InvalidArgumentError(f"{shown(self.column)} is 0 throughout", field="trace")
        scaled: Series = (means * (peak / means.max())).round(6)
        return scaled


class _Row(NamedTuple):
    line: int
    cells: list[str]


def parse_trace(text: str, column: str = "", time_unit: str = "") -> Trace:
    """Read a column of times, and `column` or else the one that must be the demand.

    Times are ISO 8601 (UTC unless they have an offset) or numbers. The unit of numbers is
    `time_unit`, or else the one in the column's name, or else seconds.

    Raises:
        InvalidArgumentError: the text is not such a table; the message names the line.
    """
    delimiter = max(";\t|, ", key=lambda mark: _fitness(text[:20_000], mark))
    header, rows = _table(text, delimiter)
    time_at = _time_column(header)
    at = _value_column(header, rows, time_at, column)
    present = [row for row in rows if "".join(row.cells[at : at + 1]).lower() not in _MISSING]
    if len(present) < 2:
        raise InvalidArgumentError(
            "the trace needs at least two rows of a time and a value", field="trace"
        )
    # From here on, a row is a time and a value.
    present = [_Row(line, ["".join(cells[time_at:][:1]), cells[at]]) for line, cells in present]
    values = _values(present, delimiter)
    times, unit = _times(present, delimiter, time_unit, header[time_at] if header else "")
    order = times.argsort(kind="stable")
    times = times[order] - times.min()
    intervals = np.diff(times)
    if not intervals.all():
        raise _invalid(present[order[intervals.argmin() + 1]], 0, "repeats an earlier time")
    times = np.append(times, times[-1] + np.median(intervals))
    name = header[at] if header else "column 2"
    return Trace(times, values[order], name, unit, len(rows) - len(present))


def _words(name: str) -> str:
    """Return the words of a column's name in lower case, each followed by a space."""
    spaced = re.sub("(?<=[a-z])(?=[A-Z])", " ", name).lower()
    return "".join(f"{word} " for word in re.findall(r"[^\W_]+", spaced))


def _time_column(header: Sequence[str]) -> int:
    return next((at for at, name in enumerate(header) if _TIME_NAME.fullmatch(_words(name))), 0)


def _value_column(header: Sequence[str], rows: Sequence[_Row], time_at: int, column: str) -> int:
    others = {at: name for at, name in enumerate(header) if at != time_at and name}
    if column:
        found = [at for at, name in others.items() if name.casefold() == column.casefold()]
    elif not header or not rows:
        return 1
    else:
        found = [
            at
            for at, name in others.items()
            if not (_TIME_NAME.fullmatch(_words(name)) or _ID_NAME.fullmatch(_words(name)))
            and any(_DATA.match(cell) for row in rows for cell in row.cells[at : at + 1])
        ]
        if found and _DEMAND_NAME.fullmatch(_words(header[found[0]])):
            return found[0]
    if len(found) == 1:
        return found[0]
    problem = f"has no column {shown(column)}" if column and not found else "has no clear demand"
    raise InvalidArgumentError(
        f"the trace {problem}",
        field="column",
        limit=shown(", ".join(others.values())) if header else "it has no header",
        hint="name one column with --column",
    )


def _values(rows: Sequence[_Row], delimiter: str) -> Series:
    """Parse the demand. Values may have one unit with different prefixes, such as 1.2 kB/s."""
    plain, multiples, first_unit = [], [], None
    for row in rows:
        found = _QUANTITY.fullmatch(row.cells[1])
        number, prefix, unit = found.groups("") if found else (row.cells[1], "", "")
        if found and number != "0":
            first_unit = unit if first_unit is None else first_unit
            if unit != first_unit:
                raise _invalid(row, 1, "has another unit than the rows before it")
        plain.append(_Row(row.line, [row.cells[0], number]))
        multiples.append(_MULTIPLES[prefix])
    return _numbers(plain, 1, delimiter) * multiples


def _split(text: str, delimiter: str) -> list[_Row]:
    """Return the rows that have content, without the empty columns on the left."""
    reader = csv.reader(io.StringIO(text), delimiter=delimiter, skipinitialspace=True)
    try:
        rows = [_Row(reader.line_num, [cell.strip() for cell in cells]) for cells in reader]
    except csv.Error as error:
        raise InvalidArgumentError(f"line {reader.line_num}: {error}", field="trace") from None
    rows = [row for row in rows if any(row.cells) and not _COMMENT.match(row.cells[0])]
    first = min((next(i for i, c in enumerate(row.cells) if c) for row in rows), default=0)
    return [_Row(row.line, row.cells[first:]) for row in rows] if first else rows


def _is_data(row: _Row) -> bool:
    return any(row.cells[1:]) and _DATA.match(row.cells[0]) is not None


def _fitness(sample: str, delimiter: str) -> float:
    """Return the number of data rows with this delimiter; a space is the last resort."""
    return sum(map(_is_data, _split(sample, delimiter))) * (0.25 if delimiter == " " else 1)


def _table(text: str, delimiter: str) -> tuple[list[str], list[_Row]]:
    """Return the header, if any, and the rows below it. Titles above the header are skipped."""
    rows = _split(text, delimiter)
    first_data = next((at for at, row in enumerate(rows) if _is_data(row)), len(rows))
    header: list[str] = []
    start = 0
    for at, (_, cells) in enumerate(rows[:first_data]):
        if any(map(_DATA.match, cells[1:])):
            continue  # a damaged first row must not pass for a title
        start = at + 1
        if header and not cells[0][:1].isalnum():  # a row of units
            header = [f"{header[0]} {cells[0]}", *header[1:]]
        elif any(cells[1:]):
            header = cells
    if header and not header[0]:
        raise InvalidArgumentError(
            "the first column has no name", field="trace", hint="remove a column of row numbers"
        )
    rows = [row for row in rows[start:] if row.cells != header]
    for row in rows:
        if any(row.cells[len(header) or 2 :]):
            raise _invalid(row, -1, "is in a column without a name")
    return header, rows


def _times(rows: Sequence[_Row], delimiter: str, unit: str, name: str) -> tuple[Series, str]:
    if re.search(r"[0-9][-/:T][0-9]|\.[0-9]+\.[0-9]{4}", rows[0].cells[0]):
        return np.array([_timestamp(row) for row in rows]), "iso"
    times = _numbers(rows, 0, delimiter)
    backwards = np.diff(times) * (times[-1] - times[0]) < 0
    if backwards.any():
        raise _invalid(rows[backwards.argmax() + 1], 0, "is out of order")
    if not unit:
        if all(_DIGIT_DATE.fullmatch(row.cells[0]) for row in rows):
            raise _invalid(rows[0], 0, "looks like a date: write it as 2025-01-31T14:00")
        words = _words(name).split()
        named = (u for u, like in _UNIT_WORDS.items() for w in words if re.fullmatch(like, w))
        unit = next(named, "s")
        if times.min() > _UNIX_S_MIN and unit != "ms":  # Unix times, whatever they are rounded to
            unit = "ms" if times.min() > _UNIX_MS_MIN else "s"
        while times.min() > 1_000 * _UNIX_MS_MIN:  # microseconds or nanoseconds
            times /= 1_000
    return times * TIME_UNITS_S[unit], unit


def _timestamp(row: _Row) -> float:
    try:
        moment = dt.datetime.fromisoformat(row.cells[0].removesuffix(" UTC").replace("/", "-"))
    except ValueError:
        raise _invalid(row, 0, "is not an ISO 8601 time, such as 2025-01-31T14:00:00Z") from None
    return moment.replace(tzinfo=moment.tzinfo or dt.UTC).timestamp()


def _numbers(rows: Sequence[_Row], at: int, delimiter: str) -> Series:
    """Parse one column, which may have decimal commas or thousands separators."""
    cells = [re.sub(r"(?<=[0-9])[\s'\u2019](?=[0-9]{3})", "", row.cells[at]) for row in rows]
    ungrouped = {
        mark: any(mark in cell and not pattern.fullmatch(cell) for cell in cells)
        for mark, pattern in _GROUPED.items()
    }
    grouping = "." if ungrouped[","] or any(cell.count(".") > 1 for cell in cells) else ","
    numbers = []
    for row, cell in zip(rows, cells, strict=True):
        is_grouped = any(pattern.fullmatch(cell) for pattern in _GROUPED.values())
        if delimiter == ";" and is_grouped and not any(ungrouped.values()):
            raise _invalid(row, at, "is ambiguous: write numbers without thousands separators")
        number = math.nan
        if grouping not in cell or _GROUPED[grouping].fullmatch(cell):
            with contextlib.suppress(ValueError):
                number = float(cell.replace(grouping, "").replace(",", "."))
        if not (0 if at else -1e100) <= number < 1e100:
            raise _invalid(row, at, "is not a number of 0 or more" if at else "is not a time")
        numbers.append(number)
    return np.array(numbers)


def _invalid(row: _Row, at: int, problem: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"line {row.line}: {shown(row.cells[at])} {problem}",
        field="trace",
        hint="each line holds a time and then a demand",
    )
