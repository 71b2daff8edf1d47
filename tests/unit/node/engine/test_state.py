"""The access buffer: deferred policy updates change no outcome and are always applied."""

from __future__ import annotations

import random

from kvorum.core.keys import slot_of
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, NamespaceRecord, Policy, WriteItem
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    EndRead,
    Lookup,
    Tick,
)
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.fake_node import OPAQUE, ROOT, SPACE

SIZE = 64 << 10
BLOCKS = 40  # more than the arena has room for


def engine() -> Engine:
    made = Engine(EngineSettings(capacity_bytes=24 * SIZE, eviction="radix-lru"))
    made.handle(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(1), 1)), 1_000)
    return made


def store(made: Engine, key: bytes, now_ms: int) -> None:
    one = WriteItem(key, ROOT, 0, slot_of(key), 0, 1, (SIZE,), b"crc!")
    event = BeginWriteBatch(SPACE, OPAQUE.digest(), "w", Condition.IF_ABSENT, (one,))
    (grant_id, (_,)), _ = made.handle(event, now_ms)
    if grant_id:  # otherwise it is already stored
        made.handle(CommitWriteBatch(grant_id, (0,)), now_ms)


def test_deferred_access_updates_do_not_change_evictions() -> None:
    """Goal: the same random accesses, with and without `catch_up`, leave the same blocks."""
    draw, keys = random.Random(3), [bytes([number]) * 64 for number in range(BLOCKS)]
    prompt, late = engine(), engine()
    for step in range(600):
        key, what, now_ms = draw.choice(keys), draw.randrange(3), 1_000 + step
        for made in (prompt, late):
            if what == 0:
                store(made, key, now_ms)
            elif what == 1:
                made.handle(Lookup(SPACE, OPAQUE.digest(), (key,), (True,), 0), now_ms)
            else:
                event = BeginReadBatch(SPACE, OPAQUE.digest(), ((key, 0, 0),))
                (grant_id, _), _ = made.handle(event, now_ms)
                if grant_id:
                    made.handle(EndRead(grant_id), now_ms)
        prompt.catch_up()
        here = [set(made._state.namespaces.live()[0].rows) for made in (prompt, late)]
        assert here[0] - {key} == here[1] - {key}  # `late` may not have inserted it yet
    assert prompt.status() == late.status()
    assert prompt.status().counters["evicted_blocks"] > 50


def test_buffered_access_is_applied_with_its_original_time() -> None:
    made, key = engine(), b"k" * 64
    store(made, key, 1_000)
    made.handle(Lookup(SPACE, OPAQUE.digest(), (key,), (True,), 0), 2_000)
    waited = made._state.access_buffer.pending
    made.handle(Tick(), 9_000)
    assert (waited, made._state.access_buffer.pending) == (True, False)
    (row,) = made._state.namespaces.live()[0].rows.values()
    assert made._state.rows.used_ms[row] == 2_000


def test_status_includes_a_block_that_was_just_stored() -> None:
    made = engine()
    store(made, b"k" * 64, 1_000)
    assert made.status().candidates == 1
