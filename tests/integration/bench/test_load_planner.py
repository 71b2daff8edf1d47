"""Heat: no node bears much more than its share, whatever is read, and little moves for it."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bench.load_planner import BOUND, Floats, LoadPlan, plan_by_load
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.placement import SlotMap, apply


def reads(skew: float, prompts: int, seed: int) -> Floats:
    """Return reads by slot: prompts of Zipf's popularity, on slots that chance draws."""
    slots = np.random.default_rng(seed).integers(0, limits.SLOTS, prompts)
    popularity = np.arange(1, prompts + 1.0) ** -skew
    return np.bincount(slots, popularity, limits.SLOTS).astype(np.float64)


def burdens(slots: SlotMap, made: LoadPlan, loads: Floats, capacities: dict[int, float]) -> Floats:
    """Return what each shard bears of its share after a plan, counted read by read."""
    owners = apply(slots, made.moves).owners
    borne = dict.fromkeys(capacities, 0.0)
    for slot, load in enumerate(loads):
        holders = {owners[slot], *made.readers.get(slot, ())}
        for shard in holders:
            borne[shard] += load / len(holders)
    whole = sum(capacities.values())
    shares = [borne[shard] / loads.sum() / (size / whole) for shard, size in capacities.items()]
    return np.array(shares)


@settings(deadline=None, max_examples=8)
@given(
    skew=st.floats(0.0, 1.3),
    seed=st.integers(0, 1_000),
    sizes=st.lists(st.sampled_from([1.0, 1.1]), min_size=8, max_size=64),
)
def test_no_shard_bears_more_than_the_bound(skew: float, seed: int, sizes: list[float]) -> None:
    slots, loads = SlotMap.even(len(sizes)), reads(skew, 100_000, seed)
    capacities = dict(enumerate(sizes))
    made = plan_by_load(slots, loads, capacities)
    assert burdens(slots, made, loads, capacities).max() <= BOUND + 1e-9
    assert made.load_ratio <= BOUND + 1e-9
    assert made == plan_by_load(slots, loads, capacities)
    owners = apply(slots, made.moves).owners
    assert all(owners[slot] not in shards for slot, shards in made.readers.items())


@pytest.mark.parametrize("skew", [0.0, 0.9, 1.2])
def test_what_was_planned_needs_no_other_plan(skew: float) -> None:
    slots, loads = SlotMap.even(170), reads(skew, 100_000, 1)
    capacities = dict.fromkeys(range(170), 1.0)
    first = plan_by_load(slots, loads, capacities)
    then = plan_by_load(apply(slots, first.moves), loads, capacities, readers=first.readers)
    assert then.moves == ()
    assert then.readers == first.readers


def test_a_shard_that_can_bear_nothing_is_emptied_and_a_new_one_filled() -> None:
    slots, loads = SlotMap.even(8), reads(0.9, 100_000, 1)
    capacities = dict.fromkeys(range(1, 9), 1.0)
    counts = apply(slots, plan_by_load(slots, loads, capacities).moves).counts()
    assert counts.keys() == capacities.keys()
    assert min(counts.values()) >= math.floor(limits.SLOTS / 8 / BOUND)


@pytest.mark.parametrize(
    ("loads", "capacities", "bound"),
    [
        ([1.0], {0: 1.0}, BOUND),
        ([-1.0] * limits.SLOTS, {0: 1.0}, BOUND),
        ([math.nan] * limits.SLOTS, {0: 1.0}, BOUND),
        ([1.0] * limits.SLOTS, {0: 0.0}, BOUND),
        ([1.0] * limits.SLOTS, {0: -1.0}, BOUND),
        ([1.0] * limits.SLOTS, {0: 1.0}, 1.0),
    ],
)
def test_nonsense_is_refused(
    loads: list[float], capacities: dict[int, float], bound: float
) -> None:
    with pytest.raises(InvalidArgumentError):
        plan_by_load(SlotMap.even(1), loads, capacities, bound=bound)
