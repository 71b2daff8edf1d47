"""Recoding a block in the arena preserves its identity."""

from __future__ import annotations

import pytest

from kvorum.core.errors import InternalError
from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import (
    AbortRecode,
    BeginDemote,
    BeginPromote,
    BeginReadBatch,
    BeginRecode,
    CommitPromote,
    CommitRecode,
    Condition,
    Delete,
    EndRead,
    NamespaceId,
    Recodable,
    RecodedPart,
    SetCold,
    Snapshot,
    StageRecode,
    Stat,
)
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, slot
from tests.unit.node.engine.steps import define, lookup, put

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()
ENCODED = [RecodedPart((PAGE, PAGE), b"\5\0\0\0\6\0\0\0")]
EVERYTHING = BeginRecode([SPACE], 1 << 30, 100)


def engine_of(pages: int = 16) -> Engine:
    engine = Engine(EngineSettings(capacity_bytes=pages * PAGE, eviction="prefix-lru"))
    define(engine, "chat")
    return engine


def begin(engine: Engine, event: BeginRecode = EVERYTHING) -> tuple[Recodable, ...]:
    held, _ = engine.handle(event, 0)
    check_invariants(engine)
    return held


def stage(engine: Engine, one: Recodable) -> bool:
    extents, _ = engine.handle(StageRecode(one.id, ENCODED, 1), 0)
    check_invariants(engine)
    return extents is not None


def commit(engine: Engine, one: Recodable) -> bool:
    done, _ = engine.handle(CommitRecode(one.id), 0)
    check_invariants(engine)
    return done


def recode(engine: Engine) -> None:
    for one in begin(engine):
        assert stage(engine, one)
        assert commit(engine, one)


def digest_of(engine: Engine, word: str) -> int:
    [info], _ = engine.handle(Stat(SPACE, DIGEST, (key_of(word),)), 0)
    return info.digest


def test_recoded_block_is_smaller_and_keeps_its_group_and_digest() -> None:
    """Goal: fewer bytes; the group and digest, which replicas compare, are unchanged."""
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    group, digest = lookup(engine, "chat", "a").blocks[0].group, digest_of(engine, "a")
    recode(engine)
    assert engine.status().used_bytes == 2 * PAGE
    assert engine.status().counters["recoded_blocks"] == 1
    assert lookup(engine, "chat", "a").blocks[0].group == group
    assert digest_of(engine, "a") == digest
    snapshot = engine.snapshot(SPACE, key_of("a"), 0)
    assert isinstance(snapshot, Snapshot)
    assert (snapshot.block.group, snapshot.block.codecs) == (group, (1,))
    assert snapshot.extents[0].frame_sizes == (PAGE, PAGE)
    engine.handle(EndRead(snapshot.grant_id), 0)
    assert begin(engine) == ()  # not recoded twice


def test_digest_of_a_recoded_block_survives_demotion_and_promotion() -> None:
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    digest = digest_of(engine, "a")
    recode(engine)
    batch, _ = engine.handle(BeginDemote(1 << 30), 0)
    block = batch.blocks[0].block
    assert block.codecs == (1,)
    assert engine.handle(SetCold(SPACE, block.key, block.group, 7), 0)[0]
    engine.handle(EndRead(batch.grant_id), 0)
    for word in "bcde":  # they take the memory
        put(engine, "chat", word, pages=4)
    assert engine.status().cold_blocks == 1
    assert digest_of(engine, "a") == digest
    grant, _ = engine.handle(BeginPromote(SPACE, key_of("a")), 0)
    assert grant is not None
    assert engine.handle(CommitPromote(grant.id), 0)[0]
    check_invariants(engine)
    assert digest_of(engine, "a") == digest
    put(engine, "chat", "a", pages=3, content=9, condition=Condition.OVERWRITE)
    assert digest_of(engine, "a") != digest
    check_invariants(engine)


def test_block_that_is_being_read_is_not_recoded() -> None:
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    [one] = begin(engine)
    read, _ = engine.handle(BeginReadBatch(SPACE, DIGEST, [(key_of("a"), 0, 0)]), 0)
    assert not stage(engine, one)
    engine.handle(AbortRecode(one.id), 0)
    assert begin(engine) == ()  # it is read
    engine.handle(EndRead(read.grant_id), 0)
    [one] = begin(engine)
    assert stage(engine, one)
    engine.handle(BeginReadBatch(SPACE, DIGEST, [(key_of("a"), 0, 0)]), 0)
    assert not commit(engine, one)
    assert engine.status().staged_bytes == 0


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("how", ["delete", "overwrite", "copy"])
def test_block_changed_during_recoding_is_not_replaced(when: str, how: str) -> None:
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    group = lookup(engine, "chat", "a").blocks[0].group
    [one] = begin(engine)
    if when == "after":
        assert stage(engine, one)
    if how == "delete":
        engine.handle(Delete(SPACE, DIGEST, (key_of("a"),), (slot("a"),)), 0)
    elif how == "overwrite":
        put(engine, "chat", "a", pages=3, content=8, condition=Condition.OVERWRITE)
    else:
        assert engine.handle(SetCold(SPACE, key_of("a"), group, 3), 0)[0]
    if when == "after":
        assert not commit(engine, one)
    else:
        assert not stage(engine, one)
        engine.handle(AbortRecode(one.id), 0)
    check_invariants(engine)
    assert engine.status().open_writes == engine.status().staged_bytes == 0
    used = {"delete": 0, "overwrite": 3 * PAGE, "copy": 4 * PAGE}
    assert engine.status().used_bytes == used[how]


def test_futile_recode_is_not_retried() -> None:
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    [one] = begin(engine)
    engine.handle(AbortRecode(one.id, is_futile=True), 0)
    assert begin(engine) == ()
    with pytest.raises(InternalError):
        engine.handle(AbortRecode(one.id), 0)


def test_recode_batch_is_bounded_and_limited_to_the_given_namespaces() -> None:
    engine = engine_of()
    define(engine, "other")
    for word in "abcd":
        put(engine, "chat", word, pages=2)
    put(engine, "other", "a", pages=2)
    assert begin(engine, BeginRecode([NamespaceId("t", "nobody")], 1 << 30, 9)) == ()
    held = begin(engine, BeginRecode([SPACE], 5 * PAGE, 9))
    assert [one.key for one in held] == [key_of("a"), key_of("b")]
    assert len(begin(engine, BeginRecode([SPACE], 1 << 30, 1))) == 1
    assert begin(engine, BeginRecode([SPACE], 1, 9))[0].key == key_of("d")  # one at least
