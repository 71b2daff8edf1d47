"""Corrupt blocks: only they are dropped, a good copy replaces them, and descendants are kept."""

from __future__ import annotations

import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Effect, Miss, Outcome, Policy, Refetch
from kvorum.node.engine.events.blocks import (
    BeginReadBatch,
    BeginReplica,
    CommitReplica,
    CorruptPart,
    EndRead,
    PartSpan,
    Pin,
    ReplicaGrant,
    Snapshot,
)
from kvorum.node.engine.events.tiers import CommitPromote, ForgetCold
from tests.unit.node.engine.handlers.test_tiers import (
    DIGEST,
    SPACE,
    demote,
    engine_of,
    promote,
    read,
)
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, key_of, slot
from tests.unit.node.engine.steps import lookup, put

REFETCH = Refetch(SPACE, key_of("aa"), slot("aa"), 2, PAGE)


def stored(*words: str, policy: Policy | None = None) -> Engine:
    engine = engine_of(8, policy=policy)
    for word in words:
        put(engine, "chat", word)
    return engine


def discard_arena_bytes(engine: Engine, word: str) -> tuple[Effect, ...]:
    """Report a block as corrupt during a read, then end the read."""
    batch, _ = engine.handle(BeginReadBatch(SPACE, DIGEST, [(key_of(word), 0, 0)]), 0)
    (span,) = batch.answers
    assert isinstance(span, PartSpan)
    event = CorruptPart(SPACE, key_of(word), 0, span.group, span.offset)
    is_used, effects = engine.handle(event, 0)
    assert is_used
    check_invariants(engine)
    assert not engine.handle(event, 0)[0]  # another reader of the same bytes
    engine.handle(EndRead(batch.grant_id), 0)
    check_invariants(engine)
    return effects


def test_corrupt_block_without_a_cold_copy_is_dropped_alone_and_refetched() -> None:
    engine = stored("a", "aa", "aaa", "aaaa", "aab")
    assert discard_arena_bytes(engine, "aa") == (REFETCH,)
    assert lookup(engine, "chat", "aaaa").present == 1
    assert [one.miss for one in lookup(engine, "chat", "aaa").blocks][1:] == [Miss.CHECKSUM] * 2
    assert engine.status().blocks == 4


def test_descendants_are_reachable_again_after_a_replica_restores_the_block() -> None:
    engine, other = stored("a", "aa", "aaa", "aab"), stored("a", "aa")
    discard_arena_bytes(engine, "aa")
    snapshot = other.snapshots(SPACE, [key_of("aa")], 0)[0]
    assert isinstance(snapshot, Snapshot)
    grant, _ = engine.handle(BeginReplica(snapshot.block), 0)
    assert isinstance(grant, ReplicaGrant)
    assert engine.handle(CommitReplica(grant.id), 0)[0] is Outcome.STORED
    check_invariants(engine)
    assert lookup(engine, "chat", "aaa").present == 3
    assert lookup(engine, "chat", "aab").present == 3


def test_cold_copy_replaces_corrupt_arena_bytes() -> None:
    engine = stored("a", "aa", "aaa")
    demote(engine)
    assert discard_arena_bytes(engine, "aa") == ()
    assert lookup(engine, "chat", "aaa").present == 3
    grant = promote(engine, "aa")
    assert grant is not None
    assert engine.handle(CommitPromote(grant.grant_id), 0)[0] == [0]
    check_invariants(engine)
    assert isinstance(read(engine, "aa"), PartSpan)
    assert engine.status().counters["mended_blocks"] == 1
    assert engine.status().counters["corrupt_blocks"] == 0


def test_corrupt_cold_copy_drops_only_its_block() -> None:
    engine = stored("a", "aa", "aaa")
    handles = demote(engine)
    discard_arena_bytes(engine, "aa")
    event = ForgetCold((handles[key_of("aa").hex()[:4]],), is_corrupt=True)
    assert engine.handle(event, 0) == (1, (REFETCH,))
    check_invariants(engine)
    assert engine.status().blocks == 2
    assert read(engine, "aa") is Miss.CHECKSUM
    assert isinstance(read(engine, "aaa"), PartSpan)


@pytest.mark.parametrize("is_copied", [False, True])
def test_pinned_bytes_are_updated_when_a_corrupt_block_leaves_the_arena(is_copied: bool) -> None:
    engine = stored("a", "aa", "aaa")
    if is_copied:
        demote(engine)
    engine.handle(Pin(SPACE, DIGEST, (key_of("aaa"),), pinned=True), 0)
    discard_arena_bytes(engine, "aa")
    assert engine.status().pinned_bytes == (2 * PAGE if is_copied else 0)


def test_corrupt_block_is_not_refetched_with_a_single_replica() -> None:
    assert discard_arena_bytes(stored("a", "aa", policy=Policy(1)), "aa") == ()
