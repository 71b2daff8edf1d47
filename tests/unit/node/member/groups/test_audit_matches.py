"""Whose matches a member passes on."""

import pytest

from kvorum.consensus.machines.control.audit import EngineEntry
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.groups import audit_matches
from kvorum.node.member.groups.audit_matches import Matcher, SharedMatches

CHAT, BATCH = NamespaceId("a", "chat"), NamespaceId("b", "batch")
ENGINES = {engine: EngineEntry(engine, "", 1_000 * engine, 0, False) for engine in (1, 2)}


@pytest.mark.parametrize(
    ("started_ms", "writers", "counts"),
    [
        (999, (1, 2), True),
        (1_000, (1, 2), False),
        (1_000, (2,), True),
        (0, (3,), False),
        (0, (), False),
    ],
)
def test_a_match_counts_if_each_writer_has_reported_since_its_engine_started(
    started_ms, writers, counts
):
    matches = SharedMatches()
    matches.add(CHAT, [7], Matcher(started_ms, writers))
    assert matches.find(CHAT, [7, 8], ENGINES) == [7] * counts
    assert not matches.find(BATCH, [7], ENGINES)


def test_a_later_engine_does_not_replace_the_match_of_an_earlier_one():
    matches = SharedMatches()
    for started_ms in (5_000, 0, 5_000):
        matches.add(CHAT, [7], Matcher(started_ms, (1,)))
    assert matches.find(CHAT, [7], ENGINES) == [7]


def test_a_full_record_drops_the_unused_matches_of_its_largest_namespace(monkeypatch):
    monkeypatch.setattr(audit_matches, "KEPT_MATCHES_MAX", 4)
    matches, matcher = SharedMatches(), Matcher(0, (1,))
    matches.add(CHAT, [1], matcher)
    matches.add(BATCH, [1, 2, 3], matcher)
    matches.find(BATCH, [1], ENGINES)
    matches.add(BATCH, [4], matcher)
    assert [matches.find(name, range(9), ENGINES) for name in (CHAT, BATCH)] == [[1], [1, 3, 4]]
