"""Reserving memory for a part: which blocks are evicted, and that none is evicted needlessly."""

from __future__ import annotations

import pytest

from kvorum.core.errors import ArenaFullError, OverloadedError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, NamespaceId, Outcome, WriteReply
from kvorum.node.engine.events.blocks import ApplyNamespace, BeginWriteBatch, CommitWriteBatch, Pin
from kvorum.node.engine.eviction.retention import _PIN_INDEX_BYTES
from kvorum.node.engine.index.parts import index_bytes
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, record
from tests.unit.node.engine.steps import define, lookup, put

DIGEST = fingerprint().digest()


def stored(answer: object) -> bool:
    return isinstance(answer, WriteReply) and answer.outcome is Outcome.STORED


def test_large_store_among_small_blocks_evicts_about_its_own_size() -> None:
    """Goal: one large store costs about its own size in evictions, even when ages lie scattered.

    Method: 64 blocks of one page whose ages alternate between the two halves of the arena; the
    oldest are never neighbours.
    """
    engine = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(engine, "chat")
    words = [chr(0x100 + number) for number in range(64)]
    for word in words:
        assert stored(put(engine, "chat", word))
    for now_ms, number in enumerate(range(0, 64 * 37, 37), start=1):
        lookup(engine, "chat", words[number % 64], now_ms=now_ms)
    assert stored(put(engine, "chat", "x", pages=8, now_ms=1_000))
    assert engine.status().counters["evicted_blocks"] <= 3 * 8
    check_invariants(engine)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1024, 16 * 1024])
@pytest.mark.parametrize("policy", ["learned", "prefix-lru"])
def test_mostly_pinned_arena_keeps_storing_within_its_limits(size: int, policy: str) -> None:
    """Goal: with 90 % pinned, twenty times the capacity passes through the rest.

    A store that does not fit gets a typed error, and neither the arena nor the index exceeds its
    limit.
    """
    capacity = 1 << 18
    settings = EngineSettings(
        capacity_bytes=capacity, pinned_bytes_max=capacity, eviction=policy, history_blocks_max=64
    )
    engine = Engine(settings)
    define(engine, "chat")
    ns_id, digest = NamespaceId("t", "chat"), fingerprint().digest()
    for number in range(int(0.9 * capacity) // size):
        store_one(engine, number, size)
        key = key_of(chr(0x100 + number))
        engine.handle(Pin(ns_id, digest, (key,), True), 0)
    pinned = engine.status().pinned_bytes
    assert pinned > 0.85 * capacity
    for number in range(2_000, 2_000 + 20 * capacity // size):
        answer = store_one(engine, number, size)
        assert isinstance(answer, WriteReply | OverloadedError)
    status = engine.status()
    assert status.pinned_bytes == pinned
    assert status.index_bytes <= status.blocks * index_bytes(1) + pinned // size * _PIN_INDEX_BYTES
    assert status.counters["evicted_blocks"] > 15 * (capacity - pinned) // size
    tables = engine._state.rows._rows, engine._state.parts.runs._rows
    assert max(tables) < 3 * capacity // 1024  # rows are reused
    check_invariants(engine)


def store_one(engine: Engine, number: int, size: int) -> object:
    one = item(chr(0x100 + number), frame_sizes=(size,), frame_crc32c=(number,))
    event = BeginWriteBatch(NamespaceId("t", "chat"), DIGEST, "w", Condition.IF_ABSENT, [one])
    batch, _ = engine.handle(event, number)
    if not batch.grant_id:
        return batch.answers[0]
    return engine.handle(CommitWriteBatch(batch.grant_id, [0]), number)[0][0]


def test_a_store_that_cannot_succeed_evicts_nothing() -> None:
    engine = Engine(EngineSettings(capacity_bytes=8 * PAGE, staged_bytes_max=8 * PAGE))
    define(engine, "chat")
    for word in "abcdef":
        put(engine, "chat", word)
    pins = tuple(key_of(word) for word in "abcd")
    engine.handle(Pin(NamespaceId("t", "chat"), fingerprint().digest(), pins, True), 0)
    answer = put(engine, "chat", "x", pages=5)
    assert isinstance(answer, ArenaFullError)
    assert answer.retryable
    assert engine.status().blocks == 6
    assert stored(put(engine, "chat", "x", pages=4))


def test_small_blocks_are_bounded_by_the_index_limit() -> None:
    """Goal: many tiny blocks take bounded index memory, not one entry per granule."""
    limit = 50 * index_bytes(1)
    engine = Engine(EngineSettings(capacity_bytes=1_000 * PAGE, index_bytes_max=limit))
    define(engine, "chat")
    for number in range(200):
        assert stored(put(engine, "chat", chr(0x100 + number)))
    status = engine.status()
    assert (status.blocks, status.counters["evicted_blocks"]) == (50, 150)
    assert status.index_bytes <= limit


def test_store_is_refused_when_the_index_is_full_of_pinned_blocks() -> None:
    engine = Engine(EngineSettings(capacity_bytes=100 * PAGE, index_bytes_max=3 * index_bytes(1)))
    define(engine, "chat")
    for word in "abc":
        put(engine, "chat", word)
    keys = tuple(key_of(word) for word in "abc")
    engine.handle(Pin(NamespaceId("t", "chat"), fingerprint().digest(), keys, True), 0)
    answer = put(engine, "chat", "d")
    assert isinstance(answer, OverloadedError)
    assert answer.field == "engine.index_bytes_max"


def test_part_with_many_frames_costs_more_index_bytes() -> None:
    engine = Engine(EngineSettings(capacity_bytes=100 * PAGE))
    define(engine, "chat")
    one = item("a", frame_sizes=(4,) * 1_024, frame_crc32c=(1,) * 1_024)
    event = BeginWriteBatch(
        NamespaceId("t", "chat"), fingerprint().digest(), "w", Condition.IF_ABSENT, (one,)
    )
    engine.handle(event, 0)
    assert engine.status().index_bytes == index_bytes(1_024) > 10 * index_bytes(1)


def test_memory_of_a_deleted_namespace_is_reusable_before_the_next_tick() -> None:
    engine = Engine(EngineSettings(capacity_bytes=4 * PAGE, staged_bytes_max=4 * PAGE))
    define(engine, "old")
    define(engine, "chat")
    for word in "abcd":
        put(engine, "old", word)
    engine.handle(ApplyNamespace(record("old", revision=2, deleted=True)), 0)
    assert stored(put(engine, "chat", "x", pages=4))
    assert engine.status().counters["evicted_blocks"] == 0


def test_leased_block_is_evictable_only_after_its_lease_ends() -> None:
    engine = Engine(EngineSettings(capacity_bytes=2 * PAGE))
    define(engine, "chat")
    for word in "ab":
        put(engine, "chat", word)
        lookup(engine, "chat", word, lease_ms=1_000)
    assert isinstance(put(engine, "chat", "c", now_ms=999), ArenaFullError)
    assert stored(put(engine, "chat", "c", now_ms=1_000))
