"""Every fix is needed: some seed passes with it and fails without it.

Method: run the engine without one fix over seeds of the fault profile that exposes the defect,
until one fails. Each number is the seed that failed when the table was written. Any change to the
engine changes what a seed does, so later seeds are tried too.
"""

import pytest

from tests.sim.ablations import ABLATIONS
from tests.sim.engines import Choice, simulate
from tests.sim.fault_profiles import FAULT_PROFILES

TRIED = 25

FAILING = {
    "h1-commit-by-snapshot": 4,
    "h2-truncate-matching": 34,
    "h3-snapshot-backwards": 34,
    "h4-restart-takes-suffix": 6,
    "h5-silent-to-stale": 13,
    "h6-no-pre-vote": 9,
    "h6-no-stickiness": 9,
    "h6-no-quorum-check": 4,
    "h7-apply-raises": 21,
    "h8-answer-by-index": 4,
    "h9-no-backtracking": 4,
    "h10-unconfirmed-reads": 4,
    "h10-reads-before-first-commit": 4,
    "h11-counts-itself-early": 46,
    "commits-earlier-terms": 3,
    "wal-no-sync": 6,
    "ack-before-durable": 26,
    "vote-before-durable": 287,
    "torn-tail-stays": 7,
    "recovery-no-rewrite": 10_460,
    "recovery-no-sync": 2,
    "segment-no-folder-sync": 77,
    "snapshot-no-sync": 6,
    "snapshot-no-folder-sync": 6,
    "received-no-sync": 106,
    "no-fail-stop": 38,
    "no-checksum": 138,
    "any-incarnation": 128,
    "joining-votes": 8,
    "readmitted-unheard": 488,
}
"""For each fix, a seed that fails without it."""
VOTERS = {"readmitted-unheard": 5}
"""Fixes that need more than three voters: with one down, three cannot readmit another."""


def test_every_ablation_has_a_failing_seed_entry() -> None:
    assert sorted(FAILING) == sorted(ABLATIONS)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("fix", "first"), FAILING.items(), ids=FAILING)
def test_some_seed_fails_without_the_fix(fix: str, first: int) -> None:
    step = len(FAULT_PROFILES) + 1
    for seed in dict.fromkeys([first, *range(first % step, TRIED * step, step)]):
        if simulate(seed, Choice(voters=VOTERS.get(fix, 3), ablate=fix)).violations:
            return
    pytest.fail(f"{TRIED} seeds hold without {fix}")
