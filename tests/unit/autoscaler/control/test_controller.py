"""The controller's invariants under seeded random observations, and its closed-loop behaviour."""

import json
import math
import random
from dataclasses import fields, replace

import pytest

from kvorum.autoscaler.control.controller import Controller
from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.forecast.forecaster import Forecaster
from kvorum.autoscaler.model import Observation
from kvorum.core.errors import InvalidArgumentError


def observations(rng: random.Random):
    time_s = 1.7e9
    for _ in range(40):
        shards = rng.randint(1, 24)
        change = rng.choice([{}, {}, {"starting": 2}, {"draining": rng.randrange(shards)}])
        load = rng.choice([0, 0.1, 0.1, 0.5, 0.79, 0.8, 1.2, 1.21, 9, math.nan, math.inf, -1])
        demand = None if rng.random() < 0.1 else load * shards
        degraded = rng.random() < 0.2
        for _ in range(rng.randint(1, 15)):
            time_s += rng.choice([0, 1, 15, 15, 15, -3_600, 1e7])
            yield Observation(
                time_s=time_s, demand=demand, shards=shards, degraded=degraded, **change
            )


@pytest.mark.parametrize("seed", range(20))
def test_invariants_hold_under_random_observations(seed):
    rng = random.Random(seed)
    settings = ControlSettings(
        shards_min=rng.randint(1, 3),
        shards_max=20,
        step_shards=rng.randint(1, 2),
        edges_max=rng.choice([0, 4]),
    ).faster(30)
    controller, last = Controller(settings), None
    for seen in observations(rng):
        resumed = Controller(settings)
        resumed.restore(json.loads(json.dumps(controller.state(), allow_nan=False)))
        now = controller.step(seen)
        assert resumed.step(seen) == now
        present = seen.shards + seen.starting
        requested = present - seen.draining
        assert 0 <= now.edges <= settings.edges_max
        assert now.offload == (0.5 if now.level == 3 and settings.edges_max else 0)
        assert min(requested, settings.shards_min) <= now.shards <= max(present, 20)
        if seen.degraded:
            assert now.shards >= present
        if seen.draining:
            assert now.shards >= requested
        if now.shards not in {requested, seen.shards, present, settings.shards_min, 20}:
            assert (now.shards - present) % settings.step_shards == 0
        if now.load is None:
            assert now.shards == (present if seen.degraded else requested)
            assert not last or (now.level, now.edges) == (last.level, last.edges)
        else:
            assert now.level >= (
                3 if now.load > 1.2 else 2 if now.load >= 0.8 or now.shards > seen.shards else 1
            )
            if now.shards < requested:
                assert seen.demand / now.shards < 0.8
            if seen.demand > present:
                assert now.shards >= min(20, present + 2)
        last = now


def sizes(settings, demands, shards, step_s=15):
    """Return each size that a cluster takes if it follows every decision at once."""
    controller, taken = Controller(settings), [shards]
    for step, demand in enumerate(demands):
        seen = Observation(time_s=step * step_s, demand=demand, shards=taken[-1])
        if (wanted := controller.step(seen).shards) != taken[-1]:
            taken.append(wanted)
    return taken


@pytest.mark.parametrize("step_shards", [1, 2])
@pytest.mark.parametrize("demand", [0, 0.79, 0.81, 1.55, 1.61, 2.4, 7, 30])
def test_a_constant_demand_causes_no_cycle(demand, step_shards):
    taken = sizes(ControlSettings(step_shards=step_shards), [demand] * 600, 1, step_s=300)
    assert taken[1:] == sorted(taken[1:], reverse=True)
    assert demand / taken[-1] < 0.8


def test_the_integral_removes_a_surplus_that_the_proportional_term_leaves():
    demands = [10.9] * 600
    assert sizes(ControlSettings(), demands, 20, step_s=300) == [20, 17]
    assert sizes(ControlSettings(integral_s=2e6), demands[:100], 20, step_s=300) == [20]


def test_an_outlier_is_forgotten_as_fast_as_a_full_load():
    demands = [1e8] + [0.3] * 4 * 240
    assert sizes(ControlSettings(shards_max=3), demands, 1) == [1, 3, 2, 1]


def test_a_faster_controller_returns_to_one_shard_within_a_few_minutes():
    demands = [0.4] * 20 + [0.9] * 30 + [4.2] * 30 + [0.3] * 120
    taken = sizes(ControlSettings(shards_max=3).faster(120), demands, 1, step_s=1)
    assert (taken[:2], taken[-1]) == ([1, 3], 1)


def test_a_forecast_peak_warms_and_scales_out_before_it_arrives():
    def demand(time_s):
        return 8 if 36_000 <= time_s % 86_400 < 43_200 else 2

    forecaster = Forecaster()
    for time_s in range(0, 3 * 86_400, 300):
        forecaster.observe(time_s, demand(time_s))
    forecaster.refit()
    controller = Controller(ControlSettings(), forecaster)
    for time_s in range(0, 36_000, 60):
        decision = controller.step(Observation(time_s=3 * 86_400 + time_s, demand=2, shards=3))
        if decision.warm or decision.action != "hold":
            break
    assert 3_600 <= 36_000 - time_s <= 3_900
    assert (decision.action, decision.warm, decision.forecast) == ("scale_out", True, 8)
    assert decision.shards >= 11


@pytest.mark.parametrize(
    "state",
    [None, [], {"level": 4}, {"peak": "x"}, {"peak": math.nan}, {"pid": {"integral": math.inf}}],
)
def test_a_malformed_state_is_refused(state):
    controller = Controller(ControlSettings())
    controller.step(Observation(time_s=0, demand=9, shards=1))
    before = controller.state()
    with pytest.raises(InvalidArgumentError, match="invalid controller state"):
        controller.restore(state)
    assert controller.state() == before


@pytest.mark.parametrize("name", [field.name for field in fields(ControlSettings)])
def test_every_setting_is_checked(name):
    for value in (math.nan, math.inf, -1, True, "1"):
        with pytest.raises(InvalidArgumentError) as caught:
            replace(ControlSettings(), **{name: value})
        assert caught.value.field == name


@pytest.mark.parametrize(
    ("name", "value"),
    [("shards_min", 65), ("edges_min", 49), ("target_load", 0.8), ("take_back_load", 1.2)],
)
def test_relations_between_settings_are_checked(name, value):
    with pytest.raises(InvalidArgumentError, match=", which is ") as caught:
        ControlSettings(**{name: value})
    assert caught.value.field == name


def test_level_2_lasts_until_the_rebalance_has_finished():
    controller = Controller(ControlSettings())
    seen = Observation(time_s=0, demand=0.9, shards=3, is_rebalancing=True)
    assert controller.step(seen).level == 2
    assert controller.step(replace(seen, time_s=15, is_rebalancing=False)).level == 1


@pytest.mark.parametrize(("disk_fill", "shards"), [(0.05, 1), (0.3, 3), (0.75, 8), (1.0, 8)])
def test_a_scale_in_leaves_room_for_the_strong_tier(disk_fill, shards):
    controller = Controller(ControlSettings())
    seen = Observation(time_s=0, demand=0.1, shards=8, disk_fill=disk_fill)
    decisions = [controller.step(replace(seen, time_s=60 * at)) for at in range(120)]
    assert min(one.shards for one in decisions) == shards
    assert max(one.shards for one in decisions) == 8
