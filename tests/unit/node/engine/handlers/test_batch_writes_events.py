"""Batches: one event and one grant for many parts, each of which ends separately."""

from __future__ import annotations

import struct

import pytest

from kvorum.core.errors import InternalError, KvorumError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    Miss,
    NamespaceId,
    Outcome,
    WriteItem,
    WriteReply,
)
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    CorruptPart,
    EndRead,
    PartSpan,
    ReadBatch,
    WriteBatch,
    WriteSpan,
)
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of
from tests.unit.node.engine.steps import define, lookup, put

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()


def engine_of(pages: int = 16) -> Engine:
    engine = Engine(EngineSettings(capacity_bytes=pages * PAGE))
    define(engine, "chat")
    return engine


def write(engine: Engine, *items: WriteItem) -> WriteBatch:
    event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items)
    return engine.handle(event, 0)[0]


def read(engine: Engine, *words: str) -> ReadBatch:
    items = [(key_of(word), 0, 0) for word in words]
    return engine.handle(BeginReadBatch(SPACE, DIGEST, items), 0)[0]


def outcomes(replies: list[WriteReply | KvorumError]) -> list[Outcome | type[KvorumError]]:
    return [one.outcome if isinstance(one, WriteReply) else type(one) for one in replies]


def test_a_batch_is_written_read_and_ended_under_one_grant_each() -> None:
    engine = engine_of()
    batch = write(
        engine, item("a", frame_crc32c=(7,)), item("aa", frame_sizes=(5, 6), frame_crc32c=(8, 9))
    )
    assert [type(one) for one in batch.answers] == [WriteSpan, WriteSpan]
    replies, effects = engine.handle(CommitWriteBatch(batch.grant_id, [0, 1]), 0)
    assert outcomes(replies) == [Outcome.STORED, Outcome.STORED]
    assert len(effects) == 2
    got = read(engine, "a", "b", "aa")
    first, miss, second = got.answers
    assert miss is Miss.NEVER_STORED
    assert isinstance(first, PartSpan)
    assert isinstance(second, PartSpan)
    assert (first.size, first.frame_crc32c) == (PAGE, struct.pack("<I", 7))
    assert (second.size, second.frame_sizes) == (11, (5, 6))
    assert second.frame_crc32c == struct.pack("<2I", 8, 9)
    assert lookup(engine, "chat", "aa").present == 2
    engine.handle(EndRead(got.grant_id), 0)
    assert engine.status().counters["read_hits"] == 2
    with pytest.raises(InternalError):
        engine.handle(EndRead(got.grant_id), 0)
    check_invariants(engine)


def test_batch_without_grantable_items_gets_replies_and_no_grant() -> None:
    engine = engine_of()
    put(engine, "chat", "a")
    batch = write(engine, item("a"), item("b", part=3))
    assert batch.grant_id == 0
    already, error = batch.answers
    assert isinstance(already, WriteReply)
    assert already.outcome is Outcome.ALREADY_STORED
    assert isinstance(error, KvorumError)
    assert read(engine, "x") == ReadBatch(0, [Miss.NEVER_STORED])


def test_batch_items_are_committed_and_aborted_individually() -> None:
    engine = engine_of()
    batch = write(engine, item("a"), item("b"), item("c"), item("d"))
    replies, _ = engine.handle(CommitWriteBatch(batch.grant_id, (2, 9)), 0)
    assert outcomes(replies) == [Outcome.STORED, InternalError]
    engine.handle(AbortWriteBatch(batch.grant_id, (0,), is_corrupt=True), 0)
    assert engine.status().counters["corrupt_writes"] == 1
    with pytest.raises(InternalError):
        engine.handle(AbortWriteBatch(batch.grant_id, (0,)), 0)
    engine.handle(AbortWriteBatch(batch.grant_id), 0)
    engine.handle(AbortWriteBatch(batch.grant_id), 0)  # no items are left
    with pytest.raises(InternalError):
        engine.handle(CommitWriteBatch(batch.grant_id, (1,)), 0)
    status = engine.status()
    assert (status.blocks, status.staged_bytes, status.open_writes) == (1, 0, 0)
    assert status.used_bytes == PAGE


def test_corrupt_part_drops_its_block_unless_it_was_replaced() -> None:
    engine = engine_of()
    put(engine, "chat", "a")
    (span,) = read(engine, "a").answers
    assert isinstance(span, PartSpan)
    key = key_of("a")
    for wrong in (
        CorruptPart(SPACE, key, 0, span.group + 1, span.offset),
        CorruptPart(SPACE, key, 0, span.group, span.offset + PAGE),
        CorruptPart(SPACE, key, 1, span.group, span.offset),
        CorruptPart(SPACE, key_of("b"), 0, span.group, span.offset),
        CorruptPart(NamespaceId("t", "none"), key, 0, span.group, span.offset),
    ):
        assert engine.handle(wrong, 0)[0] is False
    assert engine.handle(CorruptPart(SPACE, key, 0, span.group, span.offset), 0)[0] is True
    assert engine.status().counters["corrupt_blocks"] == 1
    assert read(engine, "a").answers == [Miss.CHECKSUM]


def test_packed_checksums_and_codecs_round_trip() -> None:
    engine = engine_of()
    packed = struct.pack("<I", 7)
    batch = write(engine, item("a")._replace(frame_crc32c=packed, codec=1))
    engine.handle(CommitWriteBatch(batch.grant_id, (0,)), 0)
    (span,) = read(engine, "a").answers
    assert isinstance(span, PartSpan)
    assert (span.frame_crc32c, span.codec) == (packed, 1)
    again = write(engine, item("a", frame_crc32c=(7,)))
    assert isinstance(again.answers[0], WriteReply)
