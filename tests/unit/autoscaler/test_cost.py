"""The cost model on curves whose answers are known."""

import math
from dataclasses import replace

import pytest

from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.cost import CostModel, CostSettings
from kvorum.autoscaler.model import MissRatioCurve
from kvorum.cli.commands.autoscale.advise import advice
from kvorum.core.errors import InvalidArgumentError

SHARD = 30 << 30


def model(misses, demand=0.1, **settings):
    sizes = tuple(SHARD * shards for shards in misses)
    curve = MissRatioCurve(sizes, tuple(misses.values())) if misses else None
    return CostModel(
        settings=CostSettings(**settings),
        control=ControlSettings(),
        curve=curve,
        demand=demand,
        shard_bytes=SHARD,
    )


def test_an_estimate_uses_all_four_weights():
    weights = {"compute_per_node_hour": 2, "storage_per_gib_hour": 0.1, "hit_weight": 3}
    estimate = model({4: 0.2}, demand=3.2, throughput_weight=5, **weights).estimate(2)
    assert estimate.cost_per_hour == pytest.approx(2 * 6 + 0.1 * 60)
    assert estimate.performance == pytest.approx(3 * 0.4 + 5 * 0.5)


def test_the_marginal_is_one_while_performance_is_proportional_and_zero_after():
    linear = model({4: 0.2}, throughput_weight=0)
    assert [linear.marginal(shards) for shards in (1, 3, 4)] == pytest.approx([1, 1, 0])


@pytest.mark.parametrize(
    ("misses", "demand", "shards"),
    [
        pytest.param({4: 0.2, 40: 0.15}, 0.1, 4, id="the knee"),
        pytest.param({1: 0.9, 5: 0.9, 6: 0.1}, 0.1, 6, id="a gain after a flat stretch"),
        pytest.param({1: 0.1}, 8.1, 11, id="enough for the demand"),
        pytest.param({}, 0, 1, id="idle"),
        pytest.param({}, 999, 64, id="the limit"),
    ],
)
def test_recommended_shard_count_follows_the_curve_and_the_demand(misses, demand, shards):
    assert model(misses, demand).recommended() == shards


@pytest.mark.parametrize(
    "settings",
    [{"hit_weight": 0, "throughput_weight": 0}, {"marginal_min": math.nan}, {"hit_weight": -1}],
)
def test_invalid_cost_settings_are_rejected_by_name(settings):
    with pytest.raises(InvalidArgumentError) as caught:
        CostSettings(**settings)
    assert caught.value.field == next(iter(settings))


def test_transfer_cost_is_the_same_at_every_size():
    free = model({1: 0.5, 2: 0.4, 3: 0.35})
    priced = replace(free, transfer_per_hour=100.0)
    assert priced.estimate(2).cost_per_hour == pytest.approx(free.estimate(2).cost_per_hour + 100)
    assert priced.marginal(2) > 10 * free.marginal(2)


@pytest.mark.parametrize(
    ("changes", "smallest"),
    [
        pytest.param({}, 2, id="one shard"),
        pytest.param({"control": ControlSettings(shards_min=3)}, 4, id="shards_min"),
        pytest.param({"demand": 2.1}, 5, id="the target load"),
        pytest.param({"demand": 6.4}, 12, id="the margin of a scale-in"),
        pytest.param({"demand": 1, "control": ControlSettings(step_shards=2)}, 4, id="the step"),
        pytest.param({"shards_needed": 5}, 6, id="stored data"),
        pytest.param(
            {"shards_needed": 5, "control": ControlSettings(shards_max=2)}, 6, id="data over limit"
        ),
        pytest.param({"curve": model({4: 0.2}).curve}, 5, id="the knee of the curve"),
        pytest.param({"is_degraded": True}, 20, id="degraded"),
    ],
)
def test_a_low_marginal_is_reported_only_if_the_cluster_could_be_smaller(changes, smallest):
    costs = replace(model({1: 0.1}), **changes)
    low = [shards for shards in range(1, 20) if costs.is_marginal_low(shards)]
    assert low == list(range(smallest, 20))


def test_a_surplus_is_not_reported_while_another_shard_pays():
    assert not model({1: 0.5, 8: 0.5, 9: 0.4}).is_marginal_low(8)


def test_advice_names_the_minimum_if_only_that_keeps_a_surplus():
    costs = replace(model({1: 0.1}), control=ControlSettings(shards_min=3))
    assert advice(costs, 3)["warnings"] == ["fewer shards would do, but control.shards_min is 3"]
    assert "below 0.15" in advice(costs, 4)["warnings"][0]
    assert advice(model({1: 0.1}), 1)["warnings"] == []
