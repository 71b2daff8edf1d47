"""Every fix is needed: some seed passes with it and fails without it.

Method: run the engine without one fix over seeds of the fault profile that exposes the defect,
until one shows the expected violation, so that a patch that only crashes does not count. Any change
to the engine changes what a seed does, so other seeds are tried after the recorded one.
"""

from importlib import import_module
from operator import attrgetter

import pytest

from tests.sim.ablations import ABLATIONS
from tests.sim.engines import Choice, simulate
from tests.sim.fault_profiles import FAULT_PROFILES
from tests.sim.source_patches import patched

TRIED = 25

FAILING = {
    "h1-commit-by-snapshot": (64, "divergence"),
    "h2-truncate-matching": (74, "already-applied log entries"),
    "h3-snapshot-backwards": (74, "snapshot-backwards"),
    "h4-restart-takes-suffix": (6, "divergence"),
    "h5-silent-to-stale": (13, "left-behind"),
    "h6-no-pre-vote": (9, "needless-election"),
    "h6-no-stickiness": (9, "needless-election"),
    "h6-no-quorum-check": (4, "leads-alone"),
    "h7-apply-raises": (1, "a command that no replica can apply"),
    "h8-answer-by-index": (4, "unpack requires a buffer"),  # another command's result
    "h9-no-backtracking": (4, "no-progress"),
    "h10-unconfirmed-reads": (74, "not-linearizable"),
    "h10-reads-before-first-commit": (24, "not-linearizable"),
    "h11-counts-itself-early": (746, "lost-write"),
    "commits-earlier-terms": (3, "divergence"),
    "wal-no-sync": (246, "lost-write"),
    "ack-before-durable": (6, "would truncate committed entry"),
    "vote-before-durable": (107, "term-backwards"),
    "torn-tail-stays": (27, "acknowledged entries are lost"),
    "recovery-no-sync": (22, "has no valid header"),
    "segment-no-folder-sync": (157, "term-backwards"),
    "snapshot-no-sync": (6, "its state is lost"),
    "snapshot-no-folder-sync": (106, "there is no snapshot"),
    "received-no-sync": (106, "its state is lost"),
    "no-fail-stop": (38, "no-progress"),
    "no-checksum": (378, "applied-again"),
    "any-incarnation": (128, "divergence"),
    "joining-votes": (8, "no-progress"),
    "readmitted-unheard": (2248, "stuck"),
}
"""For each fix, a seed that fails without it, and the violation's kind or a part of its text."""
VOTERS = {"readmitted-unheard": 5}
"""Fixes that need more than three voters: with one down, three cannot readmit another."""


def test_every_ablation_has_a_failing_seed_entry() -> None:
    assert sorted(FAILING) == sorted(ABLATIONS)


@pytest.mark.parametrize("fix", ABLATIONS)
def test_the_patch_applies_to_the_source(fix: str) -> None:
    """The simulations are too slow for every change, but an outdated patch can be found at once."""
    for cut in ABLATIONS[fix]:
        module, _, path = cut.where.partition(":")
        before = attrgetter(path)(import_module(module))
        with patched([cut]):
            assert attrgetter(path)(import_module(module)) is not before


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("fix", FAILING)
@pytest.mark.release
def test_some_seed_fails_without_the_fix_and_passes_with_it(fix: str) -> None:
    first, expected = FAILING[fix]
    voters = VOTERS.get(fix, 3)
    step = len(FAULT_PROFILES) + 1
    for seed in dict.fromkeys([first, *range(first % step, TRIED * step, step)]):
        violations = simulate(seed, Choice(voters=voters, ablate=fix)).violations
        if any(expected in f"{violation.kind}: {violation.text}" for violation in violations):
            assert not simulate(seed, Choice(voters=voters)).violations
            return
    pytest.fail(f"none of {TRIED} seeds shows {expected!r} without {fix}")
