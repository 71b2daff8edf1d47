"""TLSF against a naive model: extents never overlap, nothing leaks, free space merges."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import InternalError, InvalidArgumentError
from kvorum.node.engine.index.table import NO_ROW
from kvorum.node.engine.memory.allocator import GRANULE_BYTES, Allocator, granule_bytes

# Sizes in bytes: below a granule, at its edges, odd ones, and large ones.
SIZES = st.one_of(
    st.integers(1, 3 * GRANULE_BYTES),
    st.integers(1, 80).map(lambda granules: granules * GRANULE_BYTES),
    st.integers(1, 200 * GRANULE_BYTES),
)


def check(allocator: Allocator, live: dict[int, int]) -> None:
    """Compare the allocator's extents with those that are known to be handed out."""
    position, was_free, free = 0, False, []
    for offset, size, is_free in allocator.extents():
        assert offset == position, "extents cover the arena without gap or overlap"
        assert size > 0
        assert size % GRANULE_BYTES == 0
        assert not (is_free and was_free), "two free neighbours did not merge"
        if is_free:
            free.append(size)
        else:
            assert size == granule_bytes(live[offset])
        position, was_free = offset + size, is_free
    assert position == allocator.capacity_bytes
    assert allocator.used_bytes == sum(granule_bytes(size) for size in live.values())
    assert allocator.free_bytes == sum(free)
    assert allocator.largest_free_bytes == max(free, default=0)


@given(
    granules=st.integers(1, 300),
    steps=st.lists(st.tuples(SIZES, st.integers(0, 1_000), st.booleans()), max_size=120),
)
def test_random_workloads_agree_with_a_naive_model(
    granules: int, steps: list[tuple[int, int, bool]]
) -> None:
    allocator = Allocator(granules * GRANULE_BYTES)
    live: dict[int, int] = {}
    runs: dict[int, int] = {}
    for size, pick, is_free in steps:
        if is_free and live:
            offset = sorted(live)[pick % len(live)]
            assert allocator.free(runs.pop(offset)) == granule_bytes(live.pop(offset))
        else:
            run = allocator.allocate(size)
            if run is None:
                # A class holds sizes up to 1/32 apart: only such a near fit may be missed.
                need = granule_bytes(size)
                assert allocator.largest_free_bytes < need + need // 32 + GRANULE_BYTES
            else:
                assert allocator.offset(run) not in live
                live[allocator.offset(run)] = size
                runs[allocator.offset(run)] = run
        check(allocator, live)
    for offset in sorted(live, key=lambda one: one * 7919 % 1_000_003):
        allocator.free(runs[offset])
    check(allocator, {})
    assert list(allocator.extents()) == [(0, allocator.capacity_bytes, True)]


@given(st.integers(1, 5_000))
def test_the_whole_arena_can_be_taken_at_once(granules: int) -> None:
    allocator = Allocator(granules * GRANULE_BYTES)
    run = allocator.allocate(allocator.capacity_bytes)
    assert run is not None
    assert allocator.offset(run) == 0
    assert allocator.allocate(1) is None
    assert allocator.largest_free_bytes == 0


@given(st.integers(1, 64), st.integers(1, 64))
def test_equal_parts_fill_the_arena_to_the_last_granule(count: int, granules: int) -> None:
    size = granules * GRANULE_BYTES
    allocator = Allocator(count * size)
    runs = [allocator.allocate(size) for _ in range(count)]
    offsets = [allocator.offset(run) for run in runs if run is not None]
    assert sorted(offsets) == [n * size for n in range(count)]
    assert allocator.free_bytes == 0


def test_an_exact_fit_is_found_behind_a_smaller_extent_of_its_class() -> None:
    """A class holds two sizes here, 64 and 65 granules; the smaller was freed last."""
    allocator = Allocator(131 * GRANULE_BYTES)
    sizes = [65, 1, 64, 1]
    exact, _, smaller, _ = [allocator.allocate(size * GRANULE_BYTES) for size in sizes]
    assert exact is not None
    assert smaller is not None
    allocator.free(exact)
    allocator.free(smaller)
    assert allocator.allocate(65 * GRANULE_BYTES) == exact


@given(
    sizes=st.lists(st.integers(1, 9), min_size=2, max_size=30),
    steps=st.lists(st.tuples(st.integers(0, 1_000), st.booleans()), max_size=60),
)
def test_vacated_runs_keep_their_bytes(sizes: list[int], steps: list[tuple[int, bool]]) -> None:
    """Method: each granule of a model arena holds its run; free and move runs at random."""
    allocator = Allocator(sum(sizes) * GRANULE_BYTES)
    live = dict(zip(allocator.allocate_many(sizes), sizes, strict=True))
    arena = [run for run, size in live.items() for _ in range(size)]

    def copy(*in_bytes: int) -> None:
        source, target, size = (one // GRANULE_BYTES for one in in_bytes)
        arena[target : target + size] = arena[source : source + size]

    allocator.copy = copy
    for pick, is_free in steps:
        movable = [allocator.runs.above[hole] for hole in allocator.holes()]
        movable = [run for run in movable if run != NO_ROW]
        if is_free and live:
            freed = list(live)[pick % len(live)]
            allocator.free(freed)
            del live[freed]
        elif movable:
            allocator.vacate(movable[pick % len(movable)])
        check(allocator, {allocator.offset(run): live[run] * GRANULE_BYTES for run in live})
        for run, size in live.items():
            start = allocator.runs.start[run]
            assert arena[start : start + size] == [run] * size


def test_double_free_and_zero_size_allocation_raise() -> None:
    allocator = Allocator(4 * GRANULE_BYTES)
    run = allocator.allocate(1)
    assert run is not None
    allocator.free(run)
    with pytest.raises(InternalError):
        allocator.free(run)
    with pytest.raises(InternalError):
        allocator.allocate(0)


@pytest.mark.parametrize("capacity_bytes", [0, -GRANULE_BYTES, GRANULE_BYTES + 1])
def test_capacity_must_be_a_positive_multiple_of_the_granule(capacity_bytes: int) -> None:
    with pytest.raises(InvalidArgumentError):
        Allocator(capacity_bytes)


@given(
    granules=st.integers(1, 400),
    batches=st.lists(st.lists(st.integers(1, 40), min_size=1, max_size=12), max_size=20),
    picks=st.lists(st.integers(0, 1_000), max_size=60),
)
def test_a_batch_gets_as_many_runs_as_there_is_room_for(
    granules: int, batches: list[list[int]], picks: list[int]
) -> None:
    allocator = Allocator(granules * GRANULE_BYTES)
    live: dict[int, int] = {}
    runs: dict[int, int] = {}
    for turn, sizes in enumerate(batches):
        got = allocator.allocate_many(sizes)
        assert len(got) <= len(sizes)
        for run, size in zip(got, sizes, strict=False):
            offset = allocator.offset(run)
            assert offset not in live
            live[offset], runs[offset] = size * GRANULE_BYTES, run
        check(allocator, live)
        for pick in picks[turn * 3 : turn * 3 + 3] if live else ():
            if live:
                offset = sorted(live)[pick % len(live)]
                allocator.free(runs.pop(offset))
                del live[offset]
        check(allocator, live)


def test_batch_is_contiguous_if_there_is_room_for_all() -> None:
    allocator = Allocator(16 * GRANULE_BYTES)
    got = allocator.allocate_many([1, 3, 2])
    assert [allocator.offset(run) // GRANULE_BYTES for run in got] == [0, 1, 4]
