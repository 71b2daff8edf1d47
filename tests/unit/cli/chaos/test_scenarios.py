"""The scenarios that there are, and where they can run."""

from __future__ import annotations

from kvorum.cli.chaos.scenarios import SCENARIOS
from kvorum.cli.chaos.target_cluster import TargetCluster


def test_all_scenarios_are_there_and_say_what_they_do() -> None:
    assert set(SCENARIOS) == {
        "zone-kill", "leader-kill", "pause", "partition", "one-way-partition", "flapping",
        "slow-node", "disk-full", "bit-flip", "clock-skew", "rolling-restart", "all-at-once",
        "resize", "address-change", "leader-disk-low", "cluster-restart",
    }  # fmt: skip
    assert all(scenario.summary for scenario in SCENARIOS.values())


def test_a_given_cluster_is_spared_what_could_not_be_undone() -> None:
    given = {name for name, one in SCENARIOS.items() if one.needs <= TargetCluster.abilities}
    assert given == {"pause", "slow-node", "bit-flip"}
