"""The list of scenarios, and which of them can run against an existing cluster."""

from __future__ import annotations

from kvorum.tools.chaos.scenarios import SCENARIOS
from kvorum.tools.chaos.target_cluster import TargetCluster


def test_all_scenarios_are_registered_with_a_summary() -> None:
    assert set(SCENARIOS) == {
        "zone-kill", "leader-kill", "pause", "partition", "one-way-partition", "flapping",
        "slow-node", "disk-full", "bit-flip", "clock-skew", "rolling-restart", "all-at-once",
        "resize", "address-change", "leader-disk-low", "cluster-restart",
        "power-loss", "hung-drive", "host-kill", "host-pause", "host-partition",
    }  # fmt: skip
    assert all(scenario.summary for scenario in SCENARIOS.values())


def test_existing_cluster_supports_only_reversible_scenarios() -> None:
    given = {name for name, one in SCENARIOS.items() if one.needs <= TargetCluster.abilities}
    assert given == {"pause", "slow-node", "bit-flip"}
