"""The default eviction policy: evicts the row with the lowest learned reuse rate.

A candidate's *state* combines its use count, its recent gaps between uses (*pace*), its chain
length and whether its conversation abandoned it. `reuse_model` learns a Gittins index for each
state and age; the lowest index is evicted first. Without data the order is LRU.
Four rules matter most:
- An abandoned branch (context compacted or edited) is rarely reused.
- Partial blocks cannot be extended, so `admits` rejects them (in the simulator only).
- A row stored again after eviction resumes its state from a bounded ghost table.
- The most recently used 1/32 of the candidates are evicted last.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from math import inf
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core.structures.columns import fill, scatter
from kvorum.node.engine.eviction.policy import NO_ROW, USES_MAX, UsageTree
from kvorum.node.engine.eviction.reuse_model import (
    AGES,
    FINE_AFTER,
    NO_PACE,
    GittinsTable,
    HazardSampler,
    StateRegistry,
    fine_ages,
    update_pace,
)

_SHARED_PREFIX_FORKS: Final = 8
"""A prefix that has forked so often is shared, and its further forks are new conversations."""
_WINDOW_MAX: Final = 8_192
"""Leaves that are ranked at once, so that the cost does not grow with the cache."""
_QUEUE_SHIFT: Final = 4
"""The worst sixteenth of them is queued for eviction."""
_QUEUE_MIN: Final = 32
# A queue stays valid for one request per 8 sampled rows, which amortises the sampling, and then
# until its first row is 1/16 older, because the index changes on a logarithmic age scale.
_STALE_SHIFT: Final = 3
_OLDER_SHIFT: Final = 4
# Up to this many rows, sorting all is faster than selecting.
_FEW: Final = 64
# With up to 4 times too many tied rows, sorting all is faster than breaking ties.
_EQUALS_SHIFT: Final = 2
_ROW_BITS: Final = 31
_SPAN_MAX_MS: Final = (1 << 32) - 1

_Entry = tuple[float, int, int]
"""Sort key of a queued row: Gittins index, last access time, row number."""
_BEFORE_ALL: Final[_Entry] = (-inf, 0, 0)
# The training interval doubles up to 128 requests, then grows as a quarter of the total.
_LEARN_FIRST: Final = 32
_LEARN_EVERY: Final = 128
_LEARN_EVERY_MAX: Final = 4_096
_HALF_LIFE_REQUESTS: Final = 32_768
_SAMPLE_MAX: Final = 16_384
_GHOSTS_MAX: Final = 16_384
"""Up to twice as many evicted rows are remembered, so a block that returns keeps its history."""
# Recent rows are protected up to 1/32 of all blocks, or 1/8 for a single row.
_FRESH_SHIFT: Final = 5
_FIRST_SHIFT: Final = 3
_FRESH_MAX: Final = 1_024


class Conversations:
    """Groups rows into conversations and tracks each conversation's *tip*, its last used row.

    A prompt that forks away from the tip *abandons* it. A fork within a shared prefix, such as a
    system prompt, starts a new conversation instead. The shared prefix is the tree's root, and
    extends along its first chain to any row with eight forks.
    A conversation is identified by its first row, which is dropped last, so it needs no object.
    """

    def __init__(self) -> None:
        self._of = array("I")
        self._place = array("I")
        self._forks = bytearray()
        self._tips = array("i")
        # Length of the shared prefix, for root conversations where it extends past the root.
        self._shared_prefix: dict[int, int] = {}

    def store(self, parent_row: int, rows: Sequence[int]) -> int:
        """Record a chain of new rows below `parent_row`; return the abandoned row or `NO_ROW`."""
        places = self._place
        if parent_row == NO_ROW:
            number, place, tip = rows[0], 0, NO_ROW
        else:
            number, place = self._of[parent_row], places[parent_row]
            tip = self._tips[number]
            if tip != parent_row and self._is_shared_prefix(number, parent_row):
                number, tip = rows[0], NO_ROW
            place += 1
        if max(rows) >= len(places):
            self._grow(max(rows) + 1)
        fill((self._of,), rows, number)
        fill((self._forks,), rows, 0)
        scatter(places, rows, range(place, place + len(rows)))
        self._tips[number] = rows[-1]
        return NO_ROW if tip == parent_row else tip

    def use(self, row: int) -> int:
        """Record that a prompt ended at `row`; return the abandoned row or `NO_ROW`."""
        number = self._of[row]
        tip = self._tips[number]
        if tip == row or self._place[row] <= self._shared_prefix.get(number, 0):
            return NO_ROW
        self._tips[number] = row
        return tip

    def drop(self, row: int, parent_row: int) -> bool:
        """Forget a row; return whether its parent is in the same conversation."""
        number = self._of[row]
        is_same = parent_row != NO_ROW and self._of[parent_row] == number
        if self._tips[number] == row:
            self._tips[number] = parent_row if is_same else NO_ROW
        if parent_row == NO_ROW:
            self._shared_prefix.pop(number, None)
        return is_same

    def _is_shared_prefix(self, number: int, row: int) -> bool:
        """Count a fork at `row`; return whether `row` is within the shared prefix."""
        if self._place[number]:  # not a root conversation
            return False
        if self._place[row] <= self._shared_prefix.get(number, 0):
            return True
        self._forks[row] += 1
        if self._forks[row] < _SHARED_PREFIX_FORKS:
            return False
        self._shared_prefix[number] = self._place[row]
        return True

    def _grow(self, rows: int) -> None:
        more = max(rows, len(self._of) + (len(self._of) >> 4), 256) - len(self._of)
        for column in (self._of, self._place, self._tips):
            column.frombytes(bytes(more * column.itemsize))
        self._forks.extend(bytes(more))


class _Queue:
    """The next victims of one namespace or of all.

    Attributes:
        entries: a heap that may contain stale entries.
        threshold: the largest sampled entry; later rows join only if they sort before it.
        ranked_ms: the time of all entries' indexes. They fall with age, so a row that was ranked
            later would overtake older ones.
        until_request: the queue is stale from this request on,
        until_ms: but not before this time.
        cursor: where the next sample starts.
    """

    __slots__ = ("cursor", "entries", "ranked_ms", "threshold", "until_ms", "until_request")

    def __init__(self) -> None:
        self.entries: list[_Entry] = []
        self.threshold = _BEFORE_ALL
        self.ranked_ms = 0
        self.until_request = 0
        self.until_ms = 0
        self.cursor = 0

    def join(self, place: _Entry) -> None:
        """Add an entry; reset the queue if it grows without evictions."""
        heappush(self.entries, place)
        if len(self.entries) > _WINDOW_MAX:
            self.clear()

    def clear(self) -> None:
        """Empty the queue until the next sample."""
        self.entries.clear()
        self.threshold = _BEFORE_ALL


class CandidatePool:
    """Unordered candidates per namespace, with victim selection by sampling.

    The index changes with age, so no total order is kept. Up to 8,192 candidates are sampled and
    the lowest 1/16 are queued until the queue is empty or stale. The cost per victim is therefore
    independent of the number of candidates.
    """

    def __init__(self, usage: UsageTree, indices: array[float]) -> None:
        self._usage = usage
        self._used_ms = usage.used_ms
        self._ns_id = usage.ns_id
        self._indices = indices
        self._first = array("I")  # offset of the row's state in the index table
        self._at = array("i")
        self._rows: dict[int, array[int]] = {}
        self._all = _Queue()
        self._queues: dict[int, _Queue] = {}

    def __len__(self) -> int:
        return sum(map(len, self._rows.values()))

    def __contains__(self, row: int) -> bool:
        return row < len(self._at) and self._at[row] >= 0

    def grow(self, more: int) -> None:
        """Extend the columns by `more` rows."""
        self._at += array("i", [NO_ROW]) * more
        self._first.frombytes(bytes(more * self._first.itemsize))

    def add(self, row: int, state: int) -> None:
        """Add a candidate, and queue it if it sorts before a queued row."""
        ns_id, used_ms = self._ns_id[row], self._used_ms[row]
        if ns_id not in self._rows:
            self._rows[ns_id] = array("I")
        rows = self._rows[ns_id]
        self._at[row] = len(rows)
        rows.append(row)
        first = self._first[row] = state * AGES
        for queue in (self._all, self._queues[ns_id]) if ns_id in self._queues else (self._all,):
            age = bisect_right(FINE_AFTER, queue.ranked_ms - used_ms)
            if (place := (self._indices[first + age], used_ms, row)) < queue.threshold:
                queue.join(place)

    def remove(self, row: int) -> None:
        """Remove a candidate."""
        ns_id, at = self._ns_id[row], self._at
        rows = self._rows[ns_id]
        last = rows.pop()
        if last != row:
            place = at[last] = at[row]
            rows[place] = last
        elif not rows:
            del self._rows[ns_id]
            self._queues.pop(ns_id, None)
        at[row] = NO_ROW

    def invalidate(self) -> None:
        """Clear the queues after the index table changed."""
        for queue in (self._all, *self._queues.values()):
            queue.clear()

    def lowest(self, ns_id: int | None, now_ms: int) -> int | None:
        """Return the candidate with the lowest index in one namespace, or in all."""
        if ns_id is None and self._rows:
            queue = self._all
        elif ns_id in self._rows:
            queue = self._queues.get(ns_id) or self._queues.setdefault(ns_id, _Queue())
        else:
            return None
        if now_ms < queue.until_ms or self._usage.now < queue.until_request:
            places = queue.entries
            while places:
                _, used_ms, row = places[0]
                # The row may have been dropped and reused by another namespace.
                is_current = self._at[row] >= 0 and self._used_ms[row] == used_ms
                if is_current and (ns_id is None or self._ns_id[row] == ns_id):
                    return row
                heappop(places)
        self._refill(queue, self._sample(ns_id, queue), now_ms)
        return queue.entries[0][2]

    def _sample(self, ns_id: int | None, queue: _Queue) -> array[int]:
        """Return the next window of candidates."""
        if ns_id is not None:
            rows = self._rows[ns_id]
        elif len(self._rows) == 1:
            (rows,) = self._rows.values()
        else:
            rows = array("I", b"".join(self._rows.values()))
        if len(rows) <= _WINDOW_MAX:
            return rows
        start = queue.cursor % len(rows)
        queue.cursor = start + _WINDOW_MAX
        return rows[start : queue.cursor]

    def _refill(self, queue: _Queue, rows: array[int], now_ms: int) -> None:
        is_few = len(rows) <= _FEW
        places = self._entries(rows, now_ms) if is_few else self._lowest_entries(rows, now_ms)
        places.sort()
        queue.entries, queue.threshold, queue.ranked_ms = places, places[-1], now_ms
        queue.until_request = self._usage.now + 1 + (len(rows) >> _STALE_SHIFT)
        queue.until_ms = now_ms + ((now_ms - places[0][1]) >> _OLDER_SHIFT)

    def _entries(self, rows: array[int], now_ms: int) -> list[_Entry]:
        """Return the queue entries of all `rows`."""
        used, first, indices = self._used_ms, self._first, self._indices
        return [
            (indices[first[row] + bisect_right(FINE_AFTER, now_ms - used[row])], used[row], row)
            for row in rows
        ]

    def _lowest_entries(self, many: array[int], now_ms: int) -> list[_Entry]:
        """Return the queue entries of the rows with the lowest index."""
        rows = np.array(many, np.int64)
        count = max(_QUEUE_MIN, len(rows) >> _QUEUE_SHIFT)
        used = np.frombuffer(self._used_ms, np.int64)[rows]
        cells = fine_ages(now_ms - used) + np.frombuffer(self._first, np.uint32)[rows]
        index = np.frombuffer(self._indices)[cells]
        (chosen,) = (index <= np.partition(index, count - 1)[count - 1]).nonzero()
        if len(chosen) > count << _EQUALS_SHIFT:
            chosen = _least(index, used, rows, count)
        columns = index[chosen].tolist(), used[chosen].tolist(), rows[chosen].tolist()
        return list(zip(*columns, strict=True))


def _least(
    index: NDArray[np.float64], used: NDArray[np.int64], rows: NDArray[np.int64], count: int
) -> NDArray[np.intp]:
    """Return the positions of the `count` lowest rows; ties go to the least recently used."""
    limit = np.partition(index, count - 1)[count - 1]
    below, equal = np.flatnonzero(index < limit), np.flatnonzero(index == limit)
    wanted = count - len(below)
    if wanted < len(equal):
        since = np.minimum(used[equal] - used[equal].min(), _SPAN_MAX_MS)
        order = since << _ROW_BITS | rows[equal]
        equal = equal[np.argpartition(order, wanted)[:wanted]]
    return np.concatenate([below, equal])


class LearnedPolicy:
    """The `EvictionPolicy` described in the module docstring."""

    def __init__(self) -> None:
        self._usage = UsageTree()
        self._conversations = Conversations()
        self._sampler = HazardSampler(0, _SAMPLE_MAX)
        self._indices = GittinsTable(self._sampler)
        self._states = StateRegistry(self._indices.add)
        self._key = array("Q")
        self._abandoned = bytearray()
        self._pace = array("H")
        self._depth = array("I")
        # Ghost tables: last access, use count and pace of dropped rows, by key.
        self._ghosts: dict[int, tuple[int, int, int]] = {}
        self._old_ghosts: dict[int, tuple[int, int, int]] = {}
        self._fresh: OrderedDict[int, int] = OrderedDict()
        self._fresh_blocks = 0
        self._blocks = 0
        self._pool = CandidatePool(self._usage, self._indices.values)
        self._learn_at = _LEARN_FIRST
        self._learning: Iterator[bool] | None = None

    def __len__(self) -> int:
        return len(self._fresh) + len(self._pool)

    def __contains__(self, row: int) -> bool:
        return row in self._fresh or row in self._pool

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002  # interface
        """Admit full blocks only."""
        return not is_partial

    def store(
        self, now_ms: int, ns_id: int, parent_row: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Record new rows, restoring the state of any found in the ghost tables."""
        usage, pace = self._usage, NO_PACE
        if parent_row != NO_ROW and usage.last_child[parent_row] == NO_ROW:
            pace = self._pace[parent_row]
            self._sampler.cancel(self._key[parent_row])
        usage.store(now_ms, ns_id, parent_row, rows)
        if len(self._key) < len(usage.parent_row):
            self._grow(len(usage.parent_row) - len(self._key))
        if parent_row == NO_ROW and usage.now >= self._learn_at:
            self._learn(now_ms)
        over = self._conversations.store(parent_row, rows)
        if over != NO_ROW:
            self._abandon(over)
        scatter(self._key, rows, keys)
        fill((self._abandoned,), rows, 0)
        self._sampler.use_many(keys, now_ms)
        if self._ghosts.keys().isdisjoint(keys) and self._old_ghosts.keys().isdisjoint(keys):
            fill((self._pace,), rows, pace)
            return
        for row, key in zip(rows, keys, strict=True):
            if remembered := self._ghosts.pop(key, None) or self._old_ghosts.pop(key, None):
                used_ms, uses, pace = remembered
                pace = update_pace(pace, now_ms - used_ms)
                usage.uses[row] = usage.known[row] = uses + 1 if uses < USES_MAX else uses
            self._pace[row] = pace

    def link(self, row: int, parent_row: int) -> None:
        """Attach a segment, which joins the conversation before it, or detach it."""
        usage = self._usage
        chain = usage.chain(row)
        if parent_row != NO_ROW and usage.last_child[parent_row] == NO_ROW:
            self._sampler.cancel(self._key[parent_row])
            for one in chain:
                self._pace[one] = self._pace[parent_row] or self._pace[one]
        usage.link(row, parent_row)
        over = self._conversations.store(parent_row, chain)
        if over != NO_ROW:
            self._abandon(over)
        if chain[-1] in self._pool:
            self._sampler.cancel(self._key[chain[-1]])
            self._pool.remove(chain[-1])
            self._add_to_pool(chain[-1])

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        """Record an access; a different previous tip of its conversation becomes abandoned."""
        usage = self._usage
        self._sampler.use(self._key[row], now_ms)
        is_tip = usage.last_child[row] == NO_ROW
        if is_tip:
            self._pace[row] = update_pace(self._pace[row], now_ms - usage.used_ms[row])
        usage.use(now_ms, row)
        if usage.now >= self._learn_at:
            self._learn(now_ms)
        self._abandoned[row] = False
        if is_end or is_tip:
            over = self._conversations.use(row)
            if over != NO_ROW:
                self._abandon(over)

    def insert(self, row: int, depth: int) -> None:
        """Add a candidate; one used by the current request is protected for a while."""
        usage = self._usage
        self._depth[row] = depth
        self._blocks += depth
        if usage.stamp[row] != usage.now:
            self._add_to_pool(row)
            return
        fresh = self._fresh
        fresh[row] = depth
        self._fresh_blocks += depth
        while self._fresh_blocks << _FRESH_SHIFT > self._blocks or len(fresh) > _FRESH_MAX:
            if len(fresh) == 1 and self._fresh_blocks << _FIRST_SHIFT <= self._blocks:
                break
            oldest, blocks = fresh.popitem(last=False)
            self._fresh_blocks -= blocks
            self._add_to_pool(oldest)

    def remove(self, row: int) -> None:
        """Remove a candidate."""
        self._blocks -= self._depth[row]
        if row in self._fresh:
            self._fresh_blocks -= self._fresh.pop(row)
        else:
            self._pool.remove(row)

    def drop(self, row: int) -> None:
        """Add the row to the ghost table and pass its state to its parent."""
        usage = self._usage
        self._ghosts[self._key[row]] = usage.used_ms[row], usage.uses[row], self._pace[row]
        if len(self._ghosts) >= _GHOSTS_MAX:
            self._old_ghosts, self._ghosts = self._ghosts, {}
        parent_row = usage.parent_row[row]
        if (
            self._conversations.drop(row, parent_row)
            and usage.stamp[row] >= usage.stamp[parent_row]
        ):
            self._pace[parent_row] = self._pace[row] or self._pace[parent_row]
            self._abandoned[parent_row] = self._abandoned[row]
        usage.drop(row)

    def victims(self, now_ms: int, ns_id: int | None = None) -> Iterator[int]:
        """Yield candidates by ascending index, and the protected recent rows last."""
        self._usage.now_ms = now_ms
        while True:
            row = self._pool.lowest(ns_id, now_ms)
            if row is None and (row := self._oldest_fresh(ns_id)) is None:
                return
            yield row

    def _oldest_fresh(self, ns_id: int | None) -> int | None:
        spaces = self._usage.ns_id
        return next((row for row in self._fresh if ns_id is None or spaces[row] == ns_id), None)

    def _add_to_pool(self, row: int) -> None:
        usage = self._usage
        state = self._states.of(
            self._abandoned[row], usage.uses[row], self._pace[row], self._depth[row]
        )
        self._sampler.enter(self._key[row], state, usage.used_ms[row], usage.now_ms)
        self._pool.add(row, state)

    def _abandon(self, row: int) -> None:
        if self._abandoned[row]:
            return
        self._abandoned[row] = True
        if row in self._pool:
            self._pool.remove(row)
            self._add_to_pool(row)

    def _learn(self, now_ms: int) -> None:
        """Run one training step; after the last step, schedule the next round."""
        if self._learning is None:
            self._learning = self._indices.learn(now_ms)
        if not next(self._learning, False):
            self._learning = None
            requests = min(self._learn_at, max(_LEARN_EVERY, self._learn_at // 4), _LEARN_EVERY_MAX)
            self._learn_at += requests
            self._sampler.decay(0.5 ** (requests / _HALF_LIFE_REQUESTS))
            self._pool.invalidate()

    def _grow(self, more: int) -> None:
        self._pool.grow(more)
        self._abandoned.extend(bytes(more))
        for column in (self._key, self._pace, self._depth):
            column.frombytes(bytes(more * column.itemsize))
