"""Recoding a block in the arena preserves its identity, and no reader sees the result."""

from __future__ import annotations

from contextlib import suppress

import pytest

from kvorum.core.errors import ArenaFullError, InternalError, OverloadedError, QuotaError
from kvorum.node.engine.engine import RECODED_SOURCE, Engine
from kvorum.node.engine.events.base import Condition, Miss, NamespaceId, ReadAhead
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReadBatch,
    Delete,
    DescribeReplicas,
    EndRead,
    LocateParts,
    Lookup,
    Pin,
    Stat,
    Tick,
    Touch,
)
from kvorum.node.engine.events.tiers import (
    AbortRecode,
    BeginDemote,
    BeginPromote,
    BeginRecode,
    Cold,
    CommitPromote,
    CommitRecode,
    NewCopy,
    Purpose,
    Recodable,
    RecodedPart,
    SetCold,
    StageRecode,
)
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.tiers import recode_order
from kvorum.node.engine.tiers.write_order import RECODE_WAIT_MS
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, record, slot
from tests.unit.node.engine.steps import define, lookup, put
from tests.unit.node.engine.workload import Workload

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()
ENCODED = [RecodedPart((PAGE, PAGE), b"\5\0\0\0\6\0\0\0")]
EVERYTHING = BeginRecode([SPACE], 1 << 30, 100)


def engine_of(pages: int = 16, **settings: int) -> Engine:
    engine = Engine(EngineSettings(capacity_bytes=pages * PAGE, eviction="prefix-lru", **settings))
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


def promote(engine, word, purpose=Purpose.READ, *, is_ahead=False):
    grant, _ = engine.handle(BeginPromote(SPACE, [key_of(word)], purpose, is_ahead), 0)
    check_invariants(engine)
    assert engine.handle(CommitPromote(grant.grant_id), 0)[0]
    check_invariants(engine)
    return grant


def read(engine, word):
    batch, _ = engine.handle(BeginReadBatch(SPACE, DIGEST, [(key_of(word), 0, 0)]), 0)
    if batch.grant_id:
        engine.handle(EndRead(batch.grant_id), 0)
    return batch.answers[0]


def test_recoded_block_is_smaller_and_keeps_all_its_metadata():
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    describe = DescribeReplicas([(SPACE, key_of("a"))])
    before = lookup(engine, "chat", "a").blocks, digest_of(engine, "a"), engine.handle(describe, 0)
    recode(engine)
    assert engine.status().used_bytes == engine.saved_bytes == 2 * PAGE
    after = lookup(engine, "chat", "a").blocks, digest_of(engine, "a"), engine.handle(describe, 0)
    assert after == before
    assert begin(engine) == ()  # not recoded twice


@pytest.mark.parametrize("blocks", [1, 12])
def test_no_reader_gets_the_offset_of_a_recoded_block(blocks):
    engine = engine_of(pages=64)
    words = [chr(ord("a") + at) for at in range(blocks)]
    for word in words:
        put(engine, "chat", word, pages=4)
    recode(engine)
    keys = tuple(map(key_of, words))
    batch, _ = engine.handle(BeginReadBatch(SPACE, DIGEST, [(key, 0, 0) for key in keys]), 0)
    assert batch.answers == [Cold(key, 0) for key in keys]
    assert engine.read(SPACE, DIGEST, (keys[0], 0, 0), 0) is None
    assert engine.find(SPACE, DIGEST, keys[0], 0, 0) is None
    assert engine.snapshots(SPACE, [keys[0]], 0)[0] is Miss.OFFLOADED
    found, effects = engine.handle(
        Lookup(SPACE, DIGEST, keys, (True,) * blocks, 50, locate=True), 0
    )
    assert (found.present, found.spans, effects) == (blocks, (), (ReadAhead(SPACE, keys),))
    assert not engine.handle(LocateParts(SPACE, keys, 50), 0)[0].sizes.any()


def test_promotion_decodes_into_free_memory():
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    raw = read(engine, "a")
    recode(engine)
    grant = promote(engine, "a")
    assert [source.size for source in grant.blocks[0].sources] == [2 * PAGE]
    assert read(engine, "a") == raw._replace(offset=grant.blocks[0].extents[0].offset)
    assert (engine.status().used_bytes, engine.saved_bytes) == (4 * PAGE, 0)


def full_engine():
    """Return an engine with 7 recoded blocks in an arena for 4 raw ones."""
    engine = engine_of(pages=17, read_buffer_bytes=4 * PAGE)
    for word in "abcdef":
        put(engine, "chat", word, pages=4)
        recode(engine)
    put(engine, "chat", "g", pages=2)
    assert engine.status().blocks == 7
    return engine


def test_reads_of_a_full_arena_without_a_disk_evict_nothing():
    engine = full_engine()
    with pytest.raises(OverloadedError):
        promote(engine, "a", Purpose.LOOKUP, is_ahead=True)
    for word in "abcdef":
        promote(engine, word)
        assert read(engine, word).offset >= 17 * PAGE
    assert engine.status().blocks == 7


def test_buffer_of_an_overwritten_block_is_not_read_again():
    engine = full_engine()
    promote(engine, "a")
    assert read(engine, "a").offset >= 17 * PAGE
    put(engine, "chat", "a", pages=4, content=9, condition=Condition.OVERWRITE)
    recode(engine)
    assert read(engine, "a") == Cold(key_of("a"), 0)


def test_block_overwritten_during_its_decoding_keeps_the_new_payload():
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    recode(engine)
    grant, _ = engine.handle(BeginPromote(SPACE, [key_of("a")], Purpose.READ), 0)
    put(engine, "chat", "a", pages=3, content=9, condition=Condition.OVERWRITE)
    assert not engine.handle(CommitPromote(grant.grant_id), 0)[0]
    check_invariants(engine)
    assert read(engine, "a").size == engine.status().used_bytes == 3 * PAGE


def test_compressed_copy_counts_with_its_size_on_disk():
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    recode(engine)
    batch, _ = engine.handle(BeginDemote(1 << 30), 0)
    [one] = batch.blocks
    assert one.is_recoded
    copy = NewCopy(one.block.key, one.block.group, 7, 2 * PAGE)
    assert engine.handle(SetCold(SPACE, [copy]), 0)[0] == [True]
    engine.handle(EndRead(batch.grant_id), 0)
    for word in "bcde":  # they take the memory
        put(engine, "chat", word, pages=4)
    check_invariants(engine)
    assert (engine.status().cold_blocks, engine.saved_disk_bytes) == (1, 2 * PAGE)
    assert engine.status().namespaces[0].disk_bytes == 3 * PAGE  # with its header
    assert promote(engine, "a").blocks[0].sources == ()
    assert read(engine, "a").size == 4 * PAGE


def test_demotion_waits_for_the_recode_but_not_forever():
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    put(engine, "chat", "aa", pages=1)
    demote = BeginDemote(1 << 30, recoding=[SPACE])
    assert not engine.handle(demote, RECODE_WAIT_MS - 1)[0].blocks
    assert len(engine.handle(demote, RECODE_WAIT_MS)[0].blocks) == 2


class RecodingWorkload(Workload):
    """Also keeps recodes and decodes open across the other events."""

    def __init__(self, seed):
        super().__init__(seed, pages=16, read_buffer_bytes=4 * PAGE)
        self.open = []

    def step(self):
        super().step()
        self.random.choice([self.begin_recode, self.begin_decode, self.end, self.end])()

    def begin_recode(self):
        for one in self.apply(BeginRecode([SPACE], 1 << 30, 3, idle_ms=1, new_ms=0)):
            parts = [RecodedPart((extent.size // 2,), bytes(4)) for extent in one.extents]
            self.apply(StageRecode(one.id, parts, 1))
            self.open.append(CommitRecode(one.id))

    def begin_decode(self):
        keys = list(blocks_of(self.engine, SPACE))
        pairs = zip(keys, self.engine.sources(SPACE, keys), strict=True)
        keys = [key for key, source in pairs if source == RECODED_SOURCE]
        run = self.random.sample(keys, min(len(keys), self.random.randint(1, 4)))
        purpose = self.random.choice(list(Purpose))
        with suppress(ArenaFullError, OverloadedError, QuotaError):
            batch = self.apply(BeginPromote(SPACE, run, purpose))
            corrupt = [at for at in range(len(batch.blocks)) if self.random.random() < 0.2]
            if batch.grant_id:
                self.open.append(CommitPromote(batch.grant_id, corrupt, corrupt))

    def end(self):
        while self.open and self.random.random() < 0.8:
            self.apply(self.open.pop(0))


@pytest.mark.parametrize("seed", range(8))
def test_recodes_among_all_other_events_keep_the_invariants_and_leak_nothing(seed, monkeypatch):
    monkeypatch.setattr(recode_order, "PART_BYTES_MIN", 0)
    workload = RecodingWorkload(seed)
    for _ in range(120):
        workload.step()
        check_invariants(workload.engine)
    assert workload.engine.status().counters["recoded_blocks"]
    workload.apply(ApplyNamespace(record("chat", revision=2, deleted=True)))
    for event in [Tick(), *workload.open, *map(EndRead, workload.reads)]:
        workload.apply(event)
    status = workload.engine.status()
    assert (status.used_bytes, status.index_bytes, workload.engine.saved_bytes) == (0, 0, 0)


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
@pytest.mark.parametrize("how", ["delete", "overwrite", "lease"])
def test_block_changed_during_recoding_is_not_replaced(when: str, how: str) -> None:
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    [one] = begin(engine)
    if when == "after":
        assert stage(engine, one)
    if how == "delete":
        engine.handle(Delete(SPACE, DIGEST, (key_of("a"),), (slot("a"),)), 0)
    elif how == "overwrite":
        put(engine, "chat", "a", pages=3, content=8, condition=Condition.OVERWRITE)
    else:
        engine.handle(Touch(SPACE, DIGEST, (key_of("a"),), 50), 0)
    if when == "after":
        assert not commit(engine, one)
    else:
        assert not stage(engine, one)
        engine.handle(AbortRecode(one.id), 0)
    check_invariants(engine)
    assert engine.status().open_writes == engine.status().staged_bytes == 0
    used = {"delete": 0, "overwrite": 3 * PAGE, "lease": 4 * PAGE}
    assert engine.status().used_bytes == used[how]


def test_pinned_block_is_not_recoded():
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    assert engine.handle(Pin(SPACE, DIGEST, (key_of("a"),), pinned=True), 0)[0] == (None,)
    put(engine, "chat", "b", pages=4)
    new_blocks = begin(engine, BeginRecode([SPACE], 1 << 30, 100, idle_ms=1, new_ms=0))
    assert [one.key for one in new_blocks] == [key_of("b")]


def test_futile_recode_is_not_retried() -> None:
    engine = engine_of()
    put(engine, "chat", "a", pages=4)
    [one] = begin(engine)
    engine.handle(AbortRecode(one.id, is_futile=True), 0)
    assert begin(engine) == ()
    with pytest.raises(InternalError):
        engine.handle(AbortRecode(one.id), 0)


def test_recode_batch_is_bounded_and_limited_to_the_given_namespaces() -> None:
    engine = engine_of(pages=32)
    define(engine, "other")
    for word in "abcd":
        put(engine, "chat", word, pages=4)
    put(engine, "other", "a", pages=4)
    assert begin(engine, BeginRecode([NamespaceId("t", "nobody")], 1 << 30, 9)) == ()
    held = begin(engine, BeginRecode([SPACE], 9 * PAGE, 9))
    assert [one.key for one in held] == [key_of("a"), key_of("b")]
    assert len(begin(engine, BeginRecode([SPACE], 1 << 30, 1))) == 1
    assert begin(engine, BeginRecode([SPACE], 1, 9))[0].key == key_of("d")  # one at least
