"""Tombstones: their limits in number and age, and what happens after one is dropped."""

from __future__ import annotations

import pytest

from kvorum.node.engine.clock import Clock
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, NamespaceId, Outcome
from kvorum.node.engine.events.blocks import (
    BeginReplica,
    CommitReplica,
    Delete,
    ReplicaGrant,
    Snapshot,
)
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.tombstones import Tombstones
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, record, slot
from tests.unit.node.engine.steps import define, put

SPACE = Namespace(record("chat"), 1)
OTHER = Namespace(record("other"), 2)


def tombstones(count_max: int, ttl_ms: int) -> tuple[Tombstones, Clock]:
    clock = Clock(0)
    return Tombstones(count_max, ttl_ms, clock, []), clock


def test_tombstone_keeps_the_latest_delete_timestamp() -> None:
    deleted, _ = tombstones(10, 1_000)
    deleted.record(SPACE, [key_of("a")], 5, 7)
    deleted.record(SPACE, [key_of("a")], 5, 5)
    assert deleted.latest(SPACE, key_of("a")) == 7
    assert deleted.latest(OTHER, key_of("a")) == 0


def test_tombstones_are_bounded_in_number() -> None:
    deleted, _ = tombstones(2, 1_000)
    for word in "abc":
        deleted.record(SPACE, [key_of(word)], 5, 1)
    assert [deleted.latest(SPACE, key_of(word)) for word in "abc"] == [0, 1, 1]
    assert deleted.overflowed == 1
    assert [
        deleted.may_cover(SPACE, slot, hybrid) for slot, hybrid in ((5, 1), (5, 2), (6, 1))
    ] == [
        True,
        False,
        False,
    ]


def test_a_full_table_costs_only_the_namespace_that_has_filled_it() -> None:
    deleted, _ = tombstones(4, 1_000)
    deleted.record(OTHER, [key_of("a")], 5, 7)
    for word in "abcdefgh":
        deleted.record(SPACE, [key_of(word)], 5, 9)
    assert deleted.latest(OTHER, key_of("a")) == 7
    assert (deleted.may_cover(SPACE, 5, 1), deleted.may_cover(OTHER, 5, 1)) == (True, False)


def test_a_forgotten_overwrite_still_covers_the_older_version() -> None:
    deleted, _ = tombstones(1, 1_000)
    for word in "ab":
        deleted.record_overwrite(SPACE, key_of(word), 5, 9)
    assert [deleted.may_cover(SPACE, 5, hlc) for hlc in (8, 9)] == [True, False]


def test_tombstones_expire_by_age_in_bounded_steps() -> None:
    deleted, clock = tombstones(10, 1_000)
    for word in "abc":
        deleted.record(SPACE, [key_of(word)], 5, 1)
    clock.advance(500)
    deleted.record(SPACE, [key_of("a")], 5, 2)  # a second delete resets its age
    clock.advance(1_000)
    assert deleted.expire(1) == 1
    assert deleted.expire(10) == 1
    assert deleted.may_cover(SPACE, 5, 1)
    assert [deleted.latest(SPACE, key_of(word)) for word in "abc"] == [2, 0, 0]


def test_replica_older_than_a_dropped_tombstone_is_not_stored() -> None:
    """Method: overflow the tombstones, then offer a block that a peer stored before the deletes."""
    engine = Engine(EngineSettings(capacity_bytes=16 * PAGE, tombstones_max=1))
    peer = Engine(EngineSettings(capacity_bytes=16 * PAGE))
    for one in (engine, peer):
        define(one, "chat")
        put(one, "chat", "a", now_ms=1_000)
    for now_ms, word in enumerate("ab", start=2_000):
        event = Delete(
            NamespaceId("t", "chat"), fingerprint().digest(), (key_of(word),), (slot(word),)
        )
        engine.handle(event, now_ms)
    assert offered(engine, peer, "a") is Outcome.ALREADY_STORED
    assert engine.status().counters["replica_doubtful"] == 1
    put(peer, "chat", "a", content=2, condition=Condition.OVERWRITE, now_ms=3_000)
    assert isinstance(offered(engine, peer, "a"), ReplicaGrant)


@pytest.mark.parametrize("is_deleted_meanwhile", [False, True])
def test_only_a_sender_that_is_behind_a_dropped_tombstone_is_suspected(is_deleted_meanwhile):
    engine = Engine(EngineSettings(capacity_bytes=16 * PAGE, tombstones_max=0))
    peer = Engine(EngineSettings(capacity_bytes=16 * PAGE))
    for one in (engine, peer):
        define(one, "chat")
    put(peer, "chat", "a", now_ms=1_000)
    name, digest = NamespaceId("t", "chat"), fingerprint().digest()
    engine.handle(Delete(name, digest, (key_of("b"),), (slot("a"),)), 2_000)
    assert offered(engine, peer, "a", lag_ms=1_000) is Outcome.ALREADY_STORED
    grant = offered(engine, peer, "a", lag_ms=999)
    if is_deleted_meanwhile:
        engine.handle(Delete(name, digest, (key_of("a"),), (slot("a"),)), 3_000)
    outcome = engine.handle(CommitReplica(grant.id), 9_000)[0]
    assert outcome is (Outcome.ALREADY_STORED if is_deleted_meanwhile else Outcome.STORED)


def offered(engine: Engine, peer: Engine, word: str, lag_ms: int | None = None) -> object:
    """Return an engine's reply to a peer's block."""
    snapshot = peer.snapshots(NamespaceId("t", "chat"), [key_of(word)], 3_000)[0]
    assert isinstance(snapshot, Snapshot)
    return engine.handle(BeginReplica(snapshot.block._replace(sender_lag_ms=lag_ms)), 3_000)[0]
