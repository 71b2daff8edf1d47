"""The rules of removal delete less right KV than those of 0.6.0, and let no more wrong KV stay."""

import math

import pytest

from kvorum.client.engines.shared.audit.exposure import Exposure
from kvorum.client.engines.shared.audit.quarantine import Quarantine
from tests.sim.audits.engine import LAYOUTS
from tests.sim.audits.world import simulate

SEEDS = range(16)
LOADED_WRONG = "wrong_rows_of_faulty_writers_loaded"
each_layout = pytest.mark.parametrize("layout", LAYOUTS)


def total(runs, name):
    return sum(counts[name] for counts in runs)


def test_a_seed_names_a_faulty_writer_and_loads_none_of_its_wrong_rows():
    counts = simulate(0, "windows")
    assert counts["faulty_writers"]
    assert counts["wrong_answers"]
    assert not counts[LOADED_WRONG]


@pytest.mark.slow
def test_a_seed_reproduces_its_run():
    assert simulate(1, "blocks") == simulate(1, "blocks")


@pytest.mark.slow
@each_layout
def test_less_right_kv_is_deleted_and_no_more_wrong_kv_is_used(layout):
    present = [simulate(seed, layout) for seed in SEEDS]
    released = [simulate(seed, layout, is_released=True) for seed in SEEDS]
    assert total(present, "faulty_writers") >= len(SEEDS) / 2
    assert not total(present, LOADED_WRONG)
    for name in ("right_blocks_deleted", "own_caches_dropped"):
        assert total(present, name) < total(released, name)
    for name in ("wrong_answers", "wrong_answers_after_naming"):
        ours, theirs = ([counts[name] for counts in runs] for runs in (present, released))
        assert sum(ours) <= sum(theirs) + 2 * math.dist(ours, theirs)  # two standard errors


@pytest.mark.slow
@each_layout
def test_it_notices_a_missing_quarantine(layout, monkeypatch):
    monkeypatch.setattr(Quarantine, "unverified", lambda *_: [])
    assert any(simulate(seed, layout)[LOADED_WRONG] for seed in SEEDS)


@pytest.mark.slow
def test_it_notices_own_caches_that_are_kept(monkeypatch):
    monkeypatch.setattr(Exposure, "is_affected", lambda *_: False)
    assert any(simulate(seed, "blocks")["wrong_answers_after_naming"] for seed in range(100))
