"""A node whose clock was ahead: peers refuse its timestamps until it has corrected them."""

from __future__ import annotations

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    Effect,
    Miss,
    Outcome,
    Replicate,
    ReplicateTombstone,
)
from kvorum.node.engine.events.blocks import (
    ApplyTombstone,
    BeginReplica,
    CommitReplica,
    Delete,
    EndRead,
    ReplicaGrant,
    SetSkew,
    Snapshot,
    Tick,
)
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.handlers.test_tiers import DIGEST, SPACE
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, key_of, slot
from tests.unit.node.engine.steps import define, lookup, put

NOW_MS = 10_000_000
HOUR_MS = 3_600_000


def engine_of(ticks: int = 1_024) -> Engine:
    engine = Engine(EngineSettings(capacity_bytes=32 * PAGE, tick_items_max=ticks))
    define(engine, "chat")
    return engine


def delete(engine: Engine, word: str, now_ms: int) -> tuple[Effect, ...]:
    return engine.handle(Delete(SPACE, DIGEST, (key_of(word),), (slot(word),)), now_ms)[1]


def deliver(
    source: Engine, target: Engine, effects: tuple[Effect, ...], now_ms: int
) -> list[object]:
    """Deliver effects as replication does; return the target's reply to each."""
    answers: list[object] = []
    for effect in effects:
        if isinstance(effect, ReplicateTombstone):
            event = ApplyTombstone(SPACE, effect.keys, effect.slot, effect.clock)
            target.handle(event, now_ms)
            answers.append(None)
            continue
        assert isinstance(effect, Replicate)
        snapshot = source.snapshots(SPACE, [effect.key], now_ms)[0]
        assert isinstance(snapshot, Snapshot)
        answer: object = target.handle(BeginReplica(snapshot.block), now_ms)[0]
        if isinstance(answer, ReplicaGrant):
            answer = target.handle(CommitReplica(answer.id), now_ms)[0]
        source.handle(EndRead(snapshot.grant_id), now_ms)
        answers.append(answer)
    return answers


def test_stores_and_deletes_with_future_timestamps_replicate_after_correction() -> None:
    source, target = engine_of(ticks=2), engine_of()
    for word in ("a", "b"):
        put(source, "chat", word, now_ms=NOW_MS)
        put(target, "chat", word, now_ms=NOW_MS)
    source.handle(SetSkew(HOUR_MS, is_sure=False), NOW_MS)  # its clock is wrong
    deletes = delete(source, "a", NOW_MS)
    with pytest.raises(InvalidArgumentError, match="ahead"):
        deliver(source, target, deletes, NOW_MS)
    for word in ("c", "cc", "ccc"):
        put(source, "chat", word, now_ms=NOW_MS)
    put(source, "chat", "b", content=2, condition=Condition.OVERWRITE, now_ms=NOW_MS)

    source.handle(SetSkew(5, is_sure=True), NOW_MS + 1)  # the clock is corrected
    offered: list[Effect] = []
    for _ in range(5):
        offered += source.handle(Tick(), NOW_MS + 2)[1]
        check_invariants(source)
    assert deliver(source, target, tuple(offered), NOW_MS + 2) == [None, *[Outcome.STORED] * 4]
    assert lookup(target, "chat", "a", NOW_MS + 3).blocks[0].miss is Miss.INVALIDATED
    assert lookup(target, "chat", "ccc", NOW_MS + 3).present == 3
    views = [lookup(one, "chat", "b", NOW_MS + 3).blocks for one in (source, target)]
    assert views[0] == views[1]
    assert source.status().counters["restamped"] == 5
    assert deliver(source, target, delete(source, "b", NOW_MS + 4), NOW_MS + 4) == [None]
    assert lookup(target, "chat", "b", NOW_MS + 5).present == 0


def test_timestamps_are_not_corrected_while_the_skew_is_uncertain() -> None:
    engine = engine_of()
    put(engine, "chat", "a", now_ms=NOW_MS)
    engine.handle(SetSkew(-HOUR_MS, is_sure=False), NOW_MS)
    assert engine.handle(Tick(), NOW_MS)[1] == ()
    (effect,) = delete(engine, "a", NOW_MS)
    assert isinstance(effect, ReplicateTombstone)
    assert effect.clock > NOW_MS << 16, "a delete is later than what it deletes"


def test_timestamps_slightly_in_the_future_are_not_corrected() -> None:
    engine = engine_of()
    engine.handle(SetSkew(50_000, is_sure=False), NOW_MS)
    put(engine, "chat", "a", now_ms=NOW_MS)
    engine.handle(SetSkew(0, is_sure=True), NOW_MS)
    assert engine.handle(Tick(), NOW_MS)[1] == ()
