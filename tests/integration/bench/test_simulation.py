"""The cache simulator, compared with trivial reference implementations."""

from __future__ import annotations

import itertools
import random
from collections import OrderedDict
from pathlib import Path

import numpy as np
import pytest

from bench.prefix_tree import Trace, coarsen, join, load, runs, working_set
from bench.simulation import optimum, simulate
from kvorum.node.engine.eviction.registry import POLICIES
from kvorum.tools.plan.simulation import merge_extensions

SIZE = 4


def random_trace(seed: int, requests: int, blocks: int) -> Trace:
    dice = random.Random(seed)
    parent = [dice.randrange(-1, block) for block in range(blocks)]
    leaf = [dice.randrange(blocks) for _ in range(requests)]
    depths: list[int] = []
    for block in parent:
        depths.append(1 if block < 0 else depths[block] + 1)
    tokens = [SIZE * depths[block] for block in leaf]
    return Trace(
        "random",
        SIZE,
        np.array(parent, np.int64),
        np.array(leaf, np.int64),
        np.arange(requests, dtype=np.int64) * 1_000,
        np.array(tokens, np.int64),
    )


def chain(trace: Trace, request: int) -> list[int]:
    block, found = int(trace.leaf[request]), []
    while block >= 0:
        found.append(block)
        block = int(trace.parent[block])
    return found[::-1]


def lru_hits(trace: Trace, capacity: int) -> int:
    cache: OrderedDict[int, None] = OrderedDict()
    hits = 0
    for request in range(len(trace)):
        blocks = chain(trace, request)
        hits += len(list(itertools.takewhile(cache.__contains__, blocks)))
        for block in reversed(blocks):
            cache[block] = None
            cache.move_to_end(block)
        while len(cache) > capacity:
            cache.popitem(last=False)
    return hits


def best_hits(trace: Trace, capacity: int, warm: int = 0) -> int:
    """Try every choice of what to keep after every request."""
    states = {frozenset[int](): 0}
    for request in range(len(trace)):
        blocks = set(chain(trace, request))
        after: dict[frozenset[int], int] = {}
        for kept, hits in states.items():
            total = hits + (len(blocks & kept) if request >= warm else 0)
            candidates = sorted(kept | blocks)
            size = min(capacity, len(candidates))
            for choice in itertools.combinations(candidates, size):
                state = frozenset(choice)
                after[state] = max(after.get(state, -1), total)
        states = after
    return max(states.values())


@pytest.mark.parametrize("seed", range(12))
def test_run_based_lru_matches_a_per_block_reference(seed: int) -> None:
    trace = random_trace(seed, 120, 40)
    for capacity in (1, 5, 17, 40):
        score = simulate(trace, capacity, POLICIES["radix-lru"]())
        assert score.prefix_hit_blocks == lru_hits(trace, capacity), (seed, capacity)


@pytest.mark.parametrize("seed", range(12))
def test_optimum_matches_exhaustive_search_and_has_only_prefix_hits(seed: int) -> None:
    trace = random_trace(seed, 12, 7)
    for capacity, warm in ((2, 0), (3, 0), (3, 5)):
        score = optimum(trace, capacity, warm)
        assert score.raw_hit_blocks == score.prefix_hit_blocks
        assert score.prefix_hit_blocks == best_hits(trace, capacity, warm), (seed, capacity, warm)


@pytest.mark.parametrize("name", POLICIES)
def test_no_policy_beats_the_optimum(name: str) -> None:
    for seed in range(4):
        trace = random_trace(seed, 200, 60)
        for capacity in (3, 20):
            reached = simulate(trace, capacity, POLICIES[name]()).prefix_hit_blocks
            assert reached <= optimum(trace, capacity).prefix_hit_blocks


def test_joined_runs_are_fewer_and_cover_the_same_blocks() -> None:
    parent = np.array([-1, 0, 1, 2], np.int64)
    leaf = np.array([1, 2, 3], np.int64)
    trace = Trace("t", SIZE, parent, leaf, leaf * 10, (leaf + 1) * SIZE)
    assert runs(trace).length == [2, 1, 1]
    assert merge_extensions(runs(trace)).length == [4]
    again = Trace("t", SIZE, parent, leaf[::-1].copy(), leaf * 10, (leaf[::-1] + 1) * SIZE)
    assert merge_extensions(runs(again)).length == [2, 1, 1]


def test_joined_traces_share_blocks_only_if_one_tree_is_a_prefix_of_the_other() -> None:
    one = random_trace(1, 5, 10)
    longer = Trace("u", SIZE, np.append(one.parent, 3), one.leaf, one.ts_ms, one.input_tokens)
    both, warm = join(one, longer)
    assert (len(both.parent), warm, len(both)) == (11, 5, 10)
    assert (np.diff(both.ts_ms) >= 0).all()
    other = Trace("v", SIZE, np.full(10, -1), one.leaf, one.ts_ms, one.input_tokens)
    assert len(join(one, other)[0].parent) == 20
    with pytest.raises(ValueError, match="block size mismatch"):
        join(one, Trace("w", 2 * SIZE, one.parent, one.leaf, one.ts_ms, one.input_tokens))


def test_coarsening_keeps_full_blocks_and_working_set_counts_requested_blocks() -> None:
    parent = np.array([-1, 0, 1, 2, 3, -1], np.int64)
    leaf = np.array([4], np.int64)
    trace = Trace("t", SIZE, parent, leaf, leaf, leaf)
    assert working_set(trace) == 5
    coarse = coarsen(trace, 2)
    assert (coarse.parent.tolist(), coarse.leaf.tolist()) == ([-1, 0], [1])


def test_invalid_trace_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "x.npz"
    np.savez(path, ts_ms=np.zeros(1))
    with pytest.raises(ValueError, match="not a block trace"):
        load(path)
