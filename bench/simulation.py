"""Replays a trace against an eviction policy or the offline optimum.

The metric is the *prefix-hit token ratio*: the share of all prompt tokens that were in a contiguous
cached prefix when their request arrived.
"""

from __future__ import annotations

import heapq
import time
from dataclasses import dataclass

from bench.prefix_tree import Trace, runs
from kvorum.node.engine.eviction.policy import EvictionPolicy
from kvorum.tools.plan.simulation import Cache, Runs, merge_extensions


@dataclass(frozen=True)
class Score:
    """The result of one replay.

    Attributes:
        token_hit_ratio: prefix-hit tokens over all tokens of the measured requests.
        raw_hit_blocks: cached blocks of the measured requests, including those after a gap.
        prefix_hit_blocks: cached blocks whose whole prefix was cached.
        us_per_request: CPU time of the simulation loop, in microseconds per request.
    """

    token_hit_ratio: float
    raw_hit_blocks: int
    prefix_hit_blocks: int
    us_per_request: float


def simulate(trace: Trace, capacity: int, policy: EvictionPolicy, warm: int = 0) -> Score:
    """Replay a trace; the first `warm` requests warm the cache and are not scored."""
    tree = merge_extensions(runs(trace))
    cache = Cache(tree, capacity, policy)
    times, tokens, size = trace.ts_ms.tolist(), trace.input_tokens.tolist(), trace.block_tokens
    hit_tokens = hit_blocks = 0
    began = time.process_time()
    for index, (leaf, now_ms) in enumerate(zip(tree.leaf, times, strict=True)):
        hits = cache.request(leaf, tree.reach[index], now_ms) if leaf >= 0 else 0
        if index >= warm:
            hit_tokens += min(hits * size, tokens[index])
            hit_blocks += hits
    spent_s = time.process_time() - began
    total = sum(tokens[warm:])
    return Score(
        hit_tokens / total if total else 0.0,
        hit_blocks,
        hit_blocks,
        spent_s / max(len(times), 1) * 1e6,
    )


def optimum(trace: Trace, capacity: int, warm: int = 0) -> Score:
    """Replay a trace, always evicting the block whose next use is furthest in the future.

    This is Belady's algorithm (IBM Systems Journal 5/2, 1966) on the tree. A block's next use is
    never later than that of its descendants, so evicting deeper blocks first on ties keeps prefixes
    intact and raw hits equal prefix hits. Blocks that are never used again are evicted first.
    Warm-up requests do not count as uses; they only determine which blocks can be cached at the
    start.
    """
    tree = runs(trace)
    next_use = _next_uses(tree, warm)
    times, tokens, size = trace.ts_ms.tolist(), trace.input_tokens.tolist(), trace.block_tokens
    present = [0] * len(tree.length)
    wanted = [0] * len(tree.length)
    heap: list[tuple[int, int, int]] = []
    used = hit_tokens = raw = prefix = 0
    began = time.process_time()
    for index, leaf in enumerate(tree.leaf):
        path, row = [], leaf
        while row >= 0:
            path.append(row)
            row = tree.parent[row]
        if index >= warm:
            hits = 0
            for row in reversed(path):
                hits += present[row]
                if present[row] < tree.length[row]:
                    break
            raw += sum(present[row] for row in path)
            prefix += hits
            hit_tokens += min(hits * size, tokens[index])
        for row, then in zip(path, next_use[index], strict=True):
            wanted[row] = then
            used += tree.length[row] - present[row]
            present[row] = tree.length[row]
            heapq.heappush(heap, (-then, -tree.start[row], row))
        while used > capacity:
            then, _, row = heap[0]
            if wanted[row] != -then or not present[row]:
                heapq.heappop(heap)
                continue
            cut = min(present[row], used - capacity)
            present[row] -= cut
            used -= cut
    spent_s = time.process_time() - began
    total = sum(tokens[warm:])
    ratio = hit_tokens / total if total else 0.0
    return Score(ratio, raw, prefix, spent_s / max(len(times), 1) * 1e6)


def _next_uses(tree: Runs, warm: int) -> list[list[int]]:
    """Return, for each request and each run of its path (leaf first), the next measured use."""
    never = len(tree.leaf) + 1
    coming = [never] * len(tree.length)
    answer: list[list[int]] = [[]] * len(tree.leaf)
    for index in range(len(tree.leaf) - 1, -1, -1):
        row, path = tree.leaf[index], []
        while row >= 0:
            path.append(coming[row])
            if index >= warm:
                coming[row] = index
            row = tree.parent[row]
        answer[index] = path
    return answer
