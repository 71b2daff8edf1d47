"""From observed returns to what it is worth to keep a row: hazards, and Gittins' index of them.

The hazard of a row in a class of age is a base rate of that class times one factor for each
feature of the row's state (proportional hazards: Cox, J. Roy. Stat. Soc. B 34, 1972). Few numbers
are learned so, which is what keeps a policy calm that sees some hundred returns only; where a
level of a feature, or a state, has seen more of its own, its own counts take over.

The index of a row is the most returns per time of keeping it that any plan of the form "keep it
until it is so old" promises from its age on: Gittins' index of the row as a bandit (J. Roy. Stat.
Soc. B 41, 1979). Letting the least index go is the best there is if rows return independently.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.policies.ages import BINS, STARTS_MS, WIDTHS_MS, age_bin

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
