"""MissHistory: the miss reasons of removed blocks, and how long they are kept."""

from __future__ import annotations

from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.index.history import MissHistory
from kvorum.node.engine.index.namespaces import Namespace
from tests.unit.node.engine.prompts import key_of, record

SPACE = Namespace(record("chat"), 1)
OTHER = Namespace(record("other"), 2)


def test_miss_history_keeps_the_latest_reason_and_forgets_the_oldest_blocks() -> None:
    history = MissHistory(2)
    history.record(SPACE, [key_of("a")], Miss.EVICTED)
    history.record(SPACE, [key_of("b")], Miss.EXPIRED)
    history.record(SPACE, [key_of("a")], Miss.CHECKSUM)
    history.record(SPACE, [key_of("c")], Miss.INVALIDATED)
    reasons = [history.reason(SPACE, key_of(word)) for word in "abc"]
    assert reasons == [Miss.CHECKSUM, Miss.NEVER_STORED, Miss.INVALIDATED]
    assert len(history) == 2


def test_miss_reason_is_per_namespace_and_can_be_forgotten() -> None:
    history = MissHistory(10)
    history.record(SPACE, [key_of("a")], Miss.EVICTED)
    assert history.reason(OTHER, key_of("a")) is Miss.NEVER_STORED
    history.forget(SPACE, [key_of("a")])
    assert history.reason(SPACE, key_of("a")) is Miss.NEVER_STORED


def test_miss_history_of_size_zero_records_nothing() -> None:
    history = MissHistory(0)
    history.record(SPACE, [key_of("a")], Miss.EVICTED)
    assert len(history) == 0
