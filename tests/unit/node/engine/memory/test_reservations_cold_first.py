"""Blocks with a cold copy are evicted first; a promoted block is an ordinary candidate again."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Miss, NamespaceId
from kvorum.node.engine.events.blocks import BeginReadBatch, EndRead, PartSpan
from kvorum.node.engine.events.tiers import (
    BeginDemote,
    BeginPromote,
    Cold,
    CommitPromote,
    NewCopy,
    SetCold,
)
from kvorum.node.engine.memory.reservations import copied_first
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of
from tests.unit.node.engine.steps import define, lookup, put

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()


class XFirstPolicy:
    """A policy that evicts the block `x` first, and the others in row order."""

    def __init__(self) -> None:
        self._names: dict[int, int] = {}
        self._candidates: dict[int, None] = {}

    def __len__(self) -> int:
        return len(self._candidates)

    def __contains__(self, row: int) -> bool:
        return row in self._candidates

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002
        return True

    def store(
        self,
        now_ms: int,  # noqa: ARG002
        ns_id: int,  # noqa: ARG002
        parent_row: int,  # noqa: ARG002
        rows: Sequence[int],
        keys: Sequence[int],
    ) -> None:
        self._names.update(zip(rows, keys, strict=True))

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        """Learn nothing."""

    def insert(self, row: int, depth: int) -> None:  # noqa: ARG002  # order of arrival alone
        self._candidates[row] = None

    def remove(self, row: int) -> None:
        del self._candidates[row]

    def drop(self, row: int) -> None:
        del self._names[row]

    def victims(self, now_ms: int, ns_id: int | None = None) -> Iterator[int]:  # noqa: ARG002
        worst = int.from_bytes(key_of("x")[:8], "little")
        while self._candidates:
            yield min(self._candidates, key=lambda row: (self._names[row] != worst, row))


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> Engine:
    monkeypatch.setattr("kvorum.node.engine.state.POLICIES", {"prefix-lru": XFirstPolicy})
    engine = Engine(EngineSettings(capacity_bytes=4 * PAGE, eviction="prefix-lru",
                                   staged_bytes_max=4 * PAGE))  # fmt: skip
    define(engine, "chat")
    return engine


def copy(engine: Engine, word: str, handle: int) -> None:
    group = lookup(engine, "chat", word).blocks[0].group
    assert engine.handle(SetCold(SPACE, [NewCopy(key_of(word), group, handle)]), 0)[0] == [True]


def promote(engine: Engine, word: str) -> None:
    grant, _ = engine.handle(BeginPromote(SPACE, [key_of(word)]), 0)
    assert grant is not None
    assert engine.handle(CommitPromote(grant.grant_id), 0)[0]
    check_invariants(engine)


def read(engine: Engine, word: str) -> int | Cold | Miss:
    """Begin to read a block; return the grant, or else the miss or `Cold`."""
    batch, _ = engine.handle(BeginReadBatch(SPACE, DIGEST, [(key_of(word), 0, 0)]), 0)
    [answer] = batch.answers
    return batch.grant_id if isinstance(answer, PartSpan) else answer


def is_cold(engine: Engine, word: str) -> bool:
    return blocks_of(engine, SPACE)[key_of(word)].cold


def full(engine: Engine, cold: str) -> None:
    """Make one block cold, and fill the arena with others that each have a cold copy."""
    put(engine, "chat", cold)
    copy(engine, cold, 1)
    for handle, word in enumerate("abcd", 2):
        put(engine, "chat", word)
        copy(engine, word, handle)
    if not is_cold(engine, cold):
        put(engine, "chat", "e")
    check_invariants(engine)
    assert is_cold(engine, cold)


def test_promoted_block_is_evicted_in_policy_order(engine: Engine) -> None:
    """Goal: promoting a block displaces others only by its own size, and only once.

    Method: the policy evicts the promoted block before all others.
    """
    full(engine, "x")
    promote(engine, "x")
    grant = read(engine, "x")
    assert isinstance(grant, int)
    engine.handle(EndRead(grant), 0)
    check_invariants(engine)
    assert not is_cold(engine, "x")
    put(engine, "chat", "f")
    check_invariants(engine)
    assert is_cold(engine, "x")
    assert not is_cold(engine, "d")


def test_victims_with_a_cold_copy_are_evicted_first(engine: Engine) -> None:
    """Goal: when demotion lags, no block is lost while one with a copy could be evicted."""
    for word in "abcd":
        put(engine, "chat", word)
    copy(engine, "c", 1)
    put(engine, "chat", "e")
    check_invariants(engine)
    assert is_cold(engine, "c")
    assert lookup(engine, "chat", "a").present == 1
    put(engine, "chat", "f")  # no other block has a copy, so policy order applies
    check_invariants(engine)
    assert lookup(engine, "chat", "a").present == 0
    assert len(engine.handle(BeginDemote(1 << 30), 0)[0].blocks) == 4


def test_block_evicted_meanwhile_is_not_returned_as_a_victim_again(engine: Engine) -> None:
    put(engine, "chat", "x")
    copy(engine, "x", 1)
    for word in "abcd":
        put(engine, "chat", word)
    assert is_cold(engine, "x")
    engine.catch_up()
    rows = engine._state.namespaces.get(SPACE).rows
    victims = copied_first(engine._state.retention, engine._state.rows, None)
    first = next(victims)
    others = [row for row in map(rows.__getitem__, map(key_of, "abcd")) if row != first]
    engine._state.store.evict(others[0])
    engine._state.store.evict(first)
    assert list(victims) == others[1:]
