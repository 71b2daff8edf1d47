"""Reads the arrival times of a log's requests, and finds their unit."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

import numpy as np
from numpy.typing import NDArray

_FIELDS: Final = (
    "startTime",
    "starttime",
    "start_time",
    "timestamp",
    "time",
    "created_at",
    "created",
)
_EPOCH_S_MIN: Final = 1e9
"""September 2001. A log with a smaller number counts from its own start."""
_TIME_MAX: Final = 1e19


def time_of(record: Mapping[str, object]) -> float:
    """Return a record's time as it is logged, a date in Unix seconds, or NaN if it has none."""
    value = next((record[name] for name in _FIELDS if record.get(name) is not None), None)
    if isinstance(value, int | float | str):
        with contextlib.suppress(ValueError, OverflowError):
            return float(value)
    if isinstance(value, str):
        with contextlib.suppress(ValueError):
            date = datetime.fromisoformat(value.strip().removesuffix(" UTC"))
            return date.replace(tzinfo=date.tzinfo or UTC).timestamp()
    return math.nan


def arrival_times_ms(times: Sequence[float], *, is_trace: bool) -> NDArray[np.float64] | None:
    """Return the times since the earliest, or None unless all are known and some differ.

    Unix times are in seconds to nanoseconds, by their size. Other numbers have a known unit only in
    a trace of block hashes.
    """
    values = np.array(times, np.float64)
    if not ((values >= 0) & (values < _TIME_MAX)).all():
        return None
    if values.min() >= _EPOCH_S_MIN:
        thousands = np.log10(values / _EPOCH_S_MIN) // 3
        values *= 1_000.0 ** (1 - thousands)
    elif not is_trace:
        return None
    values -= values.min()
    return values if values.any() else None
