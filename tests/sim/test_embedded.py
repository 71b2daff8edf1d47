"""The embedded engine has no violations for a few seeds; `make sim` runs thousands."""

import pytest

from kvorum.consensus.embedded.snapshots import SnapshotStore
from tests.sim.engines import Choice, simulate
from tests.sim.sweep import described

THREE, FIVE = Choice(), Choice(voters=5)


@pytest.mark.parametrize(
    "seed", [3, 4, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(5, 13))]
)
def test_three_voters_have_no_violations(seed: int) -> None:
    check(seed, THREE)


@pytest.mark.smoke
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_five_voters_have_no_violations(seed: int) -> None:
    check(seed, FIVE)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_shard_machine_has_no_violations(seed: int) -> None:
    check(seed, Choice(is_shard=True))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_frequent_erasures_of_the_log_cause_no_violations(seed, monkeypatch):
    maybe_create, erased = SnapshotStore.maybe_create, set()

    def create_or_erase(store):
        maybe_create(store)
        store._raft.erase(store.erased_index + 20)
        erased.add(store.erased_index)

    monkeypatch.setattr(SnapshotStore, "maybe_create", create_or_erase)
    check(seed, THREE)
    assert len(erased) > 1


def check(seed: int, choice: Choice) -> None:
    report = simulate(seed, choice)
    assert not report.violations, described(report)
    assert report.acked > 20, "the run proved little"
    assert report.reads > 10
    assert sum(report.faults.values()) > 3


@pytest.mark.slow
def test_a_voter_is_readmitted_though_its_new_disk_was_full_at_first() -> None:
    assert not simulate(30_048, Choice(is_shard=True)).violations
