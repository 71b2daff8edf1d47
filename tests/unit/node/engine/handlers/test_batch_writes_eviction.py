"""Eviction in steps ahead of a store, and reuse of the evicted blocks' runs."""

from __future__ import annotations

import pytest

from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import (
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    EvictAhead,
    Miss,
    NamespaceId,
    WriteItem,
    WriteSpan,
)
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of
from tests.unit.node.engine.steps import define, lookup

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()


def full(pages: int) -> tuple[Engine, list[str]]:
    """Return an engine whose arena is full of blocks of one page each, and their names."""
    engine = Engine(EngineSettings(capacity_bytes=pages * PAGE, staged_bytes_max=pages * PAGE))
    define(engine, "chat")
    names = [chr(0x100 + number) for number in range(pages)]
    store(engine, [item(name) for name in names])
    return engine, names


def store(engine: Engine, items: list[WriteItem]) -> list[object]:
    event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items)
    (grant_id, answers), _ = engine.handle(event, 1)
    granted = [at for at, answer in enumerate(answers) if isinstance(answer, WriteSpan)]
    engine.handle(CommitWriteBatch(grant_id, granted), 1)
    check_invariants(engine)
    return list(answers)


@pytest.mark.parametrize("count", [1, 3, 12])
def test_store_evicts_one_block_per_new_block_of_the_same_size(count: int) -> None:
    """Goal: as many blocks are evicted as are stored, and each has the miss reason EVICTED."""
    engine, names = full(32)
    answers = store(
        engine, [item(f"{name}", frame_sizes=(PAGE,)) for name in "abcdefghijkl"[:count]]
    )
    assert all(isinstance(answer, WriteSpan) for answer in answers)
    assert engine.status().counters["evicted_blocks"] == count
    misses = [lookup(engine, "chat", name).blocks[0].miss for name in names]
    assert misses.count(Miss.EVICTED) == count
    assert engine.status().used_bytes == 32 * PAGE


@pytest.mark.parametrize("parts", [1, 4])
def test_evict_ahead_frees_many_small_blocks_in_bounded_steps(parts: int) -> None:
    engine, _ = full(1_024)
    sizes = 512 // parts * PAGE
    requested = [(key_of(f"{part}"), sizes) for part in range(parts)]
    freed: int | None = 0
    steps, before = 0, 0
    while freed is not None:
        freed, _ = engine.handle(EvictAhead(SPACE, requested, freed), 1)
        gone = engine.status().counters["evicted_blocks"]
        assert gone - before <= 64
        steps, before = steps + 1, gone
        check_invariants(engine)
    assert steps >= 7
    items = [item(f"{part}", frame_sizes=(sizes,)) for part in range(parts)]
    assert all(isinstance(answer, WriteSpan) for answer in store(engine, items))
    assert engine.status().counters["evicted_blocks"] <= 576


def test_evict_ahead_evicts_nothing_for_present_small_or_oversized_blocks() -> None:
    engine, names = full(256)
    here = [(key_of(name), 8 * PAGE) for name in names]
    for requested in (here, [(key_of("a"), 32 * PAGE)], [(key_of("a"), 257 * PAGE)]):
        assert engine.handle(EvictAhead(SPACE, requested, 0), 1)[0] is None
    assert engine.handle(EvictAhead(NamespaceId("t", "none"), here, 0), 1)[0] is None
    assert engine.status().counters["evicted_blocks"] == 0
