"""On-demand replication: which misses make a node refetch a block of a hot slot."""

from __future__ import annotations

import pytest

from kvorum.node.engine import hot_slots
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Effect, NamespaceId, Policy, Refetch
from kvorum.node.engine.events.blocks import Lookup
from kvorum.node.engine.events.cluster import SetHotSlots
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, slot, words
from tests.unit.node.engine.steps import define, put

CHAT = NamespaceId("t", "chat")


def engine(policy: Policy | None = None) -> Engine:
    """Return an engine for which the slot of the prompt "a" is hot."""
    made = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(made, "chat", policy)
    made.handle(SetHotSlots((slot("a"),)), 0)
    return made


def refetched(one: Engine, prompt: str, *, owned: bool = True) -> list[str]:
    """Look a prompt up; return the blocks that are refetched."""
    names = {key_of(word): word for word in words(prompt)}
    event = Lookup(CHAT, fingerprint().digest(), tuple(names), (owned,) * len(names), 0)
    _, effects = one.handle(event, 1)
    return [_extra(effect, names) for effect in effects]


def _extra(effect: Effect, names: dict[bytes, str]) -> str:
    assert isinstance(effect, Refetch)
    assert effect.is_extra
    assert effect.slot == slot(names[effect.key])
    return names[effect.key]


def test_block_is_refetched_on_its_second_miss() -> None:
    one = engine()
    assert refetched(one, "abc") == []
    assert refetched(one, "abx") == ["a", "ab"]
    assert refetched(one, "abc") == ["abc"]  # the others' miss counts have restarted


def test_present_block_is_not_refetched() -> None:
    one = engine()
    put(one, "chat", "a")
    assert [refetched(one, "ab") for _ in range(2)] == [[], ["ab"]]


def test_blocks_of_slots_that_are_not_hot_or_not_owned_are_not_refetched() -> None:
    one = engine()
    assert [refetched(one, "abcde") for _ in range(2)] == [[], ["a", "ab", "abc", "abcd"]]
    one = engine()
    assert [refetched(one, "abcde", owned=False) for _ in range(2)] == [[], []]


def test_clearing_hot_slots_stops_refetches_and_forgets_misses() -> None:
    one = engine()
    refetched(one, "a")
    one.handle(SetHotSlots(()), 1)
    assert refetched(one, "a") == []
    one.handle(SetHotSlots((slot("a"),)), 1)
    assert refetched(one, "a") == []


def test_at_writer_namespace_is_not_replicated_on_demand() -> None:
    one = engine(Policy(1, at_writer=True))
    assert [refetched(one, "a") for _ in range(3)] == [[], [], []]


def test_remembered_misses_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hot_slots, "MISSED_MAX", 2)
    one = engine()
    assert refetched(one, "abc") == []
    assert refetched(one, "a") == []
    assert refetched(one, "abc") == ["a", "abc"]
