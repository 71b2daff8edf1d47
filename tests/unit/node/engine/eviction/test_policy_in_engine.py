"""Eviction order in the engine, and the limits on what a custom policy can do."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import InternalError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Miss, NamespaceId
from kvorum.node.engine.eviction.lru import RadixLru
from kvorum.node.engine.index.table import NO_ROW
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.prompts import PAGE, SEGMENT, key_of, words
from tests.unit.node.engine.steps import define, lookup, put

STEPS = st.lists(
    st.tuples(st.sampled_from(["insert", "use", "remove"]), st.integers(0, 5)), max_size=80
)


@given(STEPS)
def test_least_recently_used_row_is_the_victim_overall_and_per_namespace(
    steps: list[tuple[str, int]],
) -> None:
    """Method: six rows in two namespaces; expect the candidate with the oldest last use."""
    policy = RadixLru()
    used = {}
    for row in range(6):
        policy.store(0, row % 2, NO_ROW, [row], [row])
        used[row] = row
    inside: set[int] = set()
    for stamp, (step, row) in enumerate(steps, start=6):
        if step == "insert" and row not in inside:
            policy.insert(row, 1)  # it may come back with an old use
            inside.add(row)
        elif step == "use":
            if row in inside:
                policy.remove(row)
            policy.use(0, row, is_end=True)
            used[row] = stamp
            if row in inside:
                policy.insert(row, 1)
        elif step == "remove" and row in inside:
            policy.remove(row)
            inside.discard(row)
        assert len(policy) == len(inside)
        assert all((one in policy) == (one in inside) for one in used)
        for ns_id in (None, 0, 1):
            want = [one for one in inside if ns_id in (None, one % 2)]
            head = next(policy.victims(0, ns_id), None)
            assert head == min(want, key=used.__getitem__, default=None)


def test_parent_inherits_the_last_use_of_a_dropped_child() -> None:
    policy = RadixLru()
    policy.store(0, 1, NO_ROW, [0, 1], [0, 1])
    policy.store(0, 1, NO_ROW, [2], [2])
    policy.insert(1, 1)
    policy.insert(2, 1)
    policy.remove(1)
    policy.use(0, 1, is_end=True)
    policy.insert(1, 1)
    assert next(policy.victims(0)) == 2
    policy.remove(1)
    policy.drop(1)
    policy.insert(0, 1)
    assert next(policy.victims(0)) == 2


def test_inserting_and_removing_rows_keeps_the_heap_bounded() -> None:
    """Goal: memory is proportional to the candidates, even if they are inserted out of order."""
    policy = RadixLru()
    policy.store(0, 1, NO_ROW, [0], [0])
    for row in range(1, 9):
        policy.store(0, 1, NO_ROW, [row], [row])
    policy.insert(8, 1)
    for step in range(5_000):
        row = step % 8
        policy.insert(row, 1)
        policy.remove(row)
    assert len(policy) == 1
    assert len(policy._queues[1].heap) <= 70


def test_orphans_are_evicted_first_and_rank_by_last_use_once_linked() -> None:
    engine = Engine(EngineSettings(capacity_bytes=3 * PAGE, staged_bytes_max=PAGE))
    define(engine, "chat")
    put(engine, "chat", "a", now_ms=1)
    put(engine, "chat", "bb", now_ms=2)
    put(engine, "chat", "cc", now_ms=3)
    assert engine.status().candidates == 3
    put(engine, "chat", "b", now_ms=4)  # evicts "bb", the first orphan
    found = blocks_of(engine, NamespaceId("t", "chat"))
    assert key_of("a") in found
    assert key_of("bb") not in found
    put(engine, "chat", "c", now_ms=5)  # "a" is the oldest now, but "cc" is an orphan still
    found = blocks_of(engine, NamespaceId("t", "chat"))
    assert set(found) == {key_of("a"), key_of("b"), key_of("c")}


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, SEGMENT)), max_size=40))
def test_a_lookup_never_finds_a_gap_that_eviction_made(uses: list[tuple[str, int]]) -> None:
    """Goal: an evicted block has no block behind it in its segment. Method: prompts that share
    beginnings compete for room for six blocks."""
    engine = Engine(EngineSettings(capacity_bytes=6 * PAGE, staged_bytes_max=PAGE))
    define(engine, "chat")
    for now_ms, (letter, length) in enumerate(uses):
        prompt = "p" + letter * (length - 1)
        for word in words(prompt):
            put(engine, "chat", word, now_ms=now_ms)
        assert all(one.reachable for one in blocks_of(engine, NamespaceId("t", "chat")).values())
        assert lookup(engine, "chat", prompt, now_ms=now_ms).present == length


class NewestFirst:
    """A custom policy that evicts the most recently inserted candidate first."""

    def __init__(self) -> None:
        self._order: list[int] = []
        self._ns_id: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._order)

    def __contains__(self, row: int) -> bool:
        return row in self._order

    def admits(self, blocks: int, *, is_partial: bool) -> bool:
        return blocks > 0 and not is_partial

    def store(
        self, now_ms: int, ns_id: int, parent_row: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        assert now_ms >= 0
        assert parent_row not in rows
        assert len(keys) == len(rows)
        self._ns_id |= dict.fromkeys(rows, ns_id)

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        assert row not in self._order
        assert now_ms >= 0
        assert isinstance(is_end, bool)

    def insert(self, row: int, depth: int) -> None:  # noqa: ARG002  # as above
        self._order.append(row)

    def remove(self, row: int) -> None:
        self._order.remove(row)

    def drop(self, row: int) -> None:
        del self._ns_id[row]

    def victims(self, now_ms: int, ns_id: int | None = None) -> Iterator[int]:
        assert now_ms >= 0
        while True:
            wanted = [row for row in self._order if ns_id in (None, self._ns_id[row])]
            if not wanted:
                return
            yield wanted[-1]


class FaultyPolicy(NewestFirst):
    """A faulty policy that returns rows that were removed from it."""

    def __init__(self) -> None:
        super().__init__()
        self._known: list[int] = []

    def insert(self, row: int, depth: int) -> None:
        super().insert(row, depth)
        self._known.append(row)

    def victims(self, now_ms: int, ns_id: int | None = None) -> Iterator[int]:
        assert (now_ms, ns_id) == (0, None)
        yield from self._known


def engine_with(policy: type[NewestFirst], monkeypatch: pytest.MonkeyPatch) -> Engine:
    monkeypatch.setattr("kvorum.node.engine.state.POLICIES", {"lfu": policy})
    engine = Engine(EngineSettings(capacity_bytes=3 * PAGE, eviction="lfu"))
    define(engine, "chat")
    return engine


def test_a_policy_is_chosen_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = engine_with(NewestFirst, monkeypatch)
    for word in ("a", "b", "c", "d"):
        put(engine, "chat", word)
    assert lookup(engine, "chat", "c").blocks[0].miss is Miss.EVICTED
    assert lookup(engine, "chat", "a").present == 1


def test_faulty_policy_cannot_evict_a_block_that_is_not_a_candidate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    engine = engine_with(FaultyPolicy, monkeypatch)
    for word in ("a", "aa", "b"):
        put(engine, "chat", word)
    answer = put(engine, "chat", "c")  # the policy names "a", which "aa" continues
    assert isinstance(answer, InternalError)
    assert lookup(engine, "chat", "aa").present == 2
