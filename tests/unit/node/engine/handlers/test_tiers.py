"""Demotion and promotion: which blocks stay visible, and when their cold copies are dropped."""

from __future__ import annotations

import pytest

from kvorum.core.errors import ArenaFullError, InternalError, InvalidArgumentError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, DropCold, Effect, Miss, NamespaceId, Policy
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Delete,
    EndRead,
    PartSpan,
    Pin,
    Snapshot,
    Tick,
)
from kvorum.node.engine.events.cluster import FindSavedPins, ListPins
from kvorum.node.engine.events.tiers import (
    BeginDemote,
    BeginPromote,
    Cold,
    CommitPromote,
    ForgetCold,
    NewCopy,
    PromotionBatch,
    SetCold,
)
from kvorum.node.engine.index.parts import index_bytes
from kvorum.node.engine.settings import COPY_INDEX_BYTES, EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, record, slot
from tests.unit.node.engine.steps import define, lookup, put, restore_one

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()


def engine_of(pages: int = 4, *, policy: Policy | None = None, index_bytes_max: int = 0) -> Engine:
    settings = EngineSettings(
        capacity_bytes=pages * PAGE,
        eviction="prefix-lru",
        staged_bytes_max=pages * PAGE,
        pinned_bytes_max=pages * PAGE,
        index_bytes_max=index_bytes_max,
    )
    engine = Engine(settings)
    define(engine, "chat", policy)
    return engine


def demote(engine: Engine, bytes_max: int = 1 << 30, first: int = 1) -> dict[str, int]:
    """Demote the next victims; return their handles by the first hex digits of the key."""
    batch, _ = engine.handle(BeginDemote(bytes_max), 0)
    handles = {}
    for handle, one in enumerate(batch.blocks, start=first):
        event = SetCold(one.block.namespace, [NewCopy(one.block.key, one.block.group, handle)])
        assert engine.handle(event, 0)[0] == [True]
        handles[one.block.key.hex()[:4]] = handle
    if batch.grant_id:
        engine.handle(EndRead(batch.grant_id), 0)
    check_invariants(engine)
    return handles


def make_cold(engine: Engine, word: str = "a") -> int:
    """Store a block, demote it, and evict it from the arena; return its handle."""
    put(engine, "chat", word)
    (handle,) = demote(engine).values()
    pages = engine.settings.capacity_bytes // PAGE
    put(engine, "chat", "z", pages=pages)
    engine.handle(Delete(SPACE, DIGEST, (key_of("z"),), (slot("z"),)), 0)
    assert blocks_of(engine, SPACE)[key_of(word)].cold
    check_invariants(engine)
    return handle


def read(engine: Engine, word: str) -> PartSpan | Miss | Cold:
    batch, _ = engine.handle(BeginReadBatch(SPACE, DIGEST, [(key_of(word), 0, 0)]), 0)
    if batch.grant_id:
        engine.handle(EndRead(batch.grant_id), 0)
    return batch.answers[0]


def promote(engine: Engine, word: str) -> PromotionBatch | None:
    batch, _ = engine.handle(BeginPromote(SPACE, [key_of(word)]), 0)
    return batch if batch.grant_id else None


def test_demotion_follows_eviction_order_with_parents_first() -> None:
    engine = engine_of(8)
    for now_ms, word in enumerate(("b", "a", "aa"), start=1):
        put(engine, "chat", word, now_ms=now_ms)
    batch, _ = engine.handle(BeginDemote(1 << 30), 5)
    assert [one.block.key for one in batch.blocks] == [key_of("b"), key_of("a"), key_of("aa")]
    assert [one.extents[0].offset for one in batch.blocks] == [0, PAGE, 2 * PAGE]
    engine.handle(EndRead(batch.grant_id), 5)
    one, _ = engine.handle(BeginDemote(1), 5)  # at least one block
    assert [demotion.block.key for demotion in one.blocks] == [key_of("b")]
    check_invariants(engine)


def test_cold_block_is_present_in_lookups_and_cold_in_reads() -> None:
    engine = engine_of()
    make_cold(engine)
    assert engine.status().used_bytes == 0
    assert engine.status().cold_blocks == 1
    assert engine.status().counters["chilled_blocks"] == 1
    assert lookup(engine, "chat", "a").present == 1
    assert read(engine, "a") == Cold(key_of("a"), 0)
    assert engine.snapshots(SPACE, [key_of("a")], 0)[0] is Miss.OFFLOADED


def test_a_promoted_block_is_hot_and_keeps_its_copy() -> None:
    engine = engine_of()
    handle = make_cold(engine)
    grant = promote(engine, "a")
    assert grant is not None
    assert [(one.handle, one.block.key) for one in grant.blocks] == [(handle, key_of("a"))]
    assert grant.blocks[0].extents[0].frame_crc32c == (1,)
    assert promote(engine, "a") is None  # one at a time
    check_invariants(engine)
    reply, effects = engine.handle(CommitPromote(grant.grant_id), 0)
    assert (reply, effects) == ([0], ())
    assert isinstance(read(engine, "a"), PartSpan)
    assert demote(engine) == {}
    assert promote(engine, "a") is None  # hot
    with pytest.raises(InternalError):
        engine.handle(CommitPromote(grant.grant_id), 0)


def test_a_promotion_that_fails_leaves_the_block_cold() -> None:
    engine = engine_of()
    make_cold(engine)
    grant = promote(engine, "a")
    assert grant is not None
    engine.handle(CommitPromote(grant.grant_id, failed=[0]), 0)
    assert read(engine, "a") == Cold(key_of("a"), 0)
    assert engine.status().used_bytes == 0
    check_invariants(engine)
    put(engine, "chat", "z", pages=4)
    engine.handle(Pin(SPACE, DIGEST, (key_of("z"),), True), 0)
    with pytest.raises(ArenaFullError):
        promote(engine, "a")
    check_invariants(engine)


def test_block_deleted_during_promotion_stays_deleted() -> None:
    engine = engine_of()
    handle = make_cold(engine)
    grant = promote(engine, "a")
    assert grant is not None
    _, effects = engine.handle(Delete(SPACE, DIGEST, (key_of("a"),), (slot("a"),)), 0)
    assert DropCold(handle) in effects
    check_invariants(engine)
    assert engine.handle(CommitPromote(grant.grant_id), 0)[0] == []
    assert read(engine, "a") is Miss.INVALIDATED
    assert engine.status().used_bytes == 0
    check_invariants(engine)


def test_overwrite_drops_the_cold_copy() -> None:
    engine = engine_of()
    handle = make_cold(engine)
    put(engine, "chat", "a", content=7, condition=Condition.OVERWRITE)
    assert isinstance(read(engine, "a"), PartSpan)
    assert engine.handle(ForgetCold((handle,)), 0)[0] == 0  # the handle is no longer known
    assert engine.status().cold_blocks == 0
    check_invariants(engine)


def test_expiry_and_namespace_deletion_drop_cold_copies() -> None:
    engine = engine_of(policy=Policy(2, ttl_ms=1_000))
    handle = make_cold(engine)
    _, effects = engine.handle(Tick(), 1_000)
    assert effects == (DropCold(handle),)
    handle = make_cold(engine, "b")
    engine.handle(ApplyNamespace(record("chat", revision=9, deleted=True)), 1_000)
    _, effects = engine.handle(Tick(), 1_000)
    assert effects == (DropCold(handle),)
    check_invariants(engine)


@pytest.mark.parametrize(("is_corrupt", "reason"), [(False, Miss.EVICTED), (True, Miss.CHECKSUM)])
def test_losing_a_cold_copy_drops_a_cold_block_but_not_a_hot_one(
    is_corrupt: bool, reason: Miss
) -> None:
    engine = engine_of()
    handle = make_cold(engine)
    put(engine, "chat", "b")
    (other,) = demote(engine, first=50).values()
    event = ForgetCold((handle, other, 999), is_corrupt=is_corrupt)
    gone, effects = engine.handle(event, 0)
    assert (gone, len(effects)) == (1, is_corrupt)  # a corrupt block is refetched
    assert read(engine, "a") is reason
    assert isinstance(read(engine, "b"), PartSpan)
    check_invariants(engine)


def test_losing_a_cold_copy_drops_the_blocks_descendants() -> None:
    engine = engine_of()
    for word in ("a", "aa"):
        put(engine, "chat", word)
    handles = demote(engine)
    put(engine, "chat", "z", pages=4)
    assert engine.status().cold_blocks == 2
    first, second = handles.values()
    gone, effects = engine.handle(ForgetCold((first,)), 0)
    assert (gone, effects) == (2, (DropCold(second),))
    check_invariants(engine)


def test_set_cold_is_accepted_once_and_only_for_the_matching_block() -> None:
    engine = engine_of()
    put(engine, "chat", "a")
    group = lookup(engine, "chat", "a").blocks[0].group
    key = key_of("a")
    assert engine.handle(SetCold(SPACE, [NewCopy(key, group + 1, 1)]), 0)[0] == [False]
    assert engine.handle(SetCold(SPACE, [NewCopy(key_of("b"), group, 1)]), 0)[0] == [False]
    assert engine.handle(SetCold(NamespaceId("t", "no"), [NewCopy(key, group, 1)]), 0)[0] == [False]
    assert engine.handle(SetCold(SPACE, [NewCopy(key, group, 1)]), 0)[0] == [True]
    assert engine.handle(SetCold(SPACE, [NewCopy(key, group, 2)]), 0)[0] == [False]
    for wrong in (0, -1, 1, 1 << 72):
        with pytest.raises(InvalidArgumentError):
            engine.handle(SetCold(SPACE, [NewCopy(key, group, wrong)]), 0)
    check_invariants(engine)


def test_cold_blocks_are_restored_in_any_order() -> None:
    source = engine_of()
    blocks = []
    for word in ("a", "aa"):
        put(source, "chat", word)
        snapshot = source.snapshots(SPACE, [key_of(word)], 0)[0]
        assert isinstance(snapshot, Snapshot)
        blocks.append(snapshot.block)
    engine = engine_of()
    assert restore_one(engine, blocks[1], 1, 0) is True
    assert lookup(engine, "chat", "aa").present == 0
    check_invariants(engine)
    assert restore_one(engine, blocks[0], 2, 0) is True
    assert restore_one(engine, blocks[0], 3, 0) is False  # stored already
    assert lookup(engine, "chat", "aa").present == 2
    assert read(engine, "aa") == Cold(key_of("aa"), 0)
    check_invariants(engine)
    grant = promote(engine, "aa")  # the later block alone may be hot
    assert grant is not None
    assert engine.handle(CommitPromote(grant.grant_id), 0)[0] == [0]
    check_invariants(engine)
    engine.handle(Delete(SPACE, DIGEST, (key_of("a"),), (slot("a"),)), 1)
    assert restore_one(engine, blocks[0], 5, 1) is False  # deleted later
    check_invariants(engine)


def test_index_limit_also_bounds_cold_blocks() -> None:
    """Goal: a cold tier larger than the index takes no more memory; the coldest are dropped."""
    engine = engine_of(2, index_bytes_max=4 * (index_bytes(1) + COPY_INDEX_BYTES))
    dropped = []
    for number in range(12):
        word = chr(0x100 + number)
        key = key_of(word)
        effects = _put_effects(engine, word)
        dropped += [one.handle for one in effects if isinstance(one, DropCold)]
        group = lookup(engine, "chat", word).blocks[0].group
        assert engine.handle(SetCold(SPACE, [NewCopy(key, group, number + 1)]), 0)[0] == [True]
        check_invariants(engine)
    assert engine.status().blocks == 4
    assert dropped == list(range(1, 9))
    other = engine_of(2)
    put(other, "chat", "q")
    snapshot = other.snapshots(SPACE, [key_of("q")], 0)[0]
    assert isinstance(snapshot, Snapshot)
    full = engine_of(2, index_bytes_max=index_bytes(1))
    put(full, "chat", "p")
    assert not restore_one(full, snapshot.block, 99, 0)


def _put_effects(engine: Engine, word: str) -> list[Effect]:
    """Store a block; return the effects."""
    event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, [item(word)])
    batch, effects = engine.handle(event, 0)
    return [*effects, *engine.handle(CommitWriteBatch(batch.grant_id, [0]), 0)[1]]


def test_copy_of_a_block_that_expires_outside_an_event_is_deleted() -> None:
    engine = engine_of(policy=Policy(2, ttl_ms=100))
    put(engine, "chat", "a")
    engine.handle(
        SetCold(SPACE, [NewCopy(key_of("a"), lookup(engine, "chat", "a").blocks[0].group, 7)]), 0
    )
    assert engine.snapshots(SPACE, [key_of("a")], 100)[0] is Miss.EXPIRED
    assert engine.handle(Tick(), 100)[1] == (DropCold(7),)


def test_a_pin_is_saved_only_once_its_block_and_its_ancestors_have_cold_copies() -> None:
    engine = engine_of()
    put(engine, "chat", "a")
    put(engine, "chat", "ab")
    engine.handle(Pin(SPACE, DIGEST, (key_of("a"), key_of("ab")), pinned=True), 0)
    marks = engine.handle(ListPins(SPACE, (slot("a"),), 0), 0)[0].marks

    def saved() -> list[int]:
        return engine.handle(FindSavedPins(SPACE, marks), 0)[0]

    assert saved() == []
    demote(engine, bytes_max=1)
    assert saved() == [0]
    demote(engine, first=2)
    assert saved() == [0, 1]
    engine.handle(Pin(SPACE, DIGEST, (key_of("ab"),), pinned=False), 0)
    assert saved() == [0]
