"""The simulated cluster's delays, bill and counters, against values worked out on paper."""

import pytest

from kvorum.autoscaler.simulation.plant import Plant


def run(plant, seconds, *request):
    for _ in range(seconds // 15):
        plant.advance(*request)
    return plant


def test_a_shard_is_billed_at_once_starts_in_90_s_and_ramps_for_120_s():
    plant = run(Plant(1), 195, 2, 3)
    assert (plant.observe(0).shards, plant.observe(0).starting, plant.ready) == (1, 2, 3)
    run(plant, 45, 2, 3)
    assert (plant.observe(0).shards, plant.observe(0).starting) == (3, 0)
    assert plant.overload_minutes == (90 + 60) / 60
    assert plant.node_hours == pytest.approx(9 * 240 / 3_600)


def test_a_slower_migration_delays_the_capacity():
    assert run(Plant(1, ramp_s=1_800), 2_400, 2, 3).overload_minutes == (90 + 900) / 60


def test_a_shard_is_billed_while_it_drains_for_180_s():
    plant = run(Plant(2), 165, 1.5, 1)
    assert (plant.observe(0).shards, plant.observe(0).draining) == (2, 1)
    run(plant, 135, 1.5, 1)
    assert plant.overload_minutes == (300 - 90) / 60
    assert plant.node_hours == pytest.approx((3 * 300 + 3 * 180) / 3_600)


@pytest.mark.parametrize(("edges", "offload", "minutes"), [(3, 0.5, 1.5), (2, 0.5, 5), (9, 0.4, 5)])
def test_an_edge_is_one_node_and_serves_only_the_offloaded_share(edges, offload, minutes):
    plant = run(Plant(1), 300, 2, 1, edges, offload)
    assert plant.overload_minutes == minutes
    assert plant.node_hours == pytest.approx((3 + edges) * 300 / 3_600)


def test_a_reversal_is_a_change_of_direction_within_30_minutes():
    plant = Plant(2)
    for seconds, shards in ((60, 3), (1_800, 4), (1_815, 3), (60, 4)):
        run(plant, seconds, 0, shards)
    assert (plant.reversals, plant.direction_changes) == (1, 2)
