"""Mixed block sizes in a full arena: what a larger block evicts, and that moves keep the bytes."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, NamespaceId
from kvorum.node.engine.events.blocks import (
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    EndRead,
    EvictAhead,
    Lookup,
    PartSpan,
    WriteSpan,
)
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, words
from tests.unit.node.engine.steps import define, lookup
from tests.unit.node.fake_node import fake_node

SPACE = NamespaceId("t", "chat")
DIGEST = fingerprint().digest()


class Node:
    """An engine with a real arena, whose blocks have random bytes."""

    def __init__(self, pages: int) -> None:
        self._fake = fake_node(pages * PAGE, spaces=False, eviction="radix-lru")
        self.driver = self._fake.driver
        self.engine = self.driver.engine
        self.payloads: dict[bytes, bytes] = {}
        define(self.engine, "chat")

    def close(self) -> None:
        self._fake.arena.close()

    def store(self, names: Sequence[str], pages: int, *, is_stepped: bool = False) -> None:
        items = [item(name, frame_sizes=(pages * PAGE,)) for name in names]
        parts = [(one.key, pages * PAGE) for one in items]
        done = 0 if is_stepped else None
        while done is not None:
            done = self.driver.apply(EvictAhead(SPACE, parts, done))
        batch = self.driver.apply(BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, items))
        for one, span in zip(items, batch.answers, strict=True):
            assert isinstance(span, WriteSpan)
            self.payloads[one.key] = random.Random(one.key).randbytes(span.size)
            self.driver.span(span.offset, span.size)[:] = self.payloads[one.key]
        self.driver.apply(CommitWriteBatch(batch.grant_id, range(len(items))))

    def look_up(self, name: str, lease_ms: int = 0, *, locate: bool = False) -> Sequence[PartSpan]:
        event = Lookup(SPACE, DIGEST, (key_of(name),), (True,), lease_ms, locate=locate)
        return self.driver.apply(event).spans

    def count(self, counter: str) -> int:
        return self.engine.status().counters[counter]

    def check(self) -> None:
        check_invariants(self.engine)
        for key, block in blocks_of(self.engine, SPACE).items():
            assert self.driver.view(block.extents[0]) == self.payloads[key]


@pytest.fixture
def node():
    made = Node(512)
    yield made
    made.close()


def name_of(number: int) -> str:
    return chr(0x100 + number)


def fill_with_alternating_ages(node: Node, cold_pages: int, hot_pages: int) -> list[str]:
    """Fill the arena so that every cold block lies between two hot ones; return the hot ones."""
    names = [name_of(number) for number in range(512 // (cold_pages + hot_pages) * 2)]
    for cold, hot in zip(names[::2], names[1::2], strict=True):
        node.store([cold], cold_pages)
        node.store([hot], hot_pages)
    for hot in names[1::2]:
        node.look_up(hot)
    return names[1::2]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("is_stepped", [False, True])
@pytest.mark.parametrize("pages", [20, 100])
def test_large_block_among_growing_conversations_evicts_its_own_size(
    node: Node, pages: int, is_stepped: bool
) -> None:
    """Method: conversations grow in turn, so that a leaf's neighbours are other prompts' heads."""
    draw = random.Random(1)
    for first in range(0, 96, 16):
        waiting = [words(name_of(first + at) + "x" * 11) for at in range(16)]
        while waiting := [one for one in waiting if one]:
            conversation = draw.choice(waiting)
            node.store([conversation.pop(0)], 1)
    before = node.count("evicted_bytes")
    for name in "abc":
        node.store([name], pages, is_stepped=is_stepped)
    assert node.count("evicted_bytes") - before == 3 * pages * PAGE
    node.check()


@pytest.mark.parametrize("is_stepped", [False, True])
@pytest.mark.parametrize(("cold_pages", "hot_pages", "pages"), [(1, 1, 80), (2, 3, 3), (2, 6, 10)])
def test_recently_used_neighbours_are_not_evicted(
    node: Node, cold_pages: int, hot_pages: int, pages: int, is_stepped: bool
) -> None:
    """Method: a hot block fits a cold block's hole only in the first case, and else must slide."""
    hot = fill_with_alternating_ages(node, cold_pages, hot_pages)
    node.store(["a"], pages, is_stepped=is_stepped)
    assert set(map(key_of, hot)) <= set(blocks_of(node.engine, SPACE))
    assert node.count("evicted_bytes") <= 2 * pages * PAGE
    node.check()


def test_leased_blocks_move(node: Node) -> None:
    for hot in fill_with_alternating_ages(node, 1, 1):
        node.look_up(hot, lease_ms=60_000)
    node.store(["a"], 16)
    assert node.count("evicted_blocks") == 16
    node.check()


@pytest.mark.parametrize("access", ["read", "view", "view of one block"])
def test_blocks_stay_in_place_while_their_bytes_are_in_use(node: Node, access: str) -> None:
    """Method: access the hot neighbours of the first victims, and check the bytes found then."""
    spans, grants = {}, []
    for hot in fill_with_alternating_ages(node, 1, 1)[:24]:
        key = key_of(hot)
        if access == "read":
            batch = node.driver.apply(BeginReadBatch(SPACE, DIGEST, [(key, 0, 0)]))
            spans[key] = batch.answers[0]
            grants.append(batch.grant_id)
        elif access == "view":
            (spans[key],) = node.look_up(hot, lease_ms=60_000, locate=True)
        else:
            now_ms = node.driver.clock.now_ms()
            spans[key], _ = node.engine.find(SPACE, DIGEST, key, 60_000, now_ms)
    node.store(["a"], 16)
    assert node.count("compacted_bytes")
    for key, span in spans.items():
        assert node.driver.span(span.offset, span.size) == node.payloads[key]
    for grant_id in grants:
        node.driver.apply(EndRead(grant_id))
    node.check()


def test_compaction_ahead_of_a_write_moves_a_bounded_amount_per_step() -> None:
    """Method: 2 MiB blocks, whose ages alternate, make room for one of 40 MiB; no payloads."""
    engine = Engine(EngineSettings(capacity_bytes=256 << 20, eviction="radix-lru"))
    define(engine, "chat")
    items = [item(name_of(number), frame_sizes=(2 << 20,)) for number in range(128)]
    batch_of = [BeginWriteBatch(SPACE, DIGEST, "w", Condition.IF_ABSENT, [one]) for one in items]
    for event in batch_of:
        engine.handle(CommitWriteBatch(engine.handle(event, 0)[0].grant_id, [0]), 0)
    for number in range(1, 128, 2):
        lookup(engine, "chat", name_of(number))
    copied: list[int] = []
    engine.attach(lambda _source, _target, size: copied.append(size))
    done: int | None = 0
    while done is not None:
        copied.clear()
        done, _ = engine.handle(EvictAhead(SPACE, [(key_of("a"), 40 << 20)], done), 0)
        assert sum(copied) <= 4 << 20
    assert engine.status().largest_free_bytes >= 40 << 20
    assert engine.status().counters["evicted_blocks"] == 20
