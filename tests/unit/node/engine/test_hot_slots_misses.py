"""Demand: which misses make a node ask for a block that it need not hold."""

from __future__ import annotations

import pytest

from kvorum.node.engine import Engine, EngineSettings, hot_slots
from kvorum.node.engine.events import Effect, Lookup, NamespaceId, Policy, Refetch, SetHotSlots
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, slot, words
from tests.unit.node.engine.steps import define, put

CHAT = NamespaceId("t", "chat")


def engine(policy: Policy | None = None) -> Engine:
    """Return an engine for which the slot of the prompt "a" is hot."""
    made = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(made, "chat", policy)
    made.handle(SetHotSlots((slot("a"),)), 0)
    return made


def asked(one: Engine, prompt: str, *, owned: bool = True) -> list[str]:
    """Look a prompt up; return the blocks that are asked for."""
    names = {key_of(word): word for word in words(prompt)}
    event = Lookup(CHAT, fingerprint().digest(), tuple(names), (owned,) * len(names), 0)
    _, effects = one.handle(event, 1)
    return [_extra(effect, names) for effect in effects]


def _extra(effect: Effect, names: dict[bytes, str]) -> str:
    assert isinstance(effect, Refetch)
    assert effect.is_extra
    assert effect.slot == slot(names[effect.key])
    return names[effect.key]


def test_a_block_is_asked_for_when_it_is_missed_again() -> None:
    one = engine()
    assert asked(one, "abc") == []
    assert asked(one, "abx") == ["a", "ab"]
    assert asked(one, "abc") == ["abc"]  # the others count anew, as they may have gone again


def test_what_is_here_is_not_asked_for() -> None:
    one = engine()
    put(one, "chat", "a")
    assert [asked(one, "ab") for _ in range(2)] == [[], ["ab"]]


def test_segments_whose_slot_is_not_hot_or_another_shards_are_none_of_its_business() -> None:
    one = engine()
    assert [asked(one, "abcde") for _ in range(2)] == [[], ["a", "ab", "abc", "abcd"]]
    one = engine()
    assert [asked(one, "abcde", owned=False) for _ in range(2)] == [[], []]


def test_once_nothing_is_hot_nothing_is_asked_for_or_remembered() -> None:
    one = engine()
    asked(one, "a")
    one.handle(SetHotSlots(()), 1)
    assert asked(one, "a") == []
    one.handle(SetHotSlots((slot("a"),)), 1)
    assert asked(one, "a") == []


def test_the_only_copy_stays_with_its_writer_where_the_namespace_wants_that() -> None:
    one = engine(Policy(1, at_writer=True))
    assert [asked(one, "a") for _ in range(3)] == [[], [], []]


def test_only_so_many_misses_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hot_slots, "MISSED_MAX", 2)
    one = engine()
    assert asked(one, "abc") == []
    assert asked(one, "a") == []
    assert asked(one, "abc") == ["a", "abc"]
