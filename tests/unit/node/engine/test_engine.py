"""The engine's entry point: bounded ticks, time, invalid events, and status."""

from __future__ import annotations

import pytest

from kvorum.core.errors import (
    InternalError,
    InvalidArgumentError,
    NamespaceNotFoundError,
    OverloadedError,
    TooLargeError,
)
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Event, Miss, NamespaceId, Policy
from kvorum.node.engine.events.blocks import (
    AbortReplica,
    AbortWriteBatch,
    ApplyNamespace,
    BeginReadBatch,
    CommitReplica,
    CommitWriteBatch,
    Corrupt,
    Delete,
    EndRead,
    Lookup,
    Snapshot,
    Stat,
    Tick,
    Touch,
)
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.status import NamespaceUsage
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, record
from tests.unit.node.engine.steps import define, lookup, put

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()
TEN = "abcdefghij"


def engine_of(pages: int = 16, *, tick_items_max: int = 100, open_reads_max: int = 100) -> Engine:
    settings = EngineSettings(
        capacity_bytes=pages * PAGE, tick_items_max=tick_items_max, open_reads_max=open_reads_max
    )
    return Engine(settings)


def test_expiry_is_spread_over_ticks_in_bounded_steps() -> None:
    engine = engine_of(tick_items_max=3)
    define(engine, "chat", Policy(2, ttl_ms=1_000))
    for word in TEN:
        put(engine, "chat", word)
    left = []
    for _ in range(5):
        engine.handle(Tick(), 1_000)
        left.append(engine.status().blocks)
    assert left == [7, 4, 1, 0, 0]


def test_a_tick_frees_a_bounded_number_of_a_deleted_namespaces_blocks() -> None:
    engine = engine_of(tick_items_max=4)
    define(engine, "chat")
    for word in TEN:
        put(engine, "chat", word)
    engine.handle(ApplyNamespace(record("chat", revision=2, deleted=True)), 0)
    assert engine.status().blocks == 0
    used = []
    for _ in range(4):
        engine.handle(Tick(), 0)
        used.append(engine.status().used_bytes // PAGE)
    assert used == [6, 2, 0, 0]


def test_shorter_ttl_hides_blocks_at_once_and_frees_them_over_several_ticks() -> None:
    engine = engine_of(tick_items_max=4)
    define(engine, "chat")
    for word in TEN:
        put(engine, "chat", word)
    shorter = record("chat", revision=2, policy=Policy(2, ttl_ms=10))
    engine.handle(ApplyNamespace(shorter), 50)
    # Invisible immediately; the memory is freed tick by tick.
    assert lookup(engine, "chat", "a", now_ms=50).blocks[0].miss is Miss.EXPIRED
    for _ in range(8):
        engine.handle(Tick(), 50)
    assert engine.status().used_bytes == 0
    assert engine.status().counters["expired_blocks"] == len(TEN)


def test_engine_time_does_not_run_backwards() -> None:
    engine = engine_of()
    define(engine, "chat", Policy(2, ttl_ms=1_000))
    put(engine, "chat", "a", now_ms=5_000)
    (info,), _ = engine.handle(Stat(SPACE, DIGEST, (key_of("a"),)), 3_000)
    assert (info.miss, info.age_ms) == (None, 0)


class UnknownEvent(Event[None]):
    """An event that the engine does not know."""


@pytest.mark.parametrize(
    "event",
    [
        UnknownEvent(),
        AbortWriteBatch(99, (0,)),
        AbortReplica(99),
        EndRead(99),
        Corrupt(99),
    ],
)
def test_unknown_event_or_grant_raises_internal_error(event: Event[None]) -> None:
    with pytest.raises(InternalError):
        engine_of().handle(event, 0)


def test_commit_of_an_unknown_grant_is_an_internal_error() -> None:
    with pytest.raises(InternalError):
        engine_of().handle(CommitWriteBatch(99, (0,)), 0)
    assert isinstance(engine_of().handle(CommitReplica(99), 0)[0], InternalError)


def test_invalid_request_is_refused_and_leaves_the_status_unchanged() -> None:
    engine = engine_of()
    define(engine, "chat")
    key = key_of("a")
    refused: list[tuple[Event[object], type[Exception]]] = [
        (Lookup(NamespaceId("t", "other"), DIGEST, (key,), (True,), 0), NamespaceNotFoundError),
        (Lookup(SPACE, DIGEST, (key,), (), 0), InvalidArgumentError),
        (Lookup(SPACE, DIGEST, (b"short",), (True,), 0), InvalidArgumentError),
        (Lookup(SPACE, DIGEST, (key,) * 8_193, (True,) * 8_193, 0), TooLargeError),
        (Touch(SPACE, DIGEST, (key,) * 1_025, 0), TooLargeError),
        (Delete(SPACE, DIGEST, (key,), (16_384,)), InvalidArgumentError),
        (Delete(SPACE, DIGEST, (key,), ()), InvalidArgumentError),
    ]
    before = engine.status()
    for event, error in refused:
        with pytest.raises(error):
            engine.handle(event, 0)
    assert engine.status() == before


def test_another_fingerprint_is_a_typed_miss_everywhere() -> None:
    engine = engine_of()
    define(engine, "chat")
    put(engine, "chat", "a")
    other, key = fingerprint(model="n").digest(), key_of("a")
    reply, _ = engine.handle(Lookup(SPACE, other, (key, key), (True, False), 1_000), 0)
    assert [view.miss for view in reply.blocks] == [Miss.FINGERPRINT, Miss.STALE_EPOCH]
    assert (reply.present, reply.lease_until_ms) == (0, None)
    assert engine.handle(BeginReadBatch(SPACE, other, [(key, 0, 0)]), 0)[0] == (
        0,
        [Miss.FINGERPRINT],
    )
    assert engine.handle(Touch(SPACE, other, (key,), 0), 0)[0] == ((Miss.FINGERPRINT,), None)
    assert engine.handle(Stat(SPACE, other, (key,)), 0)[0][0].miss is Miss.FINGERPRINT
    with pytest.raises(InvalidArgumentError):
        engine.handle(Delete(SPACE, other, (key,), (0,)), 0)
    assert engine.status().blocks == 1


def test_reads_are_bounded() -> None:
    engine = engine_of(open_reads_max=2)
    define(engine, "chat")
    put(engine, "chat", "a")
    read = BeginReadBatch(SPACE, DIGEST, [(key_of("a"), 0, 0)])
    grants = [engine.handle(read, 0)[0].grant_id for _ in range(2)]
    with pytest.raises(OverloadedError):
        engine.handle(read, 0)
    with pytest.raises(OverloadedError):
        engine.snapshots(SPACE, [key_of("a")], 0)[0]
    engine.handle(EndRead(grants[0]), 0)
    assert isinstance(engine.snapshots(SPACE, [key_of("a")], 0)[0], Snapshot)


def test_status_reports_memory_blocks_hits_and_misses() -> None:
    engine = engine_of(16)
    define(engine, "chat")
    define(engine, "other")
    put(engine, "chat", "a", pages=2)
    put(engine, "other", "a")
    lookup(engine, "chat", "ab")
    lookup(engine, "other", "b")
    status = engine.status()
    assert status.arena_bytes == 16 * PAGE
    assert status.used_bytes == 3 * PAGE
    assert status.largest_free_bytes == 13 * PAGE
    assert (status.blocks, status.candidates) == (2, 2)
    assert (status.lookup_hits, status.lookup_misses) == (1, 2)
    assert status.misses == {Miss.NEVER_STORED: 2}
    assert status.counters["stored_blocks"] == 2
    assert status.namespaces == (
        NamespaceUsage(SPACE, 1, 2 * PAGE, 0, 1, 1),
        NamespaceUsage(NamespaceId("t", "other"), 1, PAGE, 0, 0, 1),
    )


def test_replaying_events_is_deterministic() -> None:
    """Goal: replaying the same events gives equal replies and an equal status."""
    outcomes = []
    for _ in range(2):
        engine = engine_of(4)
        define(engine, "chat")
        answers = [put(engine, "chat", word, now_ms=now) for now, word in enumerate(TEN)]
        outcomes.append((repr(answers), engine.status()))
    assert outcomes[0] == outcomes[1]
