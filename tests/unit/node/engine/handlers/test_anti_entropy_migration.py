"""Slot migration in the engine: blocks are dropped without a trace, and tombstones are copied."""

from __future__ import annotations

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Miss, NamespaceId, Replicate
from kvorum.node.engine.events.blocks import ApplyTombstone, Delete, Stat
from kvorum.node.engine.events.cluster import (
    DropBlocks,
    DropSlots,
    FindMissing,
    ListOccupiedSlots,
    ListTombstones,
)
from kvorum.node.engine.handlers import anti_entropy
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, words
from tests.unit.node.engine.steps import define, lookup, put

CHAT = NamespaceId("t", "chat")


def engine(*prompts: str) -> Engine:
    made = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(made, "chat")
    for prompt in prompts:
        for word in words(prompt):
            put(made, "chat", word)
    return made


def slot_of(word: str) -> int:
    return item(word).slot


def misses(one: Engine, *names: str) -> list[Miss | None]:
    keys = tuple(map(key_of, names))
    return [info.miss for info in one.handle(Stat(CHAT, fingerprint().digest(), keys), 0)[0]]


def test_drop_slots_removes_blocks_without_effects_or_miss_history() -> None:
    one = engine("abc", "xy")
    slots = (slot_of("abc"),)
    every = tuple(range(limits.SLOTS))
    assert one.handle(ListOccupiedSlots(every), 1)[0] == tuple(
        sorted({slot_of("abc"), slot_of("xy")})
    )
    count, effects = one.handle(DropSlots(slots), 1)
    assert (count, effects) == (3, ())
    assert misses(one, "a", "abc", "xy") == [Miss.NEVER_STORED, Miss.NEVER_STORED, None]
    assert one.handle(DropSlots(slots), 2)[0] == 0
    assert one.handle(ListOccupiedSlots(slots), 2)[0] == ()
    assert one.status().counters["departed_blocks"] == 3
    check_invariants(one)


def test_drop_slots_removes_a_bounded_number_of_blocks_per_event(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(anti_entropy, "DROPPED_MAX", 2)
    one = engine("a", "b", "c", "d", "e")
    slots = tuple(range(limits.SLOTS))
    assert [one.handle(DropSlots(slots), 1)[0] for _ in range(4)] == [2, 2, 1, 0]
    check_invariants(one)


def test_drop_blocks_keeps_leased_blocks_until_the_lease_ends() -> None:
    """Goal: readers of a slot that cools keep what their lookup leased."""
    one = engine()
    copies = list[Replicate]()
    for word in ("a", "ab", "x"):
        copies += stored(one, word)
    lookup(one, "chat", "ab", now_ms=1, lease_ms=1_000)
    assert one.handle(DropBlocks(CHAT, tuple(copies)), 1_000)[0] == 1
    assert misses(one, "a", "ab", "x") == [None, None, Miss.NEVER_STORED]
    assert one.handle(DropBlocks(CHAT, tuple(copies)), 1_001)[0] == 2
    check_invariants(one)


def stored(one: Engine, word: str) -> tuple[Replicate, ...]:
    """Store a block; return its `Replicate` effect."""
    event = FindMissing(CHAT, (slot_of(word),), bytes(8 * 36), aged=True)
    put(one, "chat", word)
    return tuple(block for block in one.handle(event, 0)[0] or () if block.key == key_of(word))


def test_tombstones_of_a_slot_can_be_listed_and_applied_on_another_node() -> None:
    one, other = engine("ab", "x"), engine()
    event = Delete(CHAT, fingerprint().digest(), (key_of("a"),), (slot_of("a"),))
    one.handle(event, 5)
    (found,) = one.handle(ListTombstones((slot_of("a"),)), 6)[0][:1]
    assert (found.namespace, found.slot) == (CHAT, slot_of("a"))
    assert one.handle(ListTombstones((slot_of("x"),)), 6)[0] == ()
    other.handle(ApplyTombstone(found.namespace, found.keys, found.slot, found.clock), 7)
    (again,) = other.handle(ListTombstones((slot_of("a"),)), 8)[0]
    assert again == found


def test_drop_slots_refuses_an_invalid_slot() -> None:
    with pytest.raises(InvalidArgumentError):
        engine().handle(DropSlots((limits.SLOTS,)), 1)
