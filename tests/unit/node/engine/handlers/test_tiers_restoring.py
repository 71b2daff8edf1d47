"""Restoring cold blocks in a batch gives the same result as restoring them one by one."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import NamespaceId, Policy, ReplicaBlock
from kvorum.node.engine.events.blocks import Snapshot
from kvorum.node.engine.events.cluster import SetMirroredSlots
from kvorum.node.engine.events.tiers import ColdRows, ForgetCold, RestoreColdBatch
from kvorum.node.engine.index.parts import index_bytes
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, key_of
from tests.unit.node.engine.steps import cold_rows, define, lookup, put, restore_one

SPACE = NamespaceId("t", "chat")
WORDS = ["a", "ab", "abc", "abd", "b", "bc", "bcd", "c", "cd", "x"]


def engine_of(*, policy: Policy | None = None, index_bytes_max: int = 0) -> Engine:
    settings = EngineSettings(
        capacity_bytes=64 * PAGE, eviction="prefix-lru", index_bytes_max=index_bytes_max
    )
    engine = Engine(settings)
    define(engine, "chat", policy)
    return engine


def _stored() -> dict[str, ReplicaBlock]:
    engine = engine_of()
    found = {}
    for word in WORDS:
        put(engine, "chat", word)
        snapshot = engine.snapshots(SPACE, [key_of(word)], 0)[0]
        assert isinstance(snapshot, Snapshot)
        found[word] = snapshot.block
    return found


BLOCKS = _stored()


def rows_of(blocks: list[ReplicaBlock], first: int = 1) -> ColdRows:
    return cold_rows(blocks, range(first, first + len(blocks)))


def restore(engine: Engine, rows: ColdRows, now_ms: int = 0) -> list[bool]:
    answers, effects = engine.handle(RestoreColdBatch(rows), now_ms)
    assert not effects
    check_invariants(engine)
    return answers


def shape(engine: Engine) -> list[tuple[object, ...]]:
    """Return the observable state of each block of the engine."""
    return sorted(
        (
            one.key,
            one.parent,
            one.group,
            one.cold,
            one.reachable,
            one.parent_row.key if one.parent_row else b"",
        )
        for one in blocks_of(engine, SPACE).values()
    )


@pytest.mark.slow
@pytest.mark.smoke
@given(st.permutations(WORDS), st.integers(0, len(WORDS)), st.data())
def test_batched_restore_matches_single_restores(
    words: list[str], cut: int, data: st.DataObject
) -> None:
    """Goal: the same tree results for any order and any set of blocks that are already hot."""
    hot = data.draw(st.lists(st.sampled_from(WORDS), max_size=3, unique=True))
    single, many = engine_of(), engine_of()
    for engine in (single, many):
        for word in hot:
            put(engine, "chat", word)
    blocks = [BLOCKS[word] for word in words]
    one_by_one = [restore_one(single, block, handle, 0) for handle, block in enumerate(blocks, 1)]
    at_once = []
    for start, end in ((0, cut), (cut, len(blocks))):
        if start < end:
            at_once += restore(many, rows_of(blocks[start:end], start + 1))
    assert at_once == one_by_one
    assert shape(many) == shape(single)
    for word in WORDS:
        assert lookup(many, "chat", word).present == lookup(single, "chat", word).present
    ours, theirs = many.status(), single.status()
    assert (ours.cold_blocks, ours.index_bytes) == (theirs.cold_blocks, theirs.index_bytes)
    forget = ForgetCold(range(1, len(words) + 1))
    assert many.handle(forget, 1)[0] == single.handle(forget, 1)[0]
    check_invariants(many)


def test_later_of_two_records_with_one_key_is_restored() -> None:
    engine = engine_of()
    younger = BLOCKS["a"]._replace(group=77)
    assert restore(engine, rows_of([BLOCKS["a"], younger])) == [False, True]
    assert lookup(engine, "chat", "a").blocks[0].group == 77


def test_invalid_block_does_not_affect_the_rest_of_a_restore() -> None:
    engine = engine_of()
    wrong = BLOCKS["ab"]._replace(slot=1 << 20)
    assert restore(engine, rows_of([BLOCKS["a"], wrong, BLOCKS["b"]])) == [True, False, True]


def test_blocks_of_an_earlier_namespace_with_the_same_name_are_not_restored() -> None:
    """Goal: a namespace recreated while the node was down does not get its old blocks back."""
    engine = engine_of()
    old = [block._replace(created=7) for block in BLOCKS.values()]
    assert restore(engine, rows_of(old)) == [False] * len(old)
    assert restore_one(engine, old[0], 1, 0) is False
    unknown = [block._replace(created=0) for block in BLOCKS.values()]
    assert restore(engine, rows_of(unknown)) == [True] * len(old)


def test_restore_stops_at_the_index_limit() -> None:
    engine = engine_of(index_bytes_max=4 * index_bytes(1))
    answers = restore(engine, rows_of([BLOCKS[word] for word in WORDS]))
    assert sum(answers) == 4
    assert engine.status().cold_blocks == 4


def test_disk_that_filled_the_index_of_release_0_3_opens_whole_and_shrinks_in_steps():
    limit = len(WORDS) * index_bytes(1)
    engine = engine_of(index_bytes_max=limit)
    assert all(restore(engine, rows_of([BLOCKS[word] for word in WORDS])))
    put(engine, "chat", "p")
    assert engine.status().cold_blocks >= len(WORDS) - 2
    for word in "qrstu":
        put(engine, "chat", word)
    assert engine.status().index_bytes <= limit


@pytest.mark.parametrize("at_once", [True, False])
def test_expired_block_is_not_restored(at_once: bool) -> None:
    engine = engine_of(policy=Policy(1, ttl_ms=1_000))
    blocks = [BLOCKS["a"]._replace(stored_ms=9_500), BLOCKS["b"]._replace(stored_ms=1)]
    if at_once:
        assert restore(engine, rows_of(blocks), 10_000) == [True, False]
    else:
        answers = [restore_one(engine, one, n, 10_000) for n, one in enumerate(blocks, 1)]
        assert answers == [True, False]


def test_blocks_of_a_mirrored_slot_are_not_restored():
    engine = engine_of()
    engine.handle(SetMirroredSlots((BLOCKS["a"].slot,), 0), 0)
    assert restore(engine, rows_of([BLOCKS["a"], BLOCKS["b"]])) == [False, True]
