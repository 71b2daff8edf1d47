"""Who is stopped and what is removed, for each kind of evidence."""

import random

import pytest

from kvorum.core.audit import rules
from kvorum.core.audit.ledger import ENGINES_MAX, FINDINGS_MAX, Comparison, Ledger, Opinion, Report
from kvorum.core.audit.stamps import EPOCH_MAX, UNKNOWN_ENGINE

A, B, C, F = 1, 2, 3, 4
SHORT, DIFFERS, MATCHES, SUPERSEDED = Comparison


class Fleet:
    """Engines that report as the connector does: after an audit, and when the ledger changes."""

    def __init__(self, *running):
        self.ledger = Ledger()
        self.running = list(running)
        self.matches = {}
        self.now_ms = 1_000

    def report(self, engine, *opinions, **fields):
        report = Report(engine, f"pod-{engine}", opinions, self.matches.get(engine, 0), **fields)
        names = {number: f"pod-{number}" for number in (A, B, C, F)}
        self.ledger = rules.apply(
            self.ledger, report, names=names, active=self.running, now_ms=self.now_ms
        )

    def wait(self, duration_ms):
        self.now_ms += duration_ms
        for engine in self.running * 2:
            self.report(engine)

    def audit(self, engine, comparison, *blocks, writer=F, **fields):
        for block in blocks:
            start = 0 if comparison is SHORT else 512
            self.report(engine, Opinion(comparison, block, writer, start, start, 128), **fields)
            self.wait(1)

    def findings(self):
        return {finding.block: finding.state for finding in self.ledger.findings}

    def stopped(self):
        return {x.name: x.state for x in self.ledger.engines if x.state != "serving"}


@pytest.fixture
def fleet():
    return Fleet(A, B, C, F)


def test_matches_leave_the_ledger_empty(fleet):
    fleet.audit(A, MATCHES, 1)
    assert fleet.ledger == Ledger()


def test_two_engines_remove_a_block_and_its_writer_cannot_prevent_that(fleet):
    fleet.audit(A, SHORT, 1)
    fleet.audit(F, MATCHES, 1)
    assert (fleet.findings(), fleet.ledger.epoch) == ({1: "disputed"}, 0)
    fleet.audit(B, DIFFERS, 1)
    (finding,) = fleet.ledger.findings
    assert (finding.state, finding.epoch, finding.first_token) == ("removed", 1, 512)
    assert not fleet.stopped()


def test_a_block_counts_once(fleet):
    fleet.audit(A, DIFFERS, 1, 1, 1, 1)
    assert (fleet.findings(), fleet.stopped()) == ({1: "disputed"}, {})
    fleet.audit(B, DIFFERS, 1, 1, 1, 1)
    assert (fleet.ledger.epoch, fleet.stopped()) == (1, {})


def test_a_dismissed_block_is_removed_if_a_majority_differs(fleet):
    fleet.audit(A, DIFFERS, 1)
    fleet.audit(B, MATCHES, 1)
    assert fleet.findings() == {1: "dismissed"}
    fleet.audit(C, DIFFERS, 1)
    assert fleet.findings() == {1: "removed"}


def test_short_audits_remove_a_whole_run_only_if_whole_audits_find_nothing(fleet):
    fleet.audit(A, SHORT, 1)
    fleet.audit(B, SHORT, 1)
    assert fleet.findings() == {1: "disputed"}
    fleet.audit(C, MATCHES, 1)
    (finding,) = fleet.ledger.findings
    assert (finding.state, finding.first_token) == ("removed", 0)


def test_an_earlier_difference_withdraws_only_a_short_audit_of_another_engine(fleet):
    fleet.audit(A, SHORT, 1)
    fleet.audit(A, DIFFERS, 2)
    fleet.audit(B, SUPERSEDED, 1, 2)
    assert fleet.findings() == {2: "disputed"}


@pytest.mark.parametrize("running", [(A, B, F), (A, B)])
def test_a_second_witness_stops_the_writer_and_ends_the_pause_of_the_first(running):
    fleet = Fleet(*running)
    fleet.audit(A, DIFFERS, 1, 2, 3)
    assert fleet.stopped() == {"pod-1": "paused"}
    fleet.audit(B, DIFFERS, 4)
    assert fleet.stopped() == {"pod-4": "faulty_writer"}
    assert set(fleet.findings().values()) == {"removed"}
    fleet.wait(rules.RETENTION_MS)
    assert (fleet.findings(), fleet.stopped()) == ({}, {"pod-4": "faulty_writer"})


def test_a_faulty_writer_loses_only_the_blocks_that_whole_audits_found_wrong(fleet):
    fleet.audit(C, DIFFERS, 7)
    fleet.audit(B, MATCHES, 7)
    fleet.audit(A, SHORT, 8)  # its removal would start at the first token
    fleet.audit(A, DIFFERS, 1, 2)
    fleet.audit(B, DIFFERS, 3)
    assert fleet.stopped() == {"pod-4": "faulty_writer"}
    assert fleet.findings() == {7: "disputed", 1: "removed", 2: "removed", 3: "removed"}


def test_one_engine_cannot_remove_a_block_that_a_faulty_writer_has_kept(fleet):
    fleet.audit(A, DIFFERS, 1, 2)
    fleet.audit(B, DIFFERS, 3)
    fleet.audit(C, DIFFERS, 7)
    assert fleet.findings()[7] == "disputed"
    fleet.audit(A, MATCHES, 7)
    fleet.audit(B, MATCHES, 7)
    assert fleet.findings()[7] == "dismissed"


@pytest.mark.parametrize("weakness", ["short", "old", "outvoted", "unknown"])
def test_weak_evidence_stops_no_writer(fleet, weakness):
    writer = UNKNOWN_ENGINE if weakness == "unknown" else F
    fleet.audit(A, SHORT if weakness == "short" else DIFFERS, 1, 2, writer=writer)
    if weakness == "old":
        fleet.wait(rules.EVIDENCE_MS)
    if weakness == "outvoted":
        fleet.audit(B, DIFFERS, 9, writer=A)
        fleet.audit(C, MATCHES, 9, writer=A)
    fleet.audit(B, DIFFERS, 3, writer=writer)
    assert not fleet.stopped()


def test_one_wrong_block_stops_a_writer_that_was_also_outvoted(fleet):
    fleet.audit(F, DIFFERS, 9, writer=A)
    fleet.audit(B, MATCHES, 9, writer=A)
    fleet.audit(A, DIFFERS, 1)
    assert not fleet.stopped()
    fleet.audit(B, DIFFERS, 1)
    assert fleet.stopped() == {"pod-4": "faulty_writer"}


def test_the_findings_of_a_faulty_writer_are_dismissed(fleet):
    fleet.audit(F, DIFFERS, 9, writer=A)
    fleet.audit(A, DIFFERS, 1, 2)
    fleet.audit(B, DIFFERS, 3)
    fleet.audit(F, DIFFERS, 8, writer=A)
    assert (fleet.findings()[9], fleet.findings().get(8)) == ("dismissed", None)


def test_an_outvoted_reader_stops_and_removes_nothing(fleet):
    fleet.audit(F, DIFFERS, 1, 2, 3, writer=A)
    fleet.wait(rules.OBJECTION_MS)
    fleet.audit(B, MATCHES, 1, 2, 3, writer=A)
    fleet.wait(rules.RETENTION_MS)
    assert (fleet.stopped(), fleet.ledger.epoch) == ({"pod-4": "faulty_reader"}, 0)


@pytest.mark.parametrize(("matches", "stopped"), [(0, {"pod-4": "paused"}), (1, {})])
def test_a_reader_that_only_differs_on_the_system_prompt_is_paused(fleet, matches, stopped):
    fleet.audit(F, DIFFERS, 1, writer=A)
    fleet.audit(B, MATCHES, 1, writer=A)
    fleet.audit(F, DIFFERS, 1, writer=A)  # the same report, sent twice
    assert not fleet.stopped()
    fleet.matches[F] = matches
    fleet.wait(rules.RECHECK_MS)
    fleet.audit(F, DIFFERS, 1, writer=A)
    assert fleet.stopped() == stopped


def test_a_restarted_engine_is_no_second_witness():
    fleet = Fleet(A, B, F)
    fleet.audit(F, DIFFERS, 1, 2, 3, writer=A)
    fleet.running = [A, B, 5]
    fleet.audit(5, DIFFERS, 1, 2, 3, writer=A)
    assert "pod-1" not in fleet.stopped()
    assert fleet.ledger.epoch == 0


def test_a_restarted_writer_does_not_outvote_a_healthy_engine():
    fleet = Fleet(A, B, F)
    fleet.audit(A, DIFFERS, 1, 2, 3)
    fleet.running = [A, B, 5]
    fleet.audit(5, MATCHES, 1, 2, 3)
    assert (set(fleet.findings().values()), fleet.stopped()) == ({"disputed"}, {"pod-1": "paused"})
    fleet.audit(B, DIFFERS, 1)
    assert fleet.stopped() == {"pod-4": "faulty_writer"}


def test_two_matches_confirm_the_block_of_a_writer_that_has_left():
    fleet = Fleet(B, C, F)
    fleet.audit(F, DIFFERS, 1, writer=A)
    for engine in (B, C):
        fleet.audit(engine, MATCHES, 1, writer=A)
    fleet.running = [F]
    fleet.wait(rules.OBJECTION_MS)
    assert fleet.findings() == {1: "dismissed"}


def test_one_of_two_engines_removes_a_shared_prefix_only_after_its_writer_has_left():
    fleet = Fleet(A, F)
    fleet.audit(A, DIFFERS, 1)
    fleet.wait(rules.OBJECTION_MS)
    fleet.audit(F, MATCHES, 1)
    assert fleet.findings() == {1: "disputed"}
    fleet.running = [A]
    fleet.wait(1)
    assert fleet.findings() == {1: "removed"}


def test_pauses_end_and_grow(fleet):
    for blocks, writer, length_ms in (((1, 2, 3), B, 60_000), ((4, 5, 6), C, 120_000)):
        fleet.audit(A, SHORT, *blocks, writer=writer)
        fleet.wait(length_ms - 10)
        assert fleet.stopped() == {"pod-1": "paused"}
        assert rules.awaits_report(fleet.ledger, A)
        fleet.wait(10)
        assert not fleet.stopped()
        assert not rules.awaits_report(fleet.ledger, A)


def test_a_writer_that_is_no_longer_loaded_causes_no_second_pause(fleet):
    fleet.audit(A, DIFFERS, 1, 2, 3)
    fleet.wait(60_000)
    fleet.audit(A, DIFFERS, 4, 5, 6)
    assert (rules.distrusted_writers(fleet.ledger.findings, A), fleet.stopped()) == ({F}, {})


def test_rare_differences_cause_no_pause(fleet):
    for block in range(5):
        fleet.matches[A] = 5 * block
        fleet.audit(A, SHORT, block)
    assert not fleet.stopped()


def test_one_engine_removes_after_a_match_and_the_time_to_object(fleet):
    fleet.audit(A, DIFFERS, 1, 2)
    fleet.audit(F, MATCHES, 2)
    fleet.audit(B, DIFFERS, 3, writer=C)
    fleet.matches[A] = 1
    fleet.wait(rules.WRITER_RESPONSE_MS)
    assert fleet.ledger.epoch == 0
    fleet.wait(rules.OBJECTION_MS)
    assert fleet.findings() == {1: "removed", 2: "disputed", 3: "disputed"}


def test_the_only_engine_removes_one_block_before_it_needs_a_match():
    fleet = Fleet(A)
    fleet.audit(A, DIFFERS, 1, 2)
    fleet.wait(rules.WRITER_RESPONSE_MS)
    assert fleet.findings() == {1: "removed", 2: "disputed"}
    fleet.matches[A] = 1
    fleet.wait(1)
    assert fleet.findings() == {1: "removed", 2: "removed"}


def test_advisory_reports_decide_nothing(fleet):
    for engine in (A, B):
        fleet.audit(engine, DIFFERS, 1, 2, 3, is_advisory=True)
    assert (set(fleet.findings().values()), fleet.stopped()) == ({"reported"}, {})
    fleet.audit(C, DIFFERS, 1)
    assert (fleet.findings()[1], fleet.ledger.epoch) == ("disputed", 0)


def test_after_the_last_epoch_a_block_stays_disputed(fleet):
    fleet.ledger = Ledger(EPOCH_MAX)
    fleet.audit(A, DIFFERS, 1)
    fleet.audit(B, DIFFERS, 1)
    assert (fleet.findings(), fleet.ledger.epoch) == ({1: "disputed"}, EPOCH_MAX)


@pytest.mark.parametrize("run", [0, 4, 5])
def test_whatever_one_engine_reports_its_effect_is_limited(run):
    fleet, generator = Fleet(A, F), random.Random(run)
    for _ in range(150):
        block = generator.randrange(60)
        fleet.matches[F] = fleet.matches.get(F, 0) + generator.randrange(run + 1)
        fleet.audit(F, generator.choice(list(Comparison)), block, writer=A + block % 3)
        fleet.wait(generator.randrange(rules.EVIDENCE_MS // 150))
        assert set(fleet.stopped()) <= {"pod-4"}
        assert list(fleet.findings().values()).count("disputed") <= rules.DISPUTES_MAX
    assert fleet.ledger.epoch <= rules.SOLE_REMOVALS_MAX


def test_a_full_ledger_keeps_its_faulty_writers(fleet):
    fleet.audit(A, DIFFERS, 1, 2)
    fleet.audit(B, DIFFERS, 3)
    fleet.running = []
    for engine in range(10, 160):
        fleet.audit(engine, DIFFERS, engine, writer=1_000 + engine)
    assert (len(fleet.ledger.findings), len(fleet.ledger.engines)) == (FINDINGS_MAX, ENGINES_MAX)
    assert fleet.stopped() == {"pod-4": "faulty_writer"}
