"""Eviction in steps ahead of a store, and reuse of the evicted blocks' runs."""

from __future__ import annotations

from itertools import pairwise
from unittest import mock

import pytest

from kvorum.core.errors import ArenaFullError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, Miss, NamespaceId, WriteItem, WriteReply
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginWriteBatch,
    CommitWriteBatch,
    Delete,
    EvictAhead,
    Pin,
    Touch,
    WriteSpan,
)
from kvorum.node.engine.events.tiers import NewCopy, SetCold
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, record, slot, words
from tests.unit.node.engine.steps import define, lookup, put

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


@pytest.mark.slow
@pytest.mark.smoke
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


def with_prompts(*prompts: str) -> Engine:
    """Return an engine whose arena the prompts fill; the first is the next victim."""
    pages = len({word for prompt in prompts for word in words(prompt)})
    engine = Engine(
        EngineSettings(
            capacity_bytes=pages * PAGE,
            staged_bytes_max=pages * PAGE,
            pinned_bytes_max=pages * PAGE,
            eviction="prefix-lru",
        )
    )
    define(engine, "chat")
    for prompt in prompts:
        store(engine, [item(word) for word in words(prompt)])
    return engine


def resident(engine: Engine, prompt: str) -> int:
    blocks = blocks_of(engine, SPACE)
    return sum(key in blocks and not blocks[key].cold for key in map(key_of, words(prompt)))


@pytest.mark.parametrize("has_copies", [False, True])
@pytest.mark.parametrize("count", [2, 4])
def test_blocks_that_were_used_together_are_evicted_in_one_step(
    count: int, has_copies: bool
) -> None:
    engine = with_prompts("aaaa", "bbbb")
    groups = [block.group for block in blocks_of(engine, SPACE).values()][:4]
    for handle, (word, group) in enumerate(zip(words("aaaa"), groups, strict=True), 1):
        if has_copies:
            assert engine.handle(SetCold(SPACE, [NewCopy(key_of(word), group, handle)]), 1)[0] == [
                True
            ]
    blocks = engine._state.store
    with mock.patch.object(blocks, "evict_chain", wraps=blocks.evict_chain) as evict:
        store(engine, [item(word) for word in words("c" * count)])
    assert evict.call_count == 1
    assert [resident(engine, letter * 4) for letter in "abc"] == [4 - count, 4, count]
    assert lookup(engine, "chat", "aaaa").present == (4 if has_copies else 4 - count)


@pytest.mark.parametrize("reason", ["used", "pinned", "shared", "read"])
def test_a_prefix_with_its_own_use_is_not_evicted_with_its_descendants(reason: str) -> None:
    engine = with_prompts("aaaa", "bbbb", *(["aac"] if reason == "shared" else []))
    if reason == "used":
        lookup(engine, "chat", "aa")
    if reason == "read":  # by a peer, which leaves its usage equal to that of its descendants
        engine.snapshots(SPACE, [key_of("aa")], 1)[0]
    if reason == "pinned":
        engine.handle(Pin(SPACE, DIGEST, (key_of("aa"),), True), 1)
    store(engine, [item(word) for word in words("dddd")])
    assert [resident(engine, letter * 4) for letter in "abd"] == [2, 2, 4]


def test_a_window_of_large_parts_is_compacted_in_bounded_steps() -> None:
    """Goal: small victims leave scattered holes, and no event moves many parts' worth of bytes."""
    small, large = 64, 1_280  # pages
    count = 24 * large // small
    engine = Engine(EngineSettings(capacity_bytes=count * small * PAGE, eviction="prefix-lru"))
    define(engine, "chat")
    names = [chr(0x100 + number) for number in range(count)]
    for name in names:
        put(engine, "chat", name, pages=small)
    for name in names[::2]:
        lookup(engine, "chat", name)
    moved, freed = [0], 0
    while freed is not None:
        requested = [(key_of(word), large * PAGE) for word in words("aaaaaa")]
        freed, _ = engine.handle(EvictAhead(SPACE, requested, freed), 1)
        moved.append(engine.status().counters["compacted_bytes"])
    answers = store(engine, [item(word, frame_sizes=(large * PAGE,)) for word in words("aaaaaa")])
    moved.append(engine.status().counters["compacted_bytes"])
    assert all(isinstance(answer, WriteSpan) for answer in answers)
    assert moved[-1] > 2 * large * PAGE
    assert max(after - before for before, after in pairwise(moved)) <= large * PAGE
    assert engine.status().counters["evicted_bytes"] <= 7 * large * PAGE


def test_orphans_of_a_refused_block_are_refused_with_it() -> None:
    engine = with_prompts("aaaa")
    engine.handle(Delete(SPACE, DIGEST, (key_of("aaa"),), (slot("aaa"),)), 1)
    put(engine, "chat", "aaaa", pages=2, now_ms=2)
    event = BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, [*map(item, words("aaaa"))])
    kinds = list(map(type, engine.handle(event, 2)[0].answers))
    assert kinds == [WriteReply, WriteReply, ArenaFullError, ArenaFullError]
    check_invariants(engine)


def test_the_last_rank_does_not_evict_the_blocks_that_it_has_just_completed() -> None:
    settings = EngineSettings(capacity_bytes=5 * PAGE, staged_bytes_max=5 * PAGE, eviction="lfu")
    engine = Engine(settings)
    engine.handle(ApplyNamespace(record("chat", parts=2)), 0)
    digest = fingerprint(2).digest()

    def store_parts(part: int, *names: str) -> None:
        items = [item(name, part, 2) for name in names]
        event = BeginWriteBatch(SPACE, digest, "w", Condition.IF_ABSENT, items)
        engine.handle(CommitWriteBatch(engine.handle(event, 1)[0].grant_id, range(len(items))), 1)
        check_invariants(engine)

    store_parts(0, "b")
    store_parts(1, "b")
    for _ in range(3):
        engine.handle(Touch(SPACE, digest, (key_of("b"),), 0), 1)
    store_parts(0, "a", "aa")
    store_parts(1, "a")
    store_parts(1, "aa")
    assert set(blocks_of(engine, SPACE)) == {key_of("a"), key_of("aa")}


def test_a_large_block_among_its_equals_needs_no_eviction_ahead() -> None:
    size = 5 << 20
    engine = Engine(EngineSettings(capacity_bytes=3 * size))
    define(engine, "chat")
    for name in "abc":
        store(engine, [item(name, frame_sizes=(size,))])
    assert engine.handle(EvictAhead(SPACE, [(key_of("d"), size)], 0), 1)[0] is None
    assert engine.status().counters["evicted_blocks"] == 0
