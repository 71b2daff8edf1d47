"""The hosts' protocol keeps its invariants, and the simulation notices each missing rule."""

from collections import Counter

import pytest

from tests.sim.hosts.world import FAULTS, simulate
from tests.sim.source_patches import SourcePatch, patched

FOLLOWER = "kvorum.placement.host_changes:Follower."
LOGS = "kvorum.consensus.machines.control.host_logs:"
ABLATIONS = {
    "lease-ignores-the-barrier": (FOLLOWER + "advance", "page.barrier_s", "2.5"),
    "lease-from-a-partial-page": (FOLLOWER + "advance", "not page.more", "True"),
    "changes-applied-twice": (FOLLOWER + "receive", "> self.position.number", "> 0"),
    "copy-from-a-stale-holder": (FOLLOWER + "has_applied", ">= number", ">= 0"),
    "forgotten-keys-are-unchanged": (FOLLOWER + "last_change", "self._unknown", "0"),
    "delete-by-timestamp": (
        "kvorum.placement.host_changes:HostChange.removes",
        "is Action.DELETE",
        "is Action.DELETE and clock <= self.clock",
    ),
    "no-discard-after-a-gap": (LOGS + "_Log.trim", "Action.DISCARD", "Action.EXPIRE"),
    "no-epochs": (
        LOGS + "HostLogs._has",
        "self._epochs.get(position.epoch, -1)",
        "self.end.number",
    ),
    "lagging-replica-decides": (
        LOGS + "HostLogs.needs_barrier",
        "not self._has(poll.position)",
        "0",
    ),
}


def check_seeds(seeds):
    totals = Counter()
    for seed in seeds:
        counts, violation = simulate(seed)
        assert violation is None
        totals += counts
    removals = [f"blocks removed by {action}" for action in ("delete", "overwrite", "discard")]
    paths = ("copies", "foreign positions", "restored blocks", "reads of removed blocks")
    assert totals.keys() == {*FAULTS, *removals, *paths}


def test_the_invariants_hold():
    check_seeds(range(8))


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.timeout(1_800)
def test_the_invariants_hold_for_many_seeds():
    check_seeds(range(2_000))


def test_a_seed_replays_its_run():
    assert simulate(1) == simulate(1)


@pytest.mark.slow
@pytest.mark.parametrize("name", ABLATIONS)
def test_a_missing_rule_is_found(name):
    with patched([SourcePatch(*ABLATIONS[name])]):
        assert any(violation for _, violation in map(simulate, range(200)))
