"""Bloom filters of present blocks: their contents, and incremental rebuilding."""

from __future__ import annotations

import pytest

from kvorum.core.errors import NamespaceNotFoundError
from kvorum.core.structures.bloom import Bloom
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import FilterView, NamespaceId
from kvorum.node.engine.events.blocks import GetFilter, Tick
from kvorum.node.engine.handlers.lookups import FILTER_IDLE_MS, REBUILD_PAUSE_MS
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.prompts import PAGE, key_of, words
from tests.unit.node.engine.steps import define, put

CHAT = NamespaceId("t", "chat")


def engine(tick_items_max: int = 1_024) -> Engine:
    settings = EngineSettings(capacity_bytes=64 * PAGE, tick_items_max=tick_items_max)
    made = Engine(settings)
    define(made, "chat")
    return made


def get_filter(one: Engine, now_ms: int, version: int = 0) -> FilterView:
    return one.handle(GetFilter(CHAT, version), now_ms)[0]


def ticks(one: Engine, start_ms: int, count: int) -> None:
    for turn in range(count):
        one.handle(Tick(), start_ms + turn)


def test_a_filter_holds_every_block_that_was_there_when_it_was_built() -> None:
    one = engine()
    for word in words("abc"):
        put(one, "chat", word)
    assert get_filter(one, 1).version == 0
    ticks(one, 2, 4)
    view = get_filter(one, 6)
    bloom = Bloom(bytearray(view.bits), view.hashes)
    assert view.version == 1
    assert all(key_of(word) in bloom for word in words("abc"))
    assert key_of("zz") not in bloom


def test_filter_bits_are_omitted_if_the_caller_has_the_current_version() -> None:
    one = engine()
    get_filter(one, 1)
    ticks(one, 2, 4)
    assert get_filter(one, 6, version=1).bits == b""
    assert get_filter(one, 6, version=7).bits


def test_filter_is_built_in_bounded_steps_and_a_rebuild_adds_new_blocks() -> None:
    one = engine(tick_items_max=64)  # the table has more rows than that
    put(one, "chat", "a")
    get_filter(one, 1)
    ticks(one, 2, 2)
    assert get_filter(one, 4).version == 0
    ticks(one, 5, 20)
    assert get_filter(one, 30).version == 1
    put(one, "chat", "b", now_ms=31)
    ticks(one, 32 + REBUILD_PAUSE_MS, 20)
    view = get_filter(one, 60 + REBUILD_PAUSE_MS)
    assert view.version == 2
    assert key_of("b") in Bloom(bytearray(view.bits), view.hashes)


def test_filter_is_not_built_without_recent_requests() -> None:
    one = engine()
    get_filter(one, 1)
    ticks(one, 2 + FILTER_IDLE_MS, 20)
    assert get_filter(one, 100 + FILTER_IDLE_MS).version == 0


def test_an_unknown_namespace_has_no_filter() -> None:
    with pytest.raises(NamespaceNotFoundError):
        Engine(EngineSettings(capacity_bytes=PAGE)).handle(GetFilter(CHAT, 0), 0)
