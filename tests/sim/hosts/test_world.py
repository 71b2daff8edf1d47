"""The hosts' protocol keeps its invariants, and the simulation notices each missing rule."""

from collections import Counter

import pytest

from tests.sim.hosts import scenarios
from tests.sim.hosts.oracle import ViolationError
from tests.sim.hosts.world import FAULTS, simulate
from tests.sim.source_patches import SourcePatch, patched

FOLLOWER = "kvorum.placement.hosts.changes:Follower."
LOGS = "kvorum.consensus.machines.control.host_logs:"
LESSOR = "kvorum.consensus.machines.control.host_leases:Lessor."
SERIALS = "kvorum.placement.hosts.serials:"
ABLATIONS = {
    "lease-ignores-the-barrier": (FOLLOWER + "advance", "page.barrier_s", "2.5"),
    "lease-from-a-partial-page": (FOLLOWER + "advance", "not page.more", "True"),
    "changes-applied-twice": (FOLLOWER + "receive", "> self.position.number", "> 0"),
    "copy-from-a-stale-holder": (FOLLOWER + "has_applied", ">= number", ">= 0"),
    "forgotten-keys-are-unchanged": (FOLLOWER + "last_change", "self._unknown.get(name)", "0"),
    "forgotten-keys-of-any-namespace": (
        FOLLOWER + "_remember",
        "(other, number)",
        "(name, number)",
    ),
    "copy-outlasts-its-delete": (
        FOLLOWER + "_remember",
        "is_outdated = True",
        "is_outdated = False",
    ),
    "any-delete-cancels-a-copy": (FOLLOWER + "_remember", "copy.name == name and", "True or"),
    "unpins-displace-deletes": (LOGS + "HostLogs._add", "change.action is Action.UNPIN", "False"),
    "no-release-after-a-gap": (LOGS + "_UnpinLog.trim", "Action.UNPIN", "Action.EXPIRE"),
    "delete-by-timestamp": (
        "kvorum.placement.hosts.changes:HostChange.removes",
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
    "no-enrolment": (LESSOR + "steps", "yield Step.ENROLL", "pass"),
    "delete-without-a-new-serial": (SERIALS + "Serials.settle", "if hosts:", "if False:"),
    "roster-is-not-unconfirmed": (SERIALS + "Settlement.__init__", ".union(roster)", ""),
    "partial-page-confirms": (SERIALS + "Contact.serial", "if is_applied", "if True"),
}
SCENARIOS = {
    scenarios.forgotten_host_returns: (LOGS + "HostLogs.needs_barrier", "poll.has_lapsed", "False"),
    # `Lessor` is never given a barrier's end, so only its caller can make this mistake.
    scenarios.delete_during_a_slow_barrier: (
        "tests.sim.hosts.nodes:Member.pass_barrier",
        "yield from self._catch_up()",
        "yield from self._catch_up(); self.lessor.barrier_s = self.world.now_s",
    ),
    scenarios.delete_after_a_shared_barrier: (
        LESSOR + "page",
        "self.barrier_s - request.received_s",
        "max(self.barrier_s - request.received_s, 0)",
    ),
    scenarios.member_restarts_between_polls: (
        SERIALS + "Confirmation.on_poll",
        "return False",
        "pass",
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
    losses = ("cancelled copies", "pins ended", "pins released")
    assert totals.keys() == {*FAULTS, *removals, *paths, *losses}


def test_the_invariants_hold():
    check_seeds(range(8))


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.timeout(1_800)
def test_the_invariants_hold_for_many_seeds():
    check_seeds(range(2_000))


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_invariants_hold_in_a_scenario(scenario):
    scenario()


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_scenario_finds_its_missing_rule(scenario):
    with patched([SourcePatch(*SCENARIOS[scenario])]), pytest.raises(ViolationError):
        scenario()


def test_a_seed_replays_its_run():
    assert simulate(1) == simulate(1)


@pytest.mark.slow
@pytest.mark.parametrize("name", ABLATIONS)
def test_a_missing_rule_is_found(name):
    with patched([SourcePatch(*ABLATIONS[name])]):
        assert any(violation for _, violation in map(simulate, range(200)))
