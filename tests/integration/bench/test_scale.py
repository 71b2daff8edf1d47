"""The large-cluster simulation, checked on small clusters with round costs."""

from __future__ import annotations

import dataclasses

import pytest

from bench.scale.costs import Cost, Costs, Measured
from bench.scale.hosts import member_loads
from bench.scale.model import check, moved, row
from bench.scale.zone import outage

pytestmark = [pytest.mark.slow, pytest.mark.release]

COSTS = Costs(
    lookup=Cost(0.0002, 0.0002),
    fetch=Cost(0.0008, 0.0006),
    store=Cost(0.001, 0.001),
    replicate_s=0.002,
    idle_s=0.01,
    spread=(0.8, 1.0, 1.2),
    measured=(),
)
OPERATION_S = 0.9 * 0.0018 + 0.1 * (0.0024 + 0.002)
"""CPU time per prompt: nine in ten are fetched, and the others are stored."""


def test_small_cluster_throughput_is_deterministic_and_bounded_by_its_nodes() -> None:
    first = row(8, COSTS, seed=1, node_seconds=0.6)
    assert first == row(8, COSTS, seed=1, node_seconds=0.6)
    assert first != row(8, COSTS, seed=2, node_seconds=0.6)
    node_s = 0.0002 + 0.9 * 0.0006 + 0.1 * 0.001
    assert first.nodes == 6  # three equal zones
    assert 0 < first.throughput <= 6 / node_s
    assert first.p50_ms >= 1.8
    assert first.found >= 0.95
    assert 1.0 < first.imbalance < 2.0  # two shards share the reads unevenly


def test_hot_prompts_are_spread_in_a_larger_cluster():
    found = row(24, COSTS, seed=1, node_seconds=0.6)
    assert found.imbalance < 1.4
    assert found.found == 1.0


def test_prediction_for_colocated_nodes_is_bounded_by_their_cores() -> None:
    """Two busy cores do two seconds of work per second, whichever process waits."""
    real = Measured(nodes=3, workers=3, throughput=700.0)
    found = check(real, COSTS, seed=1)
    assert found.predicted == pytest.approx((2 - 3 * 0.01) / OPERATION_S, rel=0.15)
    assert found.error == pytest.approx(found.predicted / 700 - 1)


def test_rebalancing_moves_close_to_the_minimum() -> None:
    for shards in (2, 85, 170):
        fraction, over_least = moved(shards)
        assert fraction == pytest.approx(2 / (shards + 2), rel=0.02)
        assert over_least <= 1.02


def test_hit_ratio_recovers_after_a_zone_outage() -> None:
    found = outage(6, 3_000.0, COSTS, seed=1)
    before, dead, healed = found.phases
    assert dead.offered > before.offered == 1.0
    assert min(before.found, healed.found) >= 0.95
    assert dead.found >= 0.8
    assert found.lag > 0  # stores during the outage are queued for the zone
    assert dataclasses.asdict(found)["nodes"] == 6


def test_a_real_member_finds_the_blocks_of_simulated_hosts():
    larger, smaller = member_loads(30, shards=(2, 1), seconds=3.0)
    assert (larger.members, smaller.members) == (6, 3)
    assert (larger.directory_mib, smaller.directory_mib) == (165, 330)
    assert larger.found == smaller.found == 1.0
    assert smaller.cores > 0
