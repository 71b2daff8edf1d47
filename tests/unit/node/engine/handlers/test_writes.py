"""Edge cases of storing and dropping that the model test reaches too rarely."""

from __future__ import annotations

from kvorum.core.errors import FingerprintError, NamespaceNotFoundError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, NamespaceId, Outcome, WriteItem, WriteReply
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginWriteBatch,
    Corrupt,
    EndRead,
    Snapshot,
    Tick,
)
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, record
from tests.unit.node.engine.steps import WriteGrant, define, lookup, put, write_answers

SPACE = NamespaceId("t", "chat")


def engine_of(parts: int = 1) -> Engine:
    engine = Engine(EngineSettings(capacity_bytes=16 * PAGE))
    engine.handle(ApplyNamespace(record("chat", parts)), 0)
    return engine


def begin(engine: Engine, *items: WriteItem, parts: int = 1) -> list[WriteGrant]:
    digest = fingerprint(parts).digest()
    event = BeginWriteBatch(SPACE, digest, "w", Condition.IF_ABSENT, items)
    grants = []
    for answer in write_answers(event, engine.handle(event, 0)[0]):
        assert isinstance(answer, WriteGrant)
        grants.append(answer)
    return grants


def commit(engine: Engine, grant: WriteGrant) -> Outcome:
    (answer,), _ = engine.handle(grant.commit(), 0)
    assert isinstance(answer, WriteReply)
    return answer.outcome


def test_store_with_unknown_namespace_or_wrong_fingerprint_is_refused_per_item() -> None:
    engine = engine_of()
    items = (item("a"), item("b"))
    for ns_id, digest, error in (
        (NamespaceId("t", "other"), fingerprint().digest(), NamespaceNotFoundError),
        (SPACE, fingerprint(model="n").digest(), FingerprintError),
    ):
        event = BeginWriteBatch(ns_id, digest, "w", Condition.IF_ABSENT, items)
        (_, answers), effects = engine.handle(event, 0)
        assert [type(answer) for answer in answers] == [error, error]
        assert effects == ()


def test_a_part_that_arrives_twice_at_once_is_kept_once() -> None:
    """A client that lost its connection sends a part again while the first is still open."""
    engine = engine_of(2)
    first, again = begin(engine, item("a", 0, 2), item("a", 0, 2), parts=2)
    assert engine.status().staged_bytes == 2 * PAGE
    assert commit(engine, first) is Outcome.STAGED
    assert commit(engine, again) is Outcome.STAGED
    assert engine.status().staged_bytes == PAGE
    (last,) = begin(engine, item("a", 1, 2), parts=2)
    assert commit(engine, last) is Outcome.STORED
    check_invariants(engine)


def test_a_block_is_linked_only_to_the_block_right_before_it() -> None:
    """Goal: a wrong index creates an orphan, not a loop or a false prefix."""
    engine = engine_of()
    wrong = item("aa")._replace(key=key_of("x"), index=2)  # claims to be two after "a"
    (grant,) = begin(engine, wrong)
    commit(engine, grant)
    put(engine, "chat", "a")
    put(engine, "chat", "aa")
    blocks = blocks_of(engine, SPACE)
    assert blocks[key_of("x")].parent_row is None
    assert blocks[key_of("aa")].parent_row == blocks[key_of("a")]
    assert lookup(engine, "chat", "aa").present == 2


def test_corrupt_block_of_a_deleted_namespace_is_not_dropped_twice() -> None:
    engine = engine_of()
    put(engine, "chat", "a")
    snapshot = engine.snapshots(SPACE, [key_of("a")], 0)[0]
    assert isinstance(snapshot, Snapshot)
    engine.handle(ApplyNamespace(record("chat", revision=2, deleted=True)), 0)
    engine.handle(Corrupt(snapshot.grant_id), 0)
    engine.handle(EndRead(snapshot.grant_id), 0)
    engine.handle(Tick(), 0)
    status = engine.status()
    assert (status.used_bytes, status.counters["unnamed_blocks"]) == (0, 1)
    check_invariants(engine)


def test_engine_lists_live_and_deleted_namespace_records() -> None:
    engine = engine_of()
    define(engine, "other")
    gone = record("other", revision=2, deleted=True)
    engine.handle(ApplyNamespace(gone), 0)
    assert set(engine.namespaces()) == {record("chat"), gone}
    assert engine.namespace(NamespaceId("t", "other")) == gone
    assert engine.namespace(NamespaceId("t", "none")) is None
