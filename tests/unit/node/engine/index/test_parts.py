"""Part groups: their identifiers, their metadata, and its memory cost."""

from __future__ import annotations

import gc
import tracemalloc

import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Condition, Extent, NamespaceId
from kvorum.node.engine.events.blocks import BeginWriteBatch
from kvorum.node.engine.index.parts import PartTable, group_of, packed
from kvorum.node.engine.memory.allocator import GRANULE_BYTES, Allocator
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of
from tests.unit.node.engine.steps import WriteGrant, define, write_answers

BLOCKS = 2_000
# The default policy learns from tables that grow up to a bound, however many blocks there are.
TABLES_BYTES = {"prefix-lru": 0, "learned": 1 << 20}
ENGINE_AND_KEYS = [
    tracemalloc.Filter(inclusive=True, filename_pattern=f"*/{where}")
    for where in ("kvorum/node/engine/*", "engine/prompts.py", "core/keys.py")
]


@pytest.mark.slow
@pytest.mark.parametrize("eviction", TABLES_BYTES)
@pytest.mark.parametrize("frames", [1, 64])
def test_index_bytes_matches_the_allocated_memory(frames: int, eviction: str) -> None:
    """Goal: `index_bytes_max` bounds real memory. Method: trace what 2,000 blocks allocate.

    Only what the engine and its keys allocate counts: threads of other tests may be at work.
    """
    engine = Engine(
        EngineSettings(capacity_bytes=2 * BLOCKS * PAGE, index_bytes_max=1 << 40, eviction=eviction)
    )
    define(engine, "chat")
    name, digest = NamespaceId("t", "chat"), fingerprint().digest()
    gc.collect()
    tracemalloc.start()
    try:
        for number in range(BLOCKS):
            prompt = chr(0x1000 + number // 4) + "abc"[: number % 4]
            checksums = tuple(1_000_000 + number * frames + frame for frame in range(frames))
            one = item(prompt, frame_sizes=tuple([8] * frames), frame_crc32c=checksums)
            event = BeginWriteBatch(name, digest, "w", Condition.IF_ABSENT, (one,))
            (grant,) = write_answers(event, engine.handle(event, number)[0])
            assert isinstance(grant, WriteGrant)
            engine.handle(grant.commit(), number)
            del one, checksums, event, grant
        gc.collect()
        traces = tracemalloc.take_snapshot().filter_traces(ENGINE_AND_KEYS)
    finally:
        tracemalloc.stop()
    by_file = traces.statistics("filename")
    counted, spent = engine.status().index_bytes, sum(each.size for each in by_file)
    assert 0.8 * counted < spent < 1.2 * counted + TABLES_BYTES[eviction], by_file


def part(frames: tuple[int, ...], checksums: tuple[int, ...]) -> tuple[tuple[int, ...], bytes]:
    return frames, packed(checksums)


def test_group_id_depends_on_key_writer_sizes_and_checksums() -> None:
    """Goal: equal on all nodes for one group, different for any other."""
    parts = (part((4, 4), (1, 2)), part((4,), (3,)))
    name = group_of(key_of("a"), "w", parts)
    assert name == 0x20B7D42BAE23FA12
    others = {
        group_of(key_of("b"), "w", parts),
        group_of(key_of("a"), "x", parts),
        group_of(key_of("a"), "w", parts[::-1]),
        group_of(key_of("a"), "w", (part((4, 4), (1, 9)), parts[1])),
        group_of(key_of("a"), "w", (part((4, 5), (1, 2)), parts[1])),
        group_of(key_of("a"), "w", (part((4,), (1,)), part((4, 4), (2, 3)))),
        group_of(key_of("a"), "w", parts[:1]),
    }
    assert len(others - {name}) == 7


def made(
    parts: PartTable, frames: tuple[int, ...], checksums: tuple[int, ...], codec: int = 0
) -> int:
    run = parts.allocator.allocate(sum(frames))
    assert run is not None
    parts.describe(run, frames, packed(checksums), codec)
    return run


def test_a_digest_covers_the_checksums_of_all_parts_in_order() -> None:
    parts = PartTable(Allocator(16 * PAGE))
    first = parts.join([made(parts, (4, 4), (1, 2)), made(parts, (4,), (3,), codec=2)], owner=5)
    assert parts.checksums_of_many(parts.runs_of(first)) == [packed((1, 2)), packed((3,))]
    assert (parts.size_bytes(first), parts.arena_bytes(first)) == (12, 2 * GRANULE_BYTES)
    second = parts.part(first, 1)
    assert parts.extents([second])[0] == Extent(GRANULE_BYTES, (4,), (3,), 2)
    assert parts.span(first, 7).frame_sizes == (4, 4)
    parts.free(first)
    assert parts.allocator.used_bytes == 0


@pytest.mark.slow
@pytest.mark.smoke
def test_frame_sizes_round_trip_beyond_the_shared_shape_limit() -> None:
    """Goal: with very many shapes, the shared table stays bounded and no part loses its sizes."""
    parts = PartTable(Allocator(1 << 31))
    runs = {size: made(parts, (size, 1), (size, 2)) for size in range(1, 40_000)}
    for size, run in runs.items():
        assert parts.frame_sizes(run) == (size, 1)
        assert parts.is_same(run, (size, 1), packed((size, 2)), 0)
    assert len(parts.shapes) < len(runs)


def test_offloaded_parts_keep_their_metadata() -> None:
    parts = PartTable(Allocator(16 * PAGE))
    first = parts.join([made(parts, (4, 4), (1, 2)), made(parts, (4,), (3,))], owner=5)
    (away,) = parts.offload(parts.runs_of(first), [parts.runs.owner[first]])
    parts.free(first)
    assert (parts.allocator.used_bytes, parts.arena_bytes(away)) == (0, 0)
    assert parts.size_bytes(away) == 12
    assert [parts.extents([run])[0].frame_crc32c for run in parts.runs_of(away)] == [(1, 2), (3,)]
    taken = len(parts.runs)
    parts.free(away)
    assert len(parts.runs) == taken - 2


def test_reused_run_keeps_no_metadata_of_the_previous_part() -> None:
    """Goal: no part is ever described by what lay in its run before it.

    Method: parts with and without shared shapes, of one frame and of many, follow one another.
    """
    parts = PartTable(Allocator(PAGE))
    assert parts.shapes[(1,) * 65_530].number  # from now on, only the smallest shapes are shared
    kinds = [((4,), (1,)), (tuple(range(1, 9)), tuple(range(8))), ((3, 1), (5, 6)), ((9,), (7,))]
    for turn, (frames, checksums) in enumerate(kinds * 3):
        run = parts.allocator.allocate(sum(frames))
        assert run == 0, "the same run again"
        if turn % 2:
            parts.describe_many([run], [frames], [packed(checksums)], [0])
        else:
            parts.describe(run, frames, packed(checksums), 0)
        assert parts.extents([run])[0] == Extent(0, frames, checksums, 0)
        [span] = parts.spans([run], [1])
        assert (span.frame_sizes, span.frame_crc32c) == (frames, packed(checksums))
        (away,) = parts.offload([parts.join([run], owner=1)], [1])
        parts.free(run)
        assert parts.extents([away])[0][1:] == (frames, checksums, 0)
        parts.free(away)
    assert not parts.runs.crcs
    assert not parts.runs.packed
