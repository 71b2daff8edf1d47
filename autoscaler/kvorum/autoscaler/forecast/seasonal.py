"""The forecast models that need only numpy: persistence, seasonal naive and Fourier.

A model predicts, at each origin, the highest value of the next `horizon` buckets. It reads no
value after the origin, and returns NaN where it lacks history.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.autoscaler.forecast.history import Series

Origins = NDArray[np.int64]
Model = Callable[[Series, Origins], Series]

_SEASONS: Final = 3
_CORRELATION_MIN: Final = 0.3


def values_at(values: Series, indices: Origins) -> Series:
    """Return `values[indices]`, with NaN before the first value."""
    return np.where(indices >= 0, values[np.maximum(indices, 0)], np.nan)


def peak_after(values: Series, origins: Origins, horizon: int) -> Series:
    """Return what a model predicts: the highest of the `horizon` values after each origin."""
    peaks: Series = values_at(values, origins[:, None] + np.arange(1, horizon + 1)).max(axis=1)
    return peaks


def persistence(values: Series, origins: Origins) -> Series:
    """Predict no change. A model is used only if it beats this one."""
    return values[origins]


def seasonal_naive(period: int, horizon: int) -> Model | None:
    """Return the model that repeats the change seen one `period` earlier, up to that period's peak.

    Without that limit, a rise that comes early, or a burst, would have the usual rise added to it.
    It takes the median of up to three periods, so that one old spike does not return.
    """
    return partial(_repeat, period, horizon) if period >= horizon else None


def fourier(values: Series, horizon: int) -> Model | None:
    """Return the seasonal model for the strongest period of `values`, if there is one."""
    return seasonal_naive(detect_period(values), horizon)


def detect_period(values: Series) -> int:
    """Return the strongest period in buckets, or 0.

    The periodogram proposes periods, and the autocorrelation, its inverse transform, confirms one.
    """
    known = np.flatnonzero(~np.isnan(values))
    if len(known) < 16:
        return 0
    times = np.arange(len(values))
    filled = np.interp(times, known, values[known])
    residual = filled - np.polyval(np.polyfit(times, filled, 1), times)
    if residual.std() <= 1e-6 * filled.mean():
        return 0
    size = 1 << (2 * len(values)).bit_length()
    power = np.abs(np.fft.rfft(residual, size)) ** 2
    correlation = np.fft.irfft(power)[: len(values) // 2 + 1]
    lowest = -(-2 * size // len(values))  # a period must fit twice
    frequency = lowest + int(power[lowest:].argmax())
    # The strongest frequency of a narrow pulse may be a harmonic, so multiples are candidates.
    multiples = np.arange(len(correlation)) * frequency / size
    is_candidate = (np.abs(multiples - multiples.round()) <= 0.15) & (multiples > 0.5)
    period = int(np.where(is_candidate, correlation, -np.inf).argmax())
    return period if correlation[period] >= _CORRELATION_MIN * correlation[0] else 0


def _repeat(period: int, horizon: int, values: Series, origins: Origins) -> Series:
    earlier = [origins - season * period for season in range(1, _SEASONS + 1)]
    peaks = np.array([peak_after(values, at, horizon) for at in earlier])
    changes = peaks - [values_at(values, at) for at in earlier]
    changed = np.maximum(values[origins] + _lower_median(changes), 0)
    predicted: Series = np.minimum(changed, _lower_median(peaks))
    return predicted


def _lower_median(rows: Series) -> Series:
    """Return the lower median of each column's known values; NaN if it has none."""
    known = (~np.isnan(rows)).sum(axis=0)
    ordered = np.sort(rows, axis=0)  # NaN sorts last
    medians: Series = ordered[np.maximum(known - 1, 0) // 2, np.arange(rows.shape[1])]
    return medians
