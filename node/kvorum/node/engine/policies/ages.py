"""Classes of age: half octaves, fine where things happen fast and coarse where they are slow."""

from __future__ import annotations

from bisect import bisect_right
from itertools import chain
from typing import Final

import numpy as np
from numpy.typing import NDArray

UNIT_SHIFT: Final = 12
BINS: Final = 24
"""Number of classes: below 4.1 s, then two for each doubling up to 3.5 hours, and above."""
STARTS_MS: Final = (
    0,
    1 << UNIT_SHIFT,
    *chain.from_iterable(
        (2 << (UNIT_SHIFT + octave), 3 << (UNIT_SHIFT + octave)) for octave in range(BINS // 2)
    ),
)[: BINS + 1]
"""First age of each class; the last class is taken to end where the list ends."""
WIDTHS_MS: Final = np.diff(np.array(STARTS_MS, np.float64))
"""Length of each class, float64 [BINS]."""
_ENDS_MS: Final = np.array(STARTS_MS[1:], np.int64)


def _by_units(starts_ms: tuple[int, ...]) -> NDArray[np.int64]:
    """Return how many of `starts_ms` each age in whole units has reached, up to the last one."""
    return np.searchsorted(starts_ms, np.arange(0, starts_ms[-1] + 1, 1 << UNIT_SHIFT), "right")


_BIN_BY_UNITS: Final = _by_units(STARTS_MS[1:BINS])


def age_bin(age_ms: int) -> int:
    """Return the class of an age."""
    return bisect_right(STARTS_MS[1:BINS], age_ms)


def age_bins(ages_ms: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the classes of many ages, int64 [n]."""
    return _BIN_BY_UNITS.take(ages_ms >> UNIT_SHIFT, mode="clip")


def shares_ahead(ages_ms: NDArray[np.int64], bins: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return how much of its class each age has still before it, from 1 to 0, float64 [n]."""
    shares: NDArray[np.float64] = np.maximum(_ENDS_MS[bins] - ages_ms, 0) / WIDTHS_MS[bins]
    return shares


OLD: Final = 12
"""The class from which on rows are only ever worth less: nobody is still thinking."""
_PER_OCTAVE_SHIFT: Final = 4
OLD_OCTAVE: Final = (STARTS_MS[OLD] >> UNIT_SHIFT).bit_length()
_FINE: Final = (BINS // 2 + 2 - OLD_OCTAVE) << _PER_OCTAVE_SHIFT
AGES: Final = OLD + _FINE
"""Number of fine ages: the classes below `OLD`, then sixteen for each doubling."""
FINE_AFTER: Final = (
    *STARTS_MS[1:OLD],
    *(
        ((1 << _PER_OCTAVE_SHIFT) + step)
        << (UNIT_SHIFT + OLD_OCTAVE - 1 - _PER_OCTAVE_SHIFT + octave)
        for octave in range(_FINE >> _PER_OCTAVE_SHIFT)
        for step in range(1 << _PER_OCTAVE_SHIFT)
    ),
)
"""First age, in milliseconds, of each fine age but the first."""
_FINE_BY_UNITS: Final = _by_units(FINE_AFTER)


def fine_ages(ages_ms: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the fine ages of ages, int64 [n]."""
    return _FINE_BY_UNITS.take(ages_ms >> UNIT_SHIFT, mode="clip")


def _between() -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return the class of each fine age from `OLD` on, and how far it is on the way to the next."""
    starts = np.log2(STARTS_MS[OLD:BINS])
    ages = starts[0] + np.arange(_FINE) / (1 << _PER_OCTAVE_SHIFT)
    at = np.minimum(np.searchsorted(starts, ages, side="right") - 1, len(starts) - 2)
    return OLD + at, (ages - starts[at]) / np.diff(starts)[at]


_CLASS, _WAY = _between()


def refine(index: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the index of fine ages, float64 [states, AGES], from that of classes of age.

    Between the beginnings of two classes it is a power of age, and after the last one too.
    """
    log = np.log(index)
    fine = np.exp(log[:, _CLASS] + np.diff(log)[:, _CLASS] * _WAY)
    return np.concatenate([index[:, :OLD], fine], axis=1)
