"""A cache without payload or placement, which replays requests through a real eviction policy.

It holds *runs*: sequences of blocks that every request uses either entirely or not at all. So the
cost of a request does not depend on the length of its prompt.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvorum.node.engine.eviction.policy import EvictionPolicy

_SPACE: Final = 0


@dataclass(frozen=True)
class Runs:
    """A trace's tree with runs instead of blocks.

    Attributes:
        parent: each run's parent, which has a smaller index; -1 for none.
        length: blocks in each run.
        start: blocks that precede each run in its chain.
        is_partial: whether each run is a single incomplete block.
        leaf: each request's last run; -1 for none.
        reach: each request's length in blocks.
    """

    parent: list[int]
    length: list[int]
    start: list[int]
    is_partial: list[bool]
    leaf: list[int]
    reach: list[int]


def merge_extensions(tree: Runs) -> Runs:
    """Merge a run with its only child if the child is first used after the run's last request.

    All cached blocks of a merged run then have the same last-use time. A simulation that allows the
    last run of a branch to be partly cached therefore stays exact, with far fewer runs.
    """
    count = len(tree.length)
    never = len(tree.leaf)
    first, last_end = [never] * count, [-1] * count
    for index, run in enumerate(tree.leaf):
        if run >= 0:
            first[run] = min(first[run], index)
            last_end[run] = index
    children = [0] * count
    for run in range(count - 1, -1, -1):
        above = tree.parent[run]
        if above >= 0:
            first[above] = min(first[above], first[run])
            children[above] += 1
    joined = [-1] * count
    parent: list[int] = []
    length: list[int] = []
    start: list[int] = []
    is_partial: list[bool] = []
    for run, above in enumerate(tree.parent):
        grows = above >= 0 and children[above] == 1 and not tree.is_partial[run]
        if grows and last_end[above] < first[run]:
            joined[run] = joined[above]
            length[joined[run]] += tree.length[run]
            continue
        joined[run] = len(parent)
        parent.append(-1 if above < 0 else joined[above])
        length.append(tree.length[run])
        start.append(tree.start[run])
        is_partial.append(tree.is_partial[run])
    leaf = [-1 if run < 0 else joined[run] for run in tree.leaf]
    return Runs(parent, length, start, is_partial, leaf, tree.reach)


class Cache:
    """Tracks the cached blocks of a tree. Only the last run of a branch may be partly cached."""

    def __init__(self, tree: Runs, capacity: int, policy: EvictionPolicy) -> None:
        self._parent, self._start, self._length = tree.parent, tree.start, tree.length
        self._is_partial = tree.is_partial
        self._capacity = capacity
        self._policy = policy
        self._present = [0] * len(tree.length)
        self._children = [0] * len(tree.length)
        self.used = 0

    def request(self, leaf: int, reach: int, now_ms: int) -> int:
        """Serve a request, cache its new blocks and evict; return the number of blocks hit.

        `leaf` is the request's last run and `reach` its length in blocks.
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
        """Cache the `absent` runs that follow `row`; return the chain's last cached run."""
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
