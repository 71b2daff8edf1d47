"""Read counts per slot: what counts as a read, decay, and reporting of the hottest slots."""

from __future__ import annotations

import numpy as np
import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import BeginReadBatch, EndRead, Lookup, Snapshot, Tick
from kvorum.node.engine.events.cluster import HOT_MAX
from kvorum.node.engine.hot_slots import HALF_LIFE_MS, SlotReadCounter
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.prompts import PAGE, fingerprint, key_of, slot
from tests.unit.node.engine.steps import define, put

CHAT = NamespaceId("t", "chat")


def engine() -> Engine:
    made = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(made, "chat")
    return made


def read(one: Engine, *names: str) -> None:
    items = [(key_of(name), 0, 0) for name in names]
    batch, _ = one.handle(BeginReadBatch(CHAT, fingerprint().digest(), items), 1)
    one.handle(EndRead(batch.grant_id), 1)


@pytest.mark.parametrize("others", ["", "cdefghijklmnop"], ids=["few", "many"])
def test_each_block_that_is_read_counts_once(others: str) -> None:
    one = engine()
    for name in "ab" + others:
        put(one, "chat", name)
    read(one, "a", "b", *others)
    read(one, "a")
    hot = dict(one.status().hot_slots)
    assert hot == {slot("a"): 2, **{slot(name): 1 for name in "b" + others}}
    assert one.status().recent_reads == len(others) + 3
    assert one.status().recent_slots == len(others) + 2


@pytest.mark.parametrize("others", ["", "cdefghijklmnop"], ids=["few", "many"])
def test_lookup_counts_as_a_read_only_if_it_returns_locations(others: str) -> None:
    """Method: one lookup without `locate`, and one with it."""
    one = engine()
    names = "ab" + others
    for name in names:
        put(one, "chat", name)
    keys = tuple(key_of(name) for name in names)
    for locate in (False, True):
        event = Lookup(CHAT, fingerprint().digest(), keys, (True,) * len(keys), 0, locate=locate)
        one.handle(event, 1)
        assert one.status().recent_reads == locate * len(keys)


def test_replication_snapshot_does_not_count_as_a_read() -> None:
    one = engine()
    put(one, "chat", "a")
    copied = one.snapshots(CHAT, [key_of("a")], 1)[0]
    assert isinstance(copied, Snapshot)
    one.handle(EndRead(copied.grant_id), 1)
    assert one.status().hot_slots == ()


def test_counts_are_halved_every_minute() -> None:
    one = engine()
    put(one, "chat", "a")
    one.handle(Tick(), 1)
    for _ in range(8):
        read(one, "a")
    for now_ms, reads in (
        (HALF_LIFE_MS, 8),
        (HALF_LIFE_MS + 1, 4),
        (2 * HALF_LIFE_MS, 4),
        (3 * HALF_LIFE_MS + 1, 1),
    ):
        one.handle(Tick(), now_ms)
        assert one.status().hot_slots == ((slot("a"), reads),)
    one.handle(Tick(), 1_000 * HALF_LIFE_MS)
    assert one.status().hot_slots == ()


def test_only_the_hottest_slots_are_reported() -> None:
    reads = SlotReadCounter()
    for number in range(1, 2 * HOT_MAX + 1):
        reads.add_many(np.full(number, number, np.uint16))
    assert reads.hottest() == tuple((n, n) for n in range(2 * HOT_MAX, HOT_MAX, -1))
