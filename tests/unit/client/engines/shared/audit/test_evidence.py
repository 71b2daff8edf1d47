"""What an engine reports, avoids and checks, with the real rules between the engines."""

import pytest

from kvorum.client.engines.shared.audit.evidence import Evidence, Part
from kvorum.core.audit import rules
from kvorum.core.audit.ledger import Ledger, Report
from tests.unit.client.engines.shared.audit.test_hit_blocks import A, F, hit

B = 0xB
PARTS = [Part(0, 128, A), Part(128, 256, F), Part(256, 384, F)]


def document(name):
    return hit((A, 0), (F, 0), (F, 0), name=name)


FIRST = document("first")


class Engines(dict):
    ledger = Ledger()

    def audit(self, engine, blocks, differing, compared=PARTS):
        """Without `compared`, the audit is a short one."""
        if compared:
            opinions = self[engine].record_whole(blocks, compared, differing)
        else:
            opinions = self[engine].record_short(blocks, differing)
        for report in (Report(engine, "", tuple(opinions)), *(Report(x, "") for x in self)):
            self.ledger = rules.apply(self.ledger, report, names={}, active=self, now_ms=1)
        for evidence in self.values():
            evidence.follow(self.ledger)
        return [(x.comparison, x.writer, x.first_token, x.tokens) for x in opinions]

    def avoiding(self, blocks):
        return {engine for engine, x in self.items() if x.has_doubts and x.is_disputed(blocks)}


@pytest.fixture
def engines():
    return Engines({engine: Evidence(engine) for engine in (A, B, F)})


def test_a_match_is_remembered_for_its_kind_of_audit(engines):
    assert engines.audit(A, FIRST, None) == engines.audit(B, FIRST, None, None) == []
    assert [engines[x].is_new(FIRST, is_whole=True) for x in (A, B)] == [False, True]
    assert [engines[x].is_new(FIRST, is_whole=False) for x in (A, B)] == [True, False]
    assert not engines[A].has_doubts


def test_whole_audits_trace_a_difference_to_its_first_block(engines):
    assert engines.audit(A, FIRST, PARTS[2], None) == [("differs_after_load", F, 128, 256)]
    assert (engines.avoiding(FIRST), engines.avoiding(document("other"))) == ({A, B, F}, set())
    for engine in (B, A):
        opinions = set(engines.audit(engine, FIRST, PARTS[1]))
        assert opinions == {("superseded", F, 256, 128), ("differs", F, 128, 256)}
    assert FIRST.removed(engines.ledger) == [1, 2]


def test_only_the_engine_that_differed_avoids_a_dismissed_block_until_it_matches(engines):
    engines.audit(A, FIRST, PARTS[1])
    assert engines[A].is_repeated(FIRST, PARTS[1])
    engines.audit(F, FIRST, None)
    assert engines.avoiding(FIRST) == {A, B}
    engines.audit(B, FIRST, None)
    assert engines.avoiding(FIRST) == {A}
    assert [engines[A].start_check(FIRST, now_s) for now_s in (0, 1, 30)] == [True, False, True]
    engines.audit(A, FIRST, None)
    assert not engines.avoiding(FIRST)


def test_a_block_that_was_not_compared_gets_no_vote(engines):
    engines.audit(A, FIRST, PARTS[1])
    assert engines.audit(B, FIRST, None, PARTS[::2]) == []


def test_a_few_other_prompts_of_the_writer_are_checked(engines):
    engines.audit(A, FIRST, PARTS[1])
    assert not engines[B].start_check(hit((A, 0)), 0)
    checks = {
        engine: sum(evidence.start_check(document(str(at)), 0) for at in range(5))
        for engine, evidence in engines.items()
    }
    assert checks == {A: 2, B: 1, F: 0}


def test_after_three_differences_a_writer_is_loaded_only_where_it_has_matched(engines):
    for at in range(3):
        engines.audit(A, document(str(at)), PARTS[1])
    assert engines.avoiding(FIRST) == {A}
    engines.audit(A, FIRST, None)
    assert not engines.avoiding(FIRST)
