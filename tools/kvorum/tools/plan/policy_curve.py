"""Finds the hits of the nodes' default eviction policy on a log, by cache size.

The policy learns from the traffic, so its curve does not follow from stack distances as LRU's does.
The log is replayed through the policy at a few sizes. A long log is represented by a sample of its
conversations, in a cache that is smaller by the same factor (Waldspurger et al., USENIX ATC 2017).
The sample gives only the gain over LRU, whose curve is exact; that cancels most of its error.
"""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from kvorum.client.prompts.analysis.reuse import Ints, LruCurve, Replay
from kvorum.node.engine.eviction.lru import RadixLru
from kvorum.node.engine.eviction.policy import EvictionPolicy
from kvorum.node.engine.eviction.registry import POLICIES
from kvorum.node.engine.settings import DEFAULT_EVICTION
from kvorum.tools.plan.simulation import Cache, Runs, merge_extensions

Floats: TypeAlias = NDArray[np.float64]

REPLAYS_MAX: Final = 10
"""Sizes at which the policy is replayed."""
STEPS_MAX: Final = 300_000
"""The work of one replay. A step stores and evicts one run of a prompt."""

_REQUEST_STEPS: Final = 8
"""What a request costs besides its runs."""
_CONVERSATIONS_MIN: Final = 32
"""A sample has room for at least this many conversations."""
_GAP_MS: Final = 100
"""Between the requests of a log without timestamps."""
_POINTS: Final = 200


def policy_curve(replay: Replay, times_ms: Floats | None) -> tuple[Floats, Floats]:
    """Return cache sizes and the hits at each, in blocks. Both ascend from 0."""
    reusable, distinct = int(replay.hits.sum()), int((replay.blocks - replay.hits).sum())
    if not reusable:
        return np.zeros(1), np.zeros(1)
    sample = _Sample(replay, times_ms)

    def hits_at(size: int) -> float:
        return sample.hits(size, float(np.interp(size, *replay.lru)))

    # A cache that is smaller than a prompt gives a policy little to choose from.
    smallest = math.ceil(replay.blocks.mean())
    hits = {smallest: hits_at(smallest), distinct: float(reusable)}
    for _ in range(REPLAYS_MAX - 1):
        if (size := _next_size(hits)) is None:
            break
        hits[size] = hits_at(size)
    return _interpolated(hits, replay.lru)


def _interpolated(hits: dict[int, float], lru: LruCurve) -> tuple[Floats, Floats]:
    """Return a curve through the known hits, which follows the bends of LRU's between them."""
    known = sorted(hits)
    values = np.maximum.accumulate(np.clip([hits[size] for size in known], 0, lru.hits[-1]))
    gains = values - np.interp(known, *lru)
    sizes = np.union1d(known, np.geomspace(known[0], known[-1], _POINTS).round())
    between = np.interp(sizes, *lru) + np.interp(np.log(sizes), np.log(known), gains)
    lowest = values[np.searchsorted(known, sizes, side="right") - 1]
    highest = values[np.searchsorted(known, sizes)]
    rising = np.maximum.accumulate(np.clip(between, lowest, highest))
    return np.append(0, sizes), np.append(0, rising)


def _next_size(hits: dict[int, float]) -> int | None:
    """Return the middle of the interval in which interpolation can be the most wrong."""
    intervals = [(low, high) for low, high in pairwise(sorted(hits)) if high - low > 1]
    if not intervals:
        return None

    def area(interval: tuple[int, int]) -> float:
        low, high = interval
        return abs(hits[high] - hits[low]) * math.log(high / low)

    low, high = max(intervals, key=area)
    return math.ceil(math.sqrt(low * high))


class _Sample:
    """The requests that are replayed: all of a short log, and whole conversations of a long one."""

    def __init__(self, replay: Replay, times_ms: Floats | None) -> None:
        tree = self._tree = merge_extensions(_runs(replay))
        if times_ms is None:
            times_ms = _GAP_MS * np.arange(len(tree.leaf), dtype=np.float64)
        chosen = _choose(tree)
        self._requests = [(tree.leaf[at], tree.reach[at], int(times_ms[at])) for at in chosen]
        self._share = float(replay.blocks[chosen].sum() / replay.blocks.sum())

    def hits(self, size: int, lru_hits: float) -> float:
        """Return the policy's hits on the whole log, given those of LRU at the same size."""
        if self._share == 1:
            return self._hits(size, POLICIES[DEFAULT_EVICTION]())
        if not (capacity := round(size * self._share)):
            return lru_hits
        gain = self._hits(capacity, POLICIES[DEFAULT_EVICTION]()) - self._hits(capacity, RadixLru())
        return lru_hits + gain / self._share

    def _hits(self, capacity: int, policy: EvictionPolicy) -> int:
        cache = Cache(self._tree, capacity, policy)
        return sum(cache.request(*request) for request in self._requests)


def _runs(replay: Replay) -> Runs:
    """Return the prefix tree of a log.

    The blocks that a request was the first to have are its *branch*. A branch is cut into runs
    wherever a later request ends in it or leaves it.
    """
    blocks, hits = replay.blocks, replay.hits
    stride = int(blocks.max()) + 1
    # A position is the number of a branch and a depth, as one number.
    forks = np.where(hits > 0, _branches(replay) * stride + hits, -1)
    tips = np.where(blocks > hits, np.arange(len(blocks)) * stride + blocks, forks)
    ends = np.union1d(forks[forks >= 0], tips[tips >= 0])

    def run_at(positions: Ints) -> Ints:
        return np.where(positions >= 0, np.searchsorted(ends, positions), -1)

    branch, depth = np.divmod(ends, stride)
    is_first = np.diff(branch, prepend=-1) > 0
    start = np.where(is_first, hits[branch], np.roll(depth, 1))
    return Runs(
        parent=np.where(is_first, run_at(forks)[branch], np.arange(len(ends)) - 1).tolist(),
        length=(depth - start).tolist(),
        start=start.tolist(),
        is_partial=[False] * len(ends),
        leaf=run_at(tips).tolist(),
        reach=blocks.tolist(),
    )


def _branches(replay: Replay) -> Ints:
    """Return for each request the first one that had its last hit block, or -1."""
    hits, branches = replay.hits.tolist(), list[int]()
    for request, source in enumerate(replay.sources.tolist()):
        branch = source
        while branch >= 0 and hits[branch] >= hits[request]:
            branch = branches[branch]
        branches.append(branch)
    return np.array(branches, np.int64)


def _choose(tree: Runs) -> list[int]:
    """Return the requests of randomly chosen conversations, as many as `STEPS_MAX` allows."""
    path_runs = [0] * len(tree.parent)
    for run, parent in enumerate(tree.parent):
        path_runs[run] = 1 if parent < 0 else path_runs[parent] + 1
    leaves = np.array(tree.leaf)
    requests = np.flatnonzero(leaves >= 0)
    leaves = leaves[requests]
    steps = _REQUEST_STEPS + np.array(path_runs)[leaves]
    roots = _conversation_roots(tree, np.bincount(leaves, steps, len(path_runs)))[leaves]
    # A request that ends within a shared prefix is a conversation of its own.
    conversations = np.where(roots >= 0, roots, len(path_runs) + requests)
    costs = np.bincount(conversations, steps)
    shuffled = np.random.default_rng(0).permutation(len(costs))
    chosen = shuffled[np.cumsum(costs[shuffled]) <= STEPS_MAX]
    numbers: list[int] = requests[np.isin(conversations, chosen)].tolist()
    return numbers


def _conversation_roots(tree: Runs, steps: NDArray[np.number]) -> Ints:
    """Return for each run the first run of its conversation, or -1 within a shared prefix.

    `steps` are those of the requests that end at each run. A prefix is shared if the requests
    that have it are too many for one conversation.
    """
    below = steps.tolist()
    for run in reversed(range(len(below))):
        if (parent := tree.parent[run]) >= 0:
            below[parent] += below[run]
    roots = [-1] * len(below)
    for run, parent in enumerate(tree.parent):
        if parent >= 0 and roots[parent] >= 0:
            roots[run] = roots[parent]
        elif below[run] <= STEPS_MAX / _CONVERSATIONS_MIN:
            roots[run] = run
    return np.array(roots, np.int64)
