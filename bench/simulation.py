"""Plays a trace against an eviction policy, and against perfect foresight.

What counts is the *prefix-hit token ratio*: of all tokens of all prompts, the share whose blocks
were present in one piece from the beginning of the prompt when the request came.
"""

from __future__ import annotations

import heapq
import time
from dataclasses import dataclass

from bench.prefix_tree import Runs, Trace, growing, runs
from kvorum.node.engine.eviction.policy import EvictionPolicy

_SPACE = 0


@dataclass(frozen=True)
class Score:
    """What a policy reached.

    Attributes:
        token_hit_ratio: prefix hits of the measured requests, in tokens, over their tokens.
        raw_hit_blocks: blocks of measured requests that were present, whatever was before them.
        prefix_hit_blocks: those of them that had all blocks before them.
        us_per_request: CPU time of the whole simulation loop, in microseconds per request.
    """

    token_hit_ratio: float
    raw_hit_blocks: int
    prefix_hit_blocks: int
    us_per_request: float


class Cache:
    """Which blocks of a tree are present. Only the last run of a branch may be incomplete."""

    def __init__(self, tree: Runs, capacity: int, policy: EvictionPolicy) -> None:
        self._parent, self._start, self._length = tree.parent, tree.start, tree.length
        self._is_partial = tree.is_partial
        self._capacity = capacity
        self._policy = policy
        self._present = [0] * len(tree.length)
        self._children = [0] * len(tree.length)
        self.used = 0

    def request(self, leaf: int, reach: int, now_ms: int) -> int:
        """Serve one request: count its prefix hits, keep what is new, make room.

        Args:
            leaf: the last run of its chain.
            reach: blocks of its chain.
            now_ms: its time.

        Returns:
            the blocks of its chain that were present.
        """
        policy, present, parent = self._policy, self._present, self._parent
        row, absent = leaf, []
        while row >= 0 and not present[row]:
            absent.append(row)
            row = parent[row]
        hits = 0
        if row >= 0:
            known = self._start[row] + present[row]
            hits = min(reach, known)
            if not self._children[row]:
                policy.remove(row)
            policy.use(now_ms, row, is_end=hits == reach)
            if known < reach:
                self._fill(row, reach)
        if absent:
            row = self._keep(row, absent, reach, now_ms)
        if row >= 0 and not self._children[row]:
            policy.insert(row, self._start[row] + present[row])
        if self.used > self._capacity:
            self._make_room(now_ms)
        return hits

    def _fill(self, row: int, reach: int) -> None:
        wanted, length = reach - self._start[row], self._length[row]
        wanted = min(wanted, length)
        if wanted > self._present[row]:
            self.used += wanted - self._present[row]
            self._present[row] = wanted

    def _keep(self, row: int, absent: list[int], reach: int, now_ms: int) -> int:
        """Store what is new behind `row`; return the last row of the chain that is there then."""
        last, children = absent[0], self._children
        if not self._policy.admits(reach - self._start[last], is_partial=self._is_partial[last]):
            del absent[0]
            if not absent:
                return row
        absent.reverse()
        self._policy.store(now_ms, _SPACE, row, absent, absent)
        if row >= 0:
            children[row] += 1
        for one in absent:
            self._fill(one, reach)
            children[one] = 1
        children[absent[-1]] = 0
        return absent[-1]

    def _make_room(self, now_ms: int) -> None:
        policy, present, children = self._policy, self._present, self._children
        spare = self.used - self._capacity
        for row in policy.victims(now_ms):
            if present[row] > spare:
                present[row] -= spare
                spare = 0
                break
            spare -= present[row]
            present[row] = 0
            policy.remove(row)
            policy.drop(row)
            parent_row = self._parent[row]
            if parent_row >= 0:
                children[parent_row] -= 1
                if not children[parent_row]:
                    policy.insert(parent_row, self._start[parent_row] + present[parent_row])
            if not spare:
                break
        self.used = self._capacity + spare


def simulate(trace: Trace, capacity: int, policy: EvictionPolicy, warm: int = 0) -> Score:
    """Play a trace; the first `warm` requests teach the cache and do not count."""
    tree = growing(runs(trace))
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
    """Play a trace with perfect foresight: always let go what is wanted again last.

    Belady's rule (IBM Systems Journal 5/2, 1966) on the tree. A block is wanted no later than the
    blocks that continue it, so letting the deeper go first at equal times breaks no prefix, and
    what is best for single blocks is best for prefixes: raw hits equal prefix hits. Blocks that
    are never wanted again are not kept. What is wanted by requests that do not count is worth
    nothing, so those only say which blocks may be there when the measured ones begin.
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
    """For each request and each run of its path, last run first: the measured request after it."""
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
