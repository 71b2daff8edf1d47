"""The reuse model of the learned policy: a Gittins index per row state and age.

1. `HazardSampler` counts rows *at risk* and rows reused per state and age bin. Evicted rows stay in
the sample, so eviction does not hide reuse. Late entry and censoring are handled as in Kaplan and
Meier (JASA 53/282, 1958).
2. `estimate` fits proportional hazards (Cox, J. Roy. Stat. Soc. B 34, 1972): a base rate per age
times a factor per feature. Few parameters keep it stable on a few hundred reuses; levels and states
with more data override the model.
3. `gittins` gives the best reuse rate per unit of time over all plans "keep until age t" (Gittins,
J. Roy. Stat. Soc. B 41, 1979). Evicting the lowest index is optimal if rows are reused
independently.
`GittinsTable` runs these in short steps, at most one per request, over the few hundred states that
occur. Age bins are half an octave wide, and an octave in the first seconds.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.core.structures.columns import present

UNIT_SHIFT: Final = 12
_FIRST_SHIFT: Final = 6
# Within a bin the state alone decides, so a cache that turns over in seconds needs short bins.
_SHORT_BINS: Final = UNIT_SHIFT - _FIRST_SHIFT
_OCTAVES_MAX: Final = 12
BINS: Final = _SHORT_BINS + 2 * _OCTAVES_MAX
"""Number of age bins: below 64 ms, one per doubling up to 8 s, two up to 3.5 hours, and above."""
STARTS_MS: Final = (
    0,
    *(1 << shift for shift in range(_FIRST_SHIFT, UNIT_SHIFT + 1)),
    *chain.from_iterable(
        (2 << (UNIT_SHIFT + octave), 3 << (UNIT_SHIFT + octave)) for octave in range(_OCTAVES_MAX)
    ),
)[: BINS + 1]
"""Lower bound of each age bin, followed by the nominal end of the last."""
WIDTHS_MS: Final = np.diff(np.array(STARTS_MS, np.float64))
"""Width of each age bin, float64 [BINS]."""
_ENDS_MS: Final = np.array(STARTS_MS[1:], np.int64)
Floats = NDArray[np.float64]
Ints = NDArray[np.int64]

# The weights of priors are given as numbers of pseudo-observations.
# For the first age bin: 0.4 in 4 s. More would be a rate that few real reuses can compete with.
_PRIOR_HAZARD: Final = 0.4 / (1 << _SHORT_BINS)
_AGE_WEIGHT: Final = 10.0
_FACTOR_WEIGHT: Final = 4.0
# Prior for abandoned rows, relative to others.
_RARE_FACTOR: Final = 0.1
_KIND_WEIGHT: Final = 20.0
_LEVEL_WEIGHT: Final = 20.0
_CELL_WEIGHT: Final = 1000.0
_THINK_TIME_MS: Final = 300_000
NO_PACE: Final = 0
"""Pace of a conversation with no gap between uses yet."""
# Pace is in units of 256 ms; gaps are capped at 17 minutes.
_PACE_SHIFT: Final = 8
_PACE_MAX: Final = 4_096
_USES_MANY: Final = 65
# Sentinels in `_ended_ms`: observation still open, and slot unused.
_WAITING: Final = -(1 << 62)
_FREE: Final = _WAITING - 1
_SLOTS_STEP: Final = 2_048


def _by_units(starts_ms: tuple[int, ...]) -> NDArray[np.uint8]:
    """Return a table from age, in 64 ms units, to the number of `starts_ms` reached."""
    units = np.diff(np.array([0, *starts_ms]) >> _FIRST_SHIFT)
    return np.repeat(np.arange(len(starts_ms) + 1, dtype=np.uint8), [*units, 1])


_BIN_BY_UNITS: Final = _by_units(STARTS_MS[1:BINS])


def age_bin(age_ms: int) -> int:
    """Return the bin of an age."""
    return bisect_right(STARTS_MS[1:BINS], age_ms)


def age_bins(ages_ms: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the bins of many ages, int64 [n]."""
    return _BIN_BY_UNITS.take(ages_ms >> _FIRST_SHIFT, mode="clip").astype(np.int64)


def shares_ahead(ages_ms: NDArray[np.int64], bins: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return the fraction of its bin that each age has left, float64 [n]."""
    shares: NDArray[np.float64] = np.maximum(_ENDS_MS[bins] - ages_ms, 0) / WIDTHS_MS[bins]
    return shares


OLD: Final = _SHORT_BINS + 12
"""First age bin beyond typical think time; from here on the index only decreases."""
_PER_OCTAVE_SHIFT: Final = 4
OLD_OCTAVE: Final = (STARTS_MS[OLD] >> UNIT_SHIFT).bit_length()
_FINE: Final = (_OCTAVES_MAX + 2 - OLD_OCTAVE) << _PER_OCTAVE_SHIFT
AGES: Final = OLD + _FINE
"""Number of fine age bins: the bins below `OLD`, then 16 per doubling."""
FINE_AFTER: Final = (
    *STARTS_MS[1:OLD],
    *(
        ((1 << _PER_OCTAVE_SHIFT) + step)
        << (UNIT_SHIFT + OLD_OCTAVE - 1 - _PER_OCTAVE_SHIFT + octave)
        for octave in range(_FINE >> _PER_OCTAVE_SHIFT)
        for step in range(1 << _PER_OCTAVE_SHIFT)
    ),
)
"""Lower bound in milliseconds of each fine bin but the first."""
_FINE_BY_UNITS: Final = _by_units(FINE_AFTER)


def fine_ages(ages_ms: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the fine bins of many ages, int64 [n]."""
    return _FINE_BY_UNITS.take(ages_ms >> _FIRST_SHIFT, mode="clip").astype(np.int64)


def _between() -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return the coarse bin and interpolation weight of each fine bin from `OLD` on."""
    starts = np.log2(STARTS_MS[OLD:BINS])
    ages = starts[0] + np.arange(_FINE) / (1 << _PER_OCTAVE_SHIFT)
    at = np.minimum(np.searchsorted(starts, ages, side="right") - 1, len(starts) - 2)
    return OLD + at, (ages - starts[at]) / np.diff(starts)[at]


_COARSE_BIN, _FRACTION = _between()


def refine(index: NDArray[np.float64]) -> NDArray[np.float64]:
    """Interpolate an index log-log to fine bins, float64 [states, AGES]."""
    log = np.log(index)
    fine = np.exp(log[:, _COARSE_BIN] + np.diff(log)[:, _COARSE_BIN] * _FRACTION)
    return np.concatenate([index[:, :OLD], fine], axis=1)


# Width of each bin in octaves; the first starts at age 0 and counts as one.
_OCTAVES: Final = np.array(
    [1.0, *(np.log2(STARTS_MS[age + 1] / STARTS_MS[age]) for age in range(1, BINS))]
)
# Smoothing kernel: an observation's weight halves with each bin of distance.
_NEAR: Final = 0.5 ** abs(np.arange(BINS)[:, None] - np.arange(BINS))
_ROUNDS: Final = 3
# Cost of fitting the base rates, in cells (state and age bin).
_BASES_CELLS: Final = 5_000
_HAZARD_MIN: Final = 1e-6
_HAZARD_MAX: Final = 0.97


@dataclass(frozen=True)
class Feature:
    """A categorical feature of the row state.

    Attributes:
        level: zero-based level of each state, int64 [states].
        memory_ms: age beyond which the effect fades.
        by_age: whether the effect is corrected per age bin.
    """

    level: Ints
    memory_ms: int = _THINK_TIME_MS
    by_age: bool = False

    def spread(self, factor: Floats) -> Floats:
        """Expand per-level factors, float64 [levels], to [states, BINS]."""
        ends = np.array(STARTS_MS[1:], np.float64)
        spread: Floats = (factor[:, None] ** np.minimum(1.0, self.memory_ms / ends))[self.level]
        return spread


def hazards(exposed: Floats, used: Floats, kind: Ints, features: Sequence[Feature]) -> Floats:
    """Estimate the probability of reuse within each age bin, float64 [states, BINS].

    Args:
        exposed: rows at risk, float64 [states, BINS].
        used: rows reused, float64 [states, BINS].
        kind: stratum of each state, int64 [states], with its own base rates. Kind 0 is the common
            case; the prior for the others is rare reuse.
        features: the covariates.
    """
    steps = estimate(exposed, used, kind, features)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            share: Floats = end.value
            return share


def estimate(
    exposed: Floats, used: Floats, kind: Ints, features: Sequence[Feature]
) -> Generator[int, None, Floats]:
    """Incremental `hazards`; yields the cost of each step, in cells, before running it."""
    yield _BASES_CELLS
    base = _bases(exposed, used, kind)
    effects = yield from _effects(exposed * base[kind], used.sum(axis=1), features)
    model = -np.expm1(np.log1p(-base)[kind] * effects)
    for feature in features:
        if feature.by_age:
            yield exposed.size
            model = _by_age(exposed, used, model, feature.level * (int(kind.max()) + 1) + kind)
    yield exposed.size
    share = (used + _CELL_WEIGHT * model) / (exposed + _CELL_WEIGHT)
    clipped: Floats = np.clip(_falling(share), _HAZARD_MIN, _HAZARD_MAX)
    return clipped


def _effects(
    expected: Floats, seen: Floats, features: Sequence[Feature]
) -> Generator[int, None, Floats]:
    """Fit a factor for each level of each feature; return their product by state and age."""
    effects = np.ones_like(expected)
    for _ in range(_ROUNDS):
        yield expected.size
        for feature in features:
            observed = np.bincount(feature.level, seen)
            predicted = np.bincount(feature.level, np.einsum("sa,sa->s", expected, effects))
            effects *= feature.spread((observed + _FACTOR_WEIGHT) / (predicted + _FACTOR_WEIGHT))
    return effects


def _by_age(exposed: Floats, used: Floats, model: Floats, level: Ints) -> Floats:
    """Correct the model per level and age bin with smoothed observations."""
    cells = level[:, None] * BINS + np.arange(BINS)
    count = (int(level.max()) + 1) * BINS
    observed, predicted = (
        np.bincount(cells.ravel(), returns.ravel(), count).reshape(-1, BINS) @ _NEAR + _LEVEL_WEIGHT
        for returns in (used, exposed * model)
    )
    corrected: Floats = np.minimum(model * (observed / predicted)[level], _HAZARD_MAX)
    return corrected


def _bases(exposed: Floats, used: Floats, kind: Ints) -> Floats:
    """Return the base hazard per kind and age bin, float64 [kinds, BINS]."""
    common = kind == 0
    base = np.empty((int(kind.max()) + 1, BINS))
    base[0] = _base(exposed[common].sum(axis=0), used[common].sum(axis=0))
    for one in range(1, len(base)):
        risks, returns = exposed[kind == one].sum(axis=0), used[kind == one].sum(axis=0)
        ratio = (returns.sum() + _FACTOR_WEIGHT * _RARE_FACTOR) / (risks @ base[0] + _FACTOR_WEIGHT)
        model = np.minimum(base[0] * ratio, _HAZARD_MAX)
        own = (returns + _KIND_WEIGHT * model) / (risks + _KIND_WEIGHT)
        base[one] = np.minimum(_falling(own), _HAZARD_MAX)
    return base


def _base(exposed: Floats, used: Floats) -> Floats:
    """Return the hazard of each age bin over all states.

    Each bin's prior is the previous bin's hazard per octave. A constant hazard per octave is a rate
    that falls with age, so without data the order is LRU.
    """
    hazard = np.empty(BINS)
    before = _PRIOR_HAZARD
    for age in range(BINS):
        risks = exposed[age] * _OCTAVES[age]
        before = (used[age] + _AGE_WEIGHT * before) / (risks + _AGE_WEIGHT)
        hazard[age] = min(before * _OCTAVES[age], _HAZARD_MAX)
    return _falling(hazard)


def _falling(hazard: Floats) -> Floats:
    """Force the rate to fall at least as the square root of age beyond think time.

    Users and tools make the rate non-monotonic in the first minutes, but sparse data at later ages
    must not rank old rows above young ones.
    """
    scale = np.sqrt(np.array(STARTS_MS[1:], np.float64)) / WIDTHS_MS
    speed = hazard * scale
    late = age_bin(_THINK_TIME_MS)
    np.minimum.accumulate(speed[..., late:], axis=-1, out=speed[..., late:])
    falling: Floats = speed / scale
    return falling


def gittins(hazard: Floats) -> Floats:
    """Return the Gittins index in reuses per millisecond; both arrays are [states, BINS]."""
    index = np.empty_like(hazard)
    remaining = plans(hazard)
    for start in range(BINS):
        index[:, start] = gittins_of(remaining, start)
    return index


def plans(hazard: Floats) -> Floats:
    """Return a new row's expected reuses and milliseconds cached from each age bin onwards.

    The result is float64 [2, BINS + 1, states].
    """
    rates = hazard.T
    alive = np.ones_like(rates)
    np.cumprod(1.0 - rates[:-1], axis=0, out=alive[1:])
    remaining = np.zeros((2, BINS + 1, len(hazard)))
    remaining[0, :-1] = alive * rates
    # On average a reuse happens in the middle of its bin.
    remaining[1, :-1] = alive * (1.0 - rates / 2.0) * WIDTHS_MS[:, None]
    # Sum from the end to preserve the precision of the small tail values.
    summed: Floats = remaining[:, ::-1].cumsum(axis=1)[:, ::-1]
    return summed


def gittins_of(remaining: Floats, start: int) -> Floats:
    """Return the index of each state at age bin `start`, given the result of `plans`."""
    gains, costs = remaining[:, start, None] - remaining[:, start + 1 :]
    best: Floats = (gains / costs).max(axis=0)
    return best


class StateLevels(NamedTuple):
    """The discretised features of a row.

    Attributes:
        passed: 1 if its conversation abandoned the row, otherwise 0.
        uses: level of the use count: 1, 2, 3 to 5, 6 to 16, 17 to 64, or more.
        pace: 0 for none, 1 up to 8 s, then one per doubling, at most 8.
        depth: 0 for fewer than 16 blocks, then one per doubling, at most 9.
    """

    passed: int
    uses: int
    pace: int
    depth: int


def _levels(lasts: tuple[int, ...], value_max: int) -> tuple[int, ...]:
    """Return the level of each value, given the last value of each level but the highest."""
    return tuple(bisect_left(lasts, value) for value in range(value_max + 1))


_BY_USES: Final = _levels((1, 2, 5, 16, 64), _USES_MANY)
_BY_PACE: Final = _levels((NO_PACE, 32, 64, 128, 256, 512, 1_024, 2_048), _PACE_MAX)
_BY_DEPTH_BITS: Final = _levels(tuple(range(4, 13)), 32)


def update_pace(pace: int, pause_ms: int) -> int:
    """Return the pace after another gap: a moving average with weight 1/2."""
    pause = (pause_ms >> _PACE_SHIFT) + 1 if pause_ms < _PACE_MAX << _PACE_SHIFT else _PACE_MAX
    return pause if pace == NO_PACE else (pace + pause) // 2


class StateRegistry:
    """Numbers states on first occurrence, using `add`."""

    def __init__(self, add: Callable[[StateLevels], int]) -> None:
        self._add = add
        self._numbers: dict[tuple[int, int, int, int], int] = {}

    def of(self, passed: int, uses: int, pace: int, depth: int) -> int:
        """Return the number of the state of a row."""
        levels = (
            passed,
            _BY_USES[uses] if uses < _USES_MANY else _BY_USES[_USES_MANY],
            _BY_PACE[pace],
            _BY_DEPTH_BITS[depth.bit_length()],
        )
        try:
            return self._numbers[levels]
        except KeyError:
            return self._numbers.setdefault(levels, self._add(StateLevels(*levels)))


class HazardSampler:
    """Counts rows at risk and rows reused, by state and age bin.

    Rows are sampled by the low bits of their key; the rate halves whenever the sample is full.
    Requests only record times, and binning is batched. Old counts decay.
    """

    def __init__(self, states: int, sample_max: int) -> None:
        self._states = states
        self._sample_max = sample_max
        self._mask = 0
        self._slots: dict[int, int] = {}
        self._free: list[int] = []
        self._state = array("I")
        self._since_ms = array("q")
        self._entered_ms = array("q")
        self._ended_ms = array("q")
        self._returned = bytearray()
        # Closed observations by state and age bin: rows at risk, and rows reused.
        self._counted = np.zeros((2, states, BINS))

    def __len__(self) -> int:
        return len(self._slots)

    def enter(self, key: int, state: int, since_ms: int, now_ms: int) -> None:
        """Open an observation of a row in `state` that was last used at `since_ms`."""
        if not self._free:
            self._replenish_slots(now_ms)
        if key & self._mask:
            return
        if key in self._slots:
            slot = self._slots[key]
            if self._state[slot] == state and self._since_ms[slot] == since_ms:
                return
            self._ended_ms[slot] = now_ms
        slot = self._slots[key] = self._free.pop()
        self._state[slot] = state
        self._since_ms[slot] = since_ms
        self._entered_ms[slot] = now_ms
        self._ended_ms[slot] = _WAITING

    def use(self, key: int, now_ms: int) -> None:
        """Record that a row was accessed or stored again."""
        if key in self._slots:
            slot = self._slots.pop(key)
            self._ended_ms[slot] = now_ms
            self._returned[slot] = True

    def use_many(self, keys: Sequence[int], now_ms: int) -> None:
        """`use` for many rows, most of which have no open observation."""
        for key in present(self._slots, keys):
            self.use(key, now_ms)

    def cancel(self, key: int) -> None:
        """Discard the open observation of a row: it is no leaf, so its uses are not reported."""
        if key in self._slots:
            slot = self._slots.pop(key)
            self._ended_ms[slot] = self._entered_ms[slot]

    def counts(self, now_ms: int) -> tuple[Floats, Floats]:
        """Return rows at risk and rows reused, both float64 [states, BINS].

        A row observed without reuse for part of a bin counts as that fraction.
        """
        self._count_ended()
        waiting = np.flatnonzero(np.asarray(self._ended_ms) == _WAITING)
        exposed, used = self._counted
        # Rounding can make the sum slightly negative.
        return np.maximum(exposed + self._at_risk(waiting, now_ms), 0.0), used.copy()

    def decay(self, factor: float) -> None:
        """Decay the counts of closed observations by `factor`."""
        self._counted *= factor

    def grow(self, states: int) -> None:
        """Extend the counts to `states` states."""
        self._states = max(self._states, states)

    def _at_risk(self, slots: Ints, until_ms: Ints | int) -> Floats:
        """Return the exposure of observations per age bin, float64 [states, BINS]."""
        states, since_ms = np.asarray(self._state)[slots], np.asarray(self._since_ms)[slots]
        entered_ms = np.asarray(self._entered_ms)[slots]
        return self._remaining(states, entered_ms - since_ms) - self._remaining(
            states, until_ms - since_ms
        )

    def _remaining(self, states: Ints, ages_ms: Ints) -> Floats:
        """Sum the fraction of each age bin that rows have left, float64 [states, BINS]."""
        ages = age_bins(ages_ms)
        here = self._tally(states, ages)
        return here.cumsum(axis=1) - here + self._tally(states, ages, shares_ahead(ages_ms, ages))

    def _tally(self, states: Ints, ages: Ints, weights: Floats | None = None) -> Floats:
        sums = np.bincount(states * BINS + ages, weights, self._states * BINS)
        return np.asarray(sums, np.float64).reshape(-1, BINS)

    def _count_ended(self) -> None:
        """Count closed observations and free their slots."""
        if more := self._states - self._counted.shape[1]:
            self._counted = np.concatenate([self._counted, np.zeros((2, more, BINS))], axis=1)
        ended_ms, is_returned = np.asarray(self._ended_ms), np.asarray(self._returned)
        ended, returned = np.flatnonzero(ended_ms > _WAITING), np.flatnonzero(is_returned)
        states = np.asarray(self._state)[returned]
        ages_ms = ended_ms[returned] - np.asarray(self._since_ms)[returned]
        ages = age_bins(ages_ms)
        exposed, used = self._counted
        exposed += self._at_risk(ended, ended_ms[ended])
        exposed += self._tally(states, ages, shares_ahead(ages_ms, ages))
        used += self._tally(states, ages)
        ended_ms[ended], is_returned[returned] = _FREE, False
        self._free += ended.tolist()

    def _replenish_slots(self, now_ms: int) -> None:
        """Free or allocate slots, lowering the sampling rate if the sample is full."""
        step = min(_SLOTS_STEP, self._sample_max // 2)
        while len(self._slots) > self._sample_max - step:
            self._mask = self._mask * 2 + 1
            for key in [key for key in self._slots if key & self._mask]:
                self._ended_ms[self._slots.pop(key)] = now_ms
        slots = len(self._state)
        if slots - len(self._slots) >= step:
            self._count_ended()
            return
        more = min(step, self._sample_max - slots)
        for column in (self._state, self._since_ms, self._entered_ms):
            column.frombytes(bytes(more * column.itemsize))
        self._returned += bytes(more)
        self._ended_ms += array("q", [_FREE]) * more
        self._free += range(slots, slots + more)


# Weights of the features in the distance between states; abandonment dominates.
_DISTANCE: Final = np.array(StateLevels(passed=100, uses=2, pace=1, depth=1))
# Pace predicts reuse within a turn; any effect at greater ages must be learned per age.
_TURN_MS: Final = 60_000
# A training step costs at most `_CELLS` cells (0.2 to 0.4 ms). The other constants give the cost of
# starting a piece of work, of counting, of one sample and of refining one state.
_CELLS: Final = 8_000
_STARTING: Final = 500
_COUNTING: Final = 4_000
_SAMPLES_SHIFT: Final = 1
_REFINING: Final = 64
_STATES_PER_PIECE: Final = 64


class GittinsTable:
    """The Gittins index in reuses per millisecond, at `values[state * AGES + fine_age]`."""

    def __init__(self, sampler: HazardSampler) -> None:
        self._sampler = sampler
        self._levels = array("q")
        self._learned = np.empty((0, len(_DISTANCE)), np.int64)
        blank = np.zeros((1, BINS))
        first = hazards(blank, blank, np.zeros(1, np.int64), ())
        self._unknown = array("d", refine(gittins(first)).tobytes())
        self.values = array("d")

    def add(self, levels: StateLevels) -> int:
        """Add a state and return its number; it copies the nearest state until it is trained."""
        number, values = len(self.values) // AGES, self._unknown
        if len(self._learned):
            nearest = int((abs(self._learned - levels) @ _DISTANCE).argmin())
            values = self.values[nearest * AGES : (nearest + 1) * AGES]
        self.values.extend(values)
        self._levels.extend(levels)
        self._sampler.grow(number + 1)
        return number

    def learn(self, now_ms: int) -> Iterator[bool]:
        """Retrain the table; each iteration runs one bounded step."""
        done = 0
        for cells in self._work(now_ms):
            if done and done + cells > _CELLS:
                yield True
                done = 0
            done += cells + _STARTING

    def _work(self, now_ms: int) -> Iterator[int]:
        """Retrain, yielding the cost of each piece in cells before running it."""
        if not self._levels:
            return
        yield _COUNTING + (len(self._sampler) >> _SAMPLES_SHIFT)
        exposed, used = self._sampler.counts(now_ms)
        levels = np.array(self._levels).reshape(len(exposed), -1)
        passed, uses, pace, depth = levels.T
        features = (
            Feature(uses),
            Feature(pace, _TURN_MS, by_age=True),
            Feature(depth, by_age=True),
        )
        share = yield from estimate(exposed, used, passed, features)
        index = yield from _indices(share)
        values = np.empty((len(levels), AGES))
        for start in range(0, len(levels), _STATES_PER_PIECE):
            yield _STATES_PER_PIECE * _REFINING
            values[start : start + _STATES_PER_PIECE] = refine(
                index[start : start + _STATES_PER_PIECE]
            )
        np.frombuffer(self.values)[: values.size] = values.ravel()
        self._learned = levels


def _indices(share: NDArray[np.float64]) -> Generator[int, None, NDArray[np.float64]]:
    """Incremental `gittins`; yields costs as `GittinsTable._work` does."""
    index = np.empty_like(share)
    yield share.size
    remaining = plans(share)
    for start in range(BINS):
        rows = _CELLS // (BINS - start)
        for row in range(0, len(share), rows):
            some = remaining[:, :, row : row + rows]
            yield some[0, start + 1 :].size
            index[row : row + rows, start] = gittins_of(some, start)
    return index
