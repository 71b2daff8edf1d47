"""Which blocks of a faulty writer need an audit, and what its result does."""

from dataclasses import replace

import pytest

from kvorum.client.engines.shared.audit.evidence import Part
from kvorum.client.engines.shared.audit.quarantine import AUDITS_MAX, RETRY_S, Quarantine
from kvorum.core.audit.ledger import EngineRecord, EngineState, Ledger
from tests.unit.client.engines.shared.audit.test_hit_blocks import A, F, hit, removal

OWN = 0xB
LEDGER = Ledger(1, (), (EngineRecord(F, "", EngineState.FAULTY_WRITER),))
CHAIN = hit((A, 0), (F, 0), (F, 0), (A, 0))
WINDOW = hit((A, 0), (A, 0), (A, 0), windows=[(256, F, 0)])
"""The window has the index 2, and the block after it 3."""


@pytest.fixture
def quarantine():
    return Quarantine(OWN)


def match(quarantine, blocks, *indices):
    quarantine.observe_matches(blocks.ids[list(indices)].tolist())


@pytest.mark.parametrize("state", EngineState)
def test_only_the_blocks_of_a_faulty_writer_are_suspects(quarantine, state):
    ledger = Ledger(1, (), (EngineRecord(F, "", state),))
    assert quarantine.suspects(CHAIN, ledger) == ([1, 2] if state == "faulty_writer" else [])


def test_a_match_verifies_only_that_version_of_a_block(quarantine):
    match(quarantine, CHAIN, 0, 1)
    assert quarantine.suspects(CHAIN, LEDGER) == [2]
    assert quarantine.suspects(hit((A, 0), (F, 1)), LEDGER) == [1]


def test_a_window_needs_no_audit_once_its_successor_has_matched_but_stays_unverified(quarantine):
    assert quarantine.unknown(WINDOW, LEDGER) == WINDOW.ids[2:].tolist()
    match(quarantine, WINDOW, 3)
    assert (quarantine.suspects(WINDOW, LEDGER), quarantine.unverified(WINDOW, LEDGER)) == ([], [2])
    assert not quarantine.unknown(WINDOW, LEDGER)
    assert quarantine.suspects(WINDOW.without([3]), LEDGER) == [2]


def test_a_differing_block_is_wrong_and_those_before_it_stay(quarantine):
    match(quarantine, CHAIN, 0, 1)
    assert quarantine.end_audit(CHAIN, LEDGER, [], Part(256, 384, F)) == 2
    assert quarantine.wrong(CHAIN, LEDGER) == [2]


def test_a_difference_after_an_unverified_window_is_blamed_on_that(quarantine):
    assert quarantine.end_audit(WINDOW, LEDGER, [], Part(256, 384, A)) == 2


def test_a_difference_in_verified_blocks_is_left_to_the_ledger(quarantine):
    match(quarantine, CHAIN, 1, 2)
    for part in (Part(128, 256, F), Part(384, 512, A)):
        assert quarantine.end_audit(CHAIN, LEDGER, [], part) is None


def test_one_audit_runs_for_a_shared_prefix_until_it_ends_or_is_overdue(quarantine):
    starts = [quarantine.start_audit([1, at], now_s) for at, now_s in enumerate((0, 1, RETRY_S))]
    assert starts == [True, False, True]
    quarantine.end_audit(CHAIN, LEDGER, [1, 2], None)
    assert quarantine.start_audit([1, 3], RETRY_S)


def test_blocks_that_audits_cannot_verify_are_wrong(quarantine):
    results = [quarantine.end_audit(CHAIN, LEDGER, [1, 2], None) for _ in range(AUDITS_MAX)]
    assert results == [None] * (AUDITS_MAX - 1) + [1]


def test_no_match_counts_if_whole_audits_do_not_see_the_fault(quarantine):
    (finding,) = removal(hit((F, 0), name="other"), 0).findings
    ledger = replace(LEDGER, findings=(replace(finding, after_load=(1, 2), matching=(1,)),))
    match(quarantine, CHAIN, 1, 2)
    assert quarantine.wrong(CHAIN, ledger) == [1, 2]


@pytest.mark.parametrize(
    ("agreed_with", "differing", "is_shared"),
    [([F, OWN], (), False), ([A], (), True), ([], (OWN,), True), ([], (A,), False)],
)
def test_matches_are_shared_once_by_an_engine_that_lacks_the_fault(
    quarantine, agreed_with, differing, is_shared
):
    (finding,) = removal(hit((F, 0), name="other"), 0).findings
    ledger = replace(LEDGER, findings=(replace(finding, differing=differing),))
    match(quarantine, CHAIN, 0, 1)
    quarantine.observe_agreement(agreed_with, ledger)
    assert quarantine.take_unshared(CHAIN, ledger) == CHAIN.ids[1:2].tolist() * is_shared
    assert not quarantine.take_unshared(CHAIN, ledger)
