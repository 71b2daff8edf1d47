"""What it is worth to keep a row, by its state and its age, learned in short steps.

States get numbers as they turn up: of all that could be, few hundreds do, so learning looks at
these alone. Between two requests at most one step of it is done.

Classes of age: half octaves, fine where things happen fast and coarse where they are slow.

From observed returns to what it is worth to keep a row: hazards, and Gittins' index of them.

The hazard of a row in a class of age is a base rate of that class times one factor for each
feature of the row's state (proportional hazards: Cox, J. Roy. Stat. Soc. B 34, 1972). Few numbers
are learned so, which is what keeps a policy calm that sees some hundred returns only; where a
level of a feature, or a state, has seen more of its own, its own counts take over.

The index of a row is the most returns per time of keeping it that any plan of the form "keep it
until it is so old" promises from its age on: Gittins' index of the row as a bandit (J. Roy. Stat.
Soc. B 41, 1979). Letting the least index go is the best there is if rows return independently.

What tells candidates apart: four things that a row did, each in a few levels.

Learns how soon rows are used again, from a bounded sample of them.

A row is *at risk* from when it could be evicted until it is used, evicted or not: a row that was
dropped stays in the sample, so what eviction hides is seen all the same, when the block comes back.
For each state and each class of age this counts rows at risk and rows used, with late entry and
with rows whose end is not seen yet: what Kaplan and Meier's estimate needs (JASA 53/282, 1958).
Old observations fade. A request only notes times; they are sorted into classes many at once.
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
Floats = NDArray[np.float64]
Whole = NDArray[np.int64]

# Pseudo-observations: how many real ones it takes to be believed.
_PRIOR_HAZARD: Final = 0.4
_AGE_WEIGHT: Final = 10.0
_FACTOR_WEIGHT: Final = 4.0
# What is believed of a kind before it was seen: being passed over is nearly the end.
_RARE_FACTOR: Final = 0.1
_KIND_WEIGHT: Final = 20.0
_LEVEL_WEIGHT: Final = 20.0
_CELL_WEIGHT: Final = 1000.0
_THINKING_MS: Final = 300_000
NO_PACE: Final = 0
"""The pace of a conversation that has not paused yet."""
# Paces are in quarters of a second, and a pause counts as 17 minutes at most.
_PACE_SHIFT: Final = 8
_PACE_MAX: Final = 4_096
_USES_MANY: Final = 65
# In place of when a wait ended: it goes on, or the slot holds none.
_WAITING: Final = -(1 << 62)
_FREE: Final = _WAITING - 1
_SLOTS_STEP: Final = 2_048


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


# How much older a row grows in each class, in octaves; the first begins at no age at all.
_OCTAVES: Final = np.array(
    [1.0, *(np.log2(STARTS_MS[age + 1] / STARTS_MS[age]) for age in range(1, BINS))]
)
# What was seen in a class of age counts half in those beside it, a quarter in the next, and so on.
_NEAR: Final = 0.5 ** abs(np.arange(BINS)[:, None] - np.arange(BINS))
_ROUNDS: Final = 3
# Base rates take as long as so many classes of age of states do elsewhere.
_BASES_CELLS: Final = 5_000
_HAZARD_MIN: Final = 1e-6
_HAZARD_MAX: Final = 0.97


@dataclass(frozen=True)
class Feature:
    """Something that a row did, in levels.

    Attributes:
        level: the level that each state has, int64 [states], from 0.
        memory_ms: up to which age its effect is a whole one; from there on it fades with age.
        by_age: whether the effect may be another at each age, so far as that was seen.
    """

    level: Whole
    memory_ms: int = _THINKING_MS
    by_age: bool = False

    def spread(self, factor: Floats) -> Floats:
        """Return the effect of factors of levels, float64 [levels], on states and ages."""
        ends = np.array(STARTS_MS[1:], np.float64)
        spread: Floats = (factor[:, None] ** np.minimum(1.0, self.memory_ms / ends))[self.level]
        return spread


def hazards(exposed: Floats, used: Floats, kind: Whole, features: Sequence[Feature]) -> Floats:
    """Estimate the share of rows at risk that are used before they leave their class of age.

    Args:
        exposed: rows at risk, float64 [states, BINS].
        used: rows used, float64 [states, BINS].
        kind: the kind of each state, int64 [states]; each kind has base rates of its own. Those of
            kind 0 are taken for what is common, all others for what hardly ever returns.
        features: what else tells states apart.

    Returns:
        float64 [states, BINS], each between 0 and 1.
    """
    steps = estimate(exposed, used, kind, features)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            share: Floats = end.value
            return share


def estimate(
    exposed: Floats, used: Floats, kind: Whole, features: Sequence[Feature]
) -> Generator[int, None, Floats]:
    """Do the same in pieces; yield before each how large it is, in classes of age of states."""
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
            got = np.bincount(feature.level, seen)
            due = np.bincount(feature.level, np.einsum("sa,sa->s", expected, effects))
            effects *= feature.spread((got + _FACTOR_WEIGHT) / (due + _FACTOR_WEIGHT))
    return effects


def _by_age(exposed: Floats, used: Floats, model: Floats, level: Whole) -> Floats:
    """Correct a model at each level and age by what was seen there, and at ages near it."""
    cells = level[:, None] * BINS + np.arange(BINS)
    count = (int(level.max()) + 1) * BINS
    got, due = (
        np.bincount(cells.ravel(), returns.ravel(), count).reshape(-1, BINS) @ _NEAR + _LEVEL_WEIGHT
        for returns in (used, exposed * model)
    )
    corrected: Floats = np.minimum(model * (got / due)[level], _HAZARD_MAX)
    return corrected


def _bases(exposed: Floats, used: Floats, kind: Whole) -> Floats:
    """Return the hazard of each kind and class of age, float64 [kinds, BINS]."""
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
    """Return the hazard of each class of age over all states.

    Each class leans on the one before it, per octave of age. A hazard that is alike in all octaves
    is a rate that falls with age, so what is not known yet is ordered as LRU orders it.
    """
    hazard = np.empty(BINS)
    before = _PRIOR_HAZARD
    for age in range(BINS):
        risks = exposed[age] * _OCTAVES[age]
        before = (used[age] + _AGE_WEIGHT * before) / (risks + _AGE_WEIGHT)
        hazard[age] = min(before * _OCTAVES[age], _HAZARD_MAX)
    return _falling(hazard)


def _falling(hazard: Floats) -> Floats:
    """Let the rate only fall, as the root of age at least, where nobody is still thinking.

    Pauses of people and tools make the rate rise and fall in the first minutes; what little is
    seen of later ages must not let the old look better than the young.
    """
    scale = np.sqrt(np.array(STARTS_MS[1:], np.float64)) / WIDTHS_MS
    speed = hazard * scale
    late = age_bin(_THINKING_MS)
    np.minimum.accumulate(speed[..., late:], axis=-1, out=speed[..., late:])
    falling: Floats = speed / scale
    return falling


def gittins(hazard: Floats) -> Floats:
    """Return the index of each state and class of age, in returns per millisecond kept.

    Args:
        hazard: float64 [states, BINS].

    Returns:
        float64 [states, BINS].
    """
    index = np.empty_like(hazard)
    ahead = plans(hazard)
    for start in range(BINS):
        index[:, start] = gittins_of(ahead, start)
    return index


def plans(hazard: Floats) -> Floats:
    """Return what keeping a row promises from each class of age on, and what it costs.

    Returns:
        returns, and milliseconds kept, of all classes from each on and of none, as expected for a
        new row; float64 [2, BINS + 1, states].
    """
    rates = hazard.T
    alive = np.ones_like(rates)
    np.cumprod(1.0 - rates[:-1], axis=0, out=alive[1:])
    ahead = np.zeros((2, BINS + 1, len(hazard)))
    ahead[0, :-1] = alive * rates
    # Who returns within a class does so in its middle, on average.
    ahead[1, :-1] = alive * (1.0 - rates / 2.0) * WIDTHS_MS[:, None]
    # Summed from the end, so that the small numbers there keep their digits.
    summed: Floats = ahead[:, ::-1].cumsum(axis=1)[:, ::-1]
    return summed


def gittins_of(ahead: Floats, start: int) -> Floats:
    """Return the index of each state in one class of age, float64 [states]: see `gittins`.

    Args:
        ahead: the `plans` of the states.
        start: the class of age.
    """
    gains, costs = ahead[:, start, None] - ahead[:, start + 1 :]
    best: Floats = (gains / costs).max(axis=0)
    return best


class Levels(NamedTuple):
    """A state.

    Attributes:
        passed: 1 if its conversation has passed the row over, otherwise 0.
        uses: how often it was used: 1, 2, 3 to 5, 6 to 16, 17 to 64 times, or more.
        pace: 0 for none, 1 up to 8 s, one more for each doubling, 8 at most.
        depth: 0 for a chain of less than 16 blocks, one more for each doubling, 9 at most.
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


def paced(pace: int, pause_ms: int) -> int:
    """Return the pace after a pause: a mean of pauses, each weighing as much as all before it."""
    pause = (pause_ms >> _PACE_SHIFT) + 1 if pause_ms < _PACE_MAX << _PACE_SHIFT else _PACE_MAX
    return pause if pace == NO_PACE else (pace + pause) // 2


class States:
    """Numbers of states; `add` gives one to each that turns up."""

    def __init__(self, add: Callable[[Levels], int]) -> None:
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
            return self._numbers.setdefault(levels, self._add(Levels(*levels)))


class Returns:
    """Rows at risk and rows used, by state and class of age.

    The sample is chosen by the lowest bits of a row's key: the same rows always, and half of them
    whenever the sample is full. Each *wait* of a sampled row has a slot until it was counted.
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
        # Of waits that are over, by state and class of age: rows at risk, and rows used.
        self._counted = np.zeros((2, states, BINS))

    def __len__(self) -> int:
        return len(self._slots)

    def enter(self, key: int, state: int, since_ms: int, now_ms: int) -> None:
        """Note that a row, last used at `since_ms`, is at risk in a state from now on."""
        if not self._free:
            self._make_room(now_ms)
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
        """Note that a row was used, or came back."""
        if key in self._slots:
            slot = self._slots.pop(key)
            self._ended_ms[slot] = now_ms
            self._returned[slot] = True

    def cancel(self, key: int) -> None:
        """Discard the open observation of a row: it is no leaf, so its uses are not reported."""
        if key in self._slots:
            slot = self._slots.pop(key)
            self._ended_ms[slot] = self._entered_ms[slot]

    def counts(self, now_ms: int) -> tuple[Floats, Floats]:
        """Return rows at risk and rows used; both float64 [states, BINS].

        A row that was watched for a part of a class, and not used in it, counts as that part.
        """
        self._count_ended()
        waiting = np.flatnonzero(np.asarray(self._ended_ms) == _WAITING)
        exposed, used = self._counted
        # Sums and differences of parts may come out a little below nothing.
        return np.maximum(exposed + self._at_risk(waiting, now_ms), 0.0), used.copy()

    def fade(self, factor: float) -> None:
        """Make all that was counted to its end so far count less."""
        self._counted *= factor

    def reach(self, states: int) -> None:
        """Make room for so many states."""
        self._states = max(self._states, states)

    def _at_risk(self, slots: Whole, until_ms: Whole | int) -> Floats:
        """Count waits in the classes of age that they went through, float64 [states, BINS]."""
        states, since_ms = np.asarray(self._state)[slots], np.asarray(self._since_ms)[slots]
        entered_ms = np.asarray(self._entered_ms)[slots]
        return self._ahead(states, entered_ms - since_ms) - self._ahead(states, until_ms - since_ms)

    def _ahead(self, states: Whole, ages_ms: Whole) -> Floats:
        """Sum up how much of each class of age lies ahead of rows, float64 [states, BINS]."""
        ages = age_bins(ages_ms)
        here = self._tally(states, ages)
        return here.cumsum(axis=1) - here + self._tally(states, ages, shares_ahead(ages_ms, ages))

    def _tally(self, states: Whole, ages: Whole, weights: Floats | None = None) -> Floats:
        sums = np.bincount(states * BINS + ages, weights, self._states * BINS)
        return np.asarray(sums, np.float64).reshape(-1, BINS)

    def _count_ended(self) -> None:
        """Count the waits that are over, and free their slots."""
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

    def _make_room(self, now_ms: int) -> None:
        """Find free slots for a while, but for no more rows than the sample may hold."""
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


# How far apart one level of each feature sets two states: being passed over outweighs all else.
_DISTANCE: Final = np.array(Levels(passed=100, uses=2, pace=1, depth=1))
# Who is quick returns sooner within a turn; what pace says of longer waits must be seen there.
_TURN_MS: Final = 60_000
# Classes of age of states that one step works out at most, 0.2 to 0.4 ms of work. As how many of
# them count: beginning a piece of work, and counting samples; how many samples count as one of
# them; and as how many the fine ages of a state count.
_CELLS: Final = 8_000
_PIECE: Final = 500
_COUNTING: Final = 4_000
_SAMPLES_SHIFT: Final = 1
_REFINING: Final = 64
_ROWS: Final = 64


class Worths:
    """Worth by state and fine age, in returns per millisecond of keeping a block.

    Attributes:
        values: by `state * AGES + fine_age`; grows as states turn up.
    """

    def __init__(self, returns: Returns) -> None:
        self._returns = returns
        self._levels = array("q")
        self._learned = np.empty((0, len(_DISTANCE)), np.int64)
        blank = np.zeros((1, BINS))
        first = hazards(blank, blank, np.zeros(1, np.int64), ())
        self._unknown = array("d", refine(gittins(first)).tobytes())
        self.values = array("d")

    def add(self, levels: Levels) -> int:
        """Return the number of a new state; until it is learned, the nearest one stands in."""
        number, values = len(self.values) // AGES, self._unknown
        if len(self._learned):
            nearest = int((abs(self._learned - levels) @ _DISTANCE).argmin())
            values = self.values[nearest * AGES : (nearest + 1) * AGES]
        self.values.extend(values)
        self._levels.extend(levels)
        self._returns.reach(number + 1)
        return number

    def learn(self, now_ms: int) -> Iterator[bool]:
        """Work all out anew from what returned up to now, one step for each value asked for."""
        done = 0
        for cells in self._work(now_ms):
            if done and done + cells > _CELLS:
                yield True
                done = 0
            done += cells + _PIECE

    def _work(self, now_ms: int) -> Iterator[int]:
        """Do it in pieces; yield before each how large it is, in classes of age of states."""
        if not self._levels:
            return
        yield _COUNTING + (len(self._returns) >> _SAMPLES_SHIFT)
        exposed, used = self._returns.counts(now_ms)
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
        for start in range(0, len(levels), _ROWS):
            yield _ROWS * _REFINING
            values[start : start + _ROWS] = refine(index[start : start + _ROWS])
        np.frombuffer(self.values)[: values.size] = values.ravel()
        self._learned = levels


def _indices(share: NDArray[np.float64]) -> Generator[int, None, NDArray[np.float64]]:
    """Return Gittins' index of each state and class of age, in pieces: see `Worths._work`."""
    index = np.empty_like(share)
    yield share.size
    ahead = plans(share)
    for start in range(BINS):
        rows = _CELLS // (BINS - start)
        for row in range(0, len(share), rows):
            some = ahead[:, :, row : row + rows]
            yield some[0, start + 1 :].size
            index[row : row + rows, start] = gittins_of(some, start)
    return index
