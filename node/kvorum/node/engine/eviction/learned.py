"""The default eviction policy: evicts the row with the lowest learned reuse rate.

A candidate's *state* combines its use count, its recent gaps between uses (*pace*), its chain
length and whether its conversation abandoned it. `reuse_model` learns a Gittins index for each
state and age; the lowest index is evicted first. Without data the order is LRU.
Four rules matter most:
- An abandoned branch (context compacted or edited) is rarely reused.
- Partial blocks cannot be extended, so they are not admitted.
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

from kvorum.node.engine.eviction.policy import NO_ROW, USES_MAX, UsageTree
from kvorum.node.engine.eviction.reuse_model import (
    AGES,
    FINE_AFTER,
    NO_PACE,
    GittinsTable,
    ReuseSampler,
    StateRegistry,
    fine_ages,
    update_pace,
)

_SHARED_PREFIX_FORKS: Final = 8
_WINDOW_MAX: Final = 8_192
_QUEUE_SHIFT: Final = 4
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
# The training interval doubles up to 1,024 requests, then grows as a quarter of the total.
_LEARN_FIRST: Final = 32
_LEARN_EVERY: Final = 1_024
_LEARN_EVERY_MAX: Final = 4_096
_HALF_LIFE_REQUESTS: Final = 32_768
_SAMPLE_MAX: Final = 16_384
_GHOSTS_MAX: Final = 16_384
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
        self._opening: dict[int, int] = {}

    def store(self, above: int, rows: Sequence[int]) -> int:
        """Record a chain of new rows below `parent_row`; return the abandoned row or `NO_ROW`."""
        places = self._place
        if above == NO_ROW:
            number, place, tip = rows[0], 0, NO_ROW
        else:
            number, place = self._of[above], places[above]
            tip = self._tips[number]
            if tip != above and self._is_opening(number, above):
                number, tip = rows[0], NO_ROW
            place += 1
        for row in rows:
            if row >= len(places):
                self._grow(row + 1)
            self._of[row] = number
            self._forks[row] = 0
            places[row] = place
            place += 1
        self._tips[number] = rows[-1]
        return NO_ROW if tip == above else tip

    def use(self, row: int) -> int:
        """Record that a prompt ended at `row`; return the abandoned row or `NO_ROW`."""
        number = self._of[row]
        tip = self._tips[number]
        if tip == row or self._place[row] <= self._opening.get(number, 0):
            return NO_ROW
        self._tips[number] = row
        return tip

    def drop(self, row: int, above: int) -> bool:
        """Forget a row; return whether its parent is in the same conversation."""
        number = self._of[row]
        is_same = above != NO_ROW and self._of[above] == number
        if self._tips[number] == row:
            self._tips[number] = above if is_same else NO_ROW
        if above == NO_ROW:
            self._opening.pop(number, None)
        return is_same

    def _is_opening(self, number: int, row: int) -> bool:
        """Count a fork at `row`; return whether `row` is within the shared prefix."""
        if self._place[number]:  # not a root conversation
            return False
        if self._place[row] <= self._opening.get(number, 0):
            return True
        self._forks[row] += 1
        if self._forks[row] < _SHARED_PREFIX_FORKS:
            return False
        self._opening[number] = self._place[row]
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
        until_request: the queue is stale from this request on,
        until_ms: but not before this time.
        cursor: where the next sample starts.
    """

    __slots__ = ("at", "bar", "places", "until_ms", "until_request")

    def __init__(self) -> None:
        self.places: list[_Entry] = []
        self.bar = _BEFORE_ALL
        self.until_request = 0
        self.until_ms = 0
        self.at = 0

    def join(self, place: _Entry) -> None:
        """Add an entry; reset the queue if it grows without evictions."""
        heappush(self.places, place)
        if len(self.places) > _WINDOW_MAX:
            self.clear()

    def clear(self) -> None:
        """Empty the queue until the next sample."""
        self.places.clear()
        self.bar = _BEFORE_ALL


class CandidatePool:
    """Unordered candidates per namespace, with victim selection by sampling.

    The index changes with age, so no total order is kept. Up to 8,192 candidates are sampled and
    the lowest 1/16 are queued until the queue is empty or stale. The cost per victim is therefore
    independent of the number of candidates.
    """

    def __init__(self, lineage: UsageTree, worths: array[float]) -> None:
        self._lineage = lineage
        self._used_ms = lineage.used_ms
        self._space = lineage.space
        self._worths = worths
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

    def put(self, row: int, state: int, now_ms: int) -> None:
        """Add a candidate, and queue it if it sorts before a queued row."""
        space, used_ms = self._space[row], self._used_ms[row]
        if space not in self._rows:
            self._rows[space] = array("I")
        rows = self._rows[space]
        self._at[row] = len(rows)
        rows.append(row)
        first = self._first[row] = state * AGES
        place = self._worths[first + bisect_right(FINE_AFTER, now_ms - used_ms)], used_ms, row
        if place < self._all.bar:
            self._all.join(place)
        if space in self._queues and place < self._queues[space].bar:
            self._queues[space].join(place)

    def take(self, row: int) -> None:
        """Remove a candidate."""
        space, at = self._space[row], self._at
        rows = self._rows[space]
        last = rows.pop()
        if last != row:
            place = at[last] = at[row]
            rows[place] = last
        elif not rows:
            del self._rows[space]
            self._queues.pop(space, None)
        at[row] = NO_ROW

    def reconsider(self) -> None:
        """Clear the queues after the index table changed."""
        for queue in (self._all, *self._queues.values()):
            queue.clear()

    def least(self, space: int | None, now_ms: int) -> int | None:
        """Return the candidate with the lowest index in one namespace, or in all."""
        if space is None and self._rows:
            queue = self._all
        elif space in self._rows:
            queue = self._queues.get(space) or self._queues.setdefault(space, _Queue())
        else:
            return None
        if now_ms < queue.until_ms or self._lineage.now < queue.until_request:
            places = queue.places
            while places:
                _, used_ms, row = places[0]
                # The row may have been dropped and reused by another namespace.
                is_there = self._at[row] >= 0 and self._used_ms[row] == used_ms
                if is_there and (space is None or self._space[row] == space):
                    return row
                heappop(places)
        self._refill(queue, self._look(space, queue), now_ms)
        return queue.places[0][2]

    def _look(self, space: int | None, queue: _Queue) -> array[int]:
        """Return the next window of candidates."""
        if space is not None:
            rows = self._rows[space]
        elif len(self._rows) == 1:
            (rows,) = self._rows.values()
        else:
            rows = array("I", b"".join(self._rows.values()))
        if len(rows) <= _WINDOW_MAX:
            return rows
        start = queue.at % len(rows)
        queue.at = start + _WINDOW_MAX
        return rows[start : queue.at]

    def _refill(self, queue: _Queue, rows: array[int], now_ms: int) -> None:
        is_few = len(rows) <= _FEW
        places = self._places(rows, now_ms) if is_few else self._least_places(rows, now_ms)
        places.sort()
        queue.places, queue.bar = places, places[-1]
        queue.until_request = self._lineage.now + 1 + (len(rows) >> _STALE_SHIFT)
        queue.until_ms = now_ms + ((now_ms - places[0][1]) >> _OLDER_SHIFT)

    def _places(self, rows: array[int], now_ms: int) -> list[_Entry]:
        """Return the queue entries of all `rows`."""
        used, first, worths = self._used_ms, self._first, self._worths
        return [
            (worths[first[row] + bisect_right(FINE_AFTER, now_ms - used[row])], used[row], row)
            for row in rows
        ]

    def _least_places(self, many: array[int], now_ms: int) -> list[_Entry]:
        """Return the queue entries of the rows with the lowest index."""
        rows = np.array(many, np.int64)
        count = max(_QUEUE_MIN, len(rows) >> _QUEUE_SHIFT)
        used = np.frombuffer(self._used_ms, np.int64)[rows]
        cells = fine_ages(now_ms - used) + np.frombuffer(self._first, np.uint32)[rows]
        worth = np.frombuffer(self._worths)[cells]
        (chosen,) = (worth <= np.partition(worth, count - 1)[count - 1]).nonzero()
        if len(chosen) > count << _EQUALS_SHIFT:
            chosen = _least(worth, used, rows, count)
        columns = worth[chosen].tolist(), used[chosen].tolist(), rows[chosen].tolist()
        return list(zip(*columns, strict=True))


def _least(
    worth: NDArray[np.float64], used: NDArray[np.int64], rows: NDArray[np.int64], count: int
) -> NDArray[np.intp]:
    """Return the positions of the `count` lowest rows; ties go to the least recently used."""
    limit = np.partition(worth, count - 1)[count - 1]
    below, equal = np.flatnonzero(worth < limit), np.flatnonzero(worth == limit)
    wanted = count - len(below)
    if wanted < len(equal):
        since = np.minimum(used[equal] - used[equal].min(), _SPAN_MAX_MS)
        order = since << _ROW_BITS | rows[equal]
        equal = equal[np.argpartition(order, wanted)[:wanted]]
    return np.concatenate([below, equal])


class LearnedPolicy:
    """The `EvictionPolicy` described in the module docstring."""

    def __init__(self) -> None:
        self._lineage = UsageTree()
        self._conversations = Conversations()
        self._returns = ReuseSampler(0, _SAMPLE_MAX)
        self._worths = GittinsTable(self._returns)
        self._states = StateRegistry(self._worths.add)
        self._key = array("Q")
        self._passed = bytearray()
        self._pace = array("H")
        self._depth = array("I")
        # Ghost tables: last access, use count and pace of dropped rows, by key.
        self._memory: dict[int, tuple[int, int, int]] = {}
        self._faded: dict[int, tuple[int, int, int]] = {}
        self._fresh: OrderedDict[int, int] = OrderedDict()
        self._fresh_blocks = 0
        self._blocks = 0
        self._pool = CandidatePool(self._lineage, self._worths.values)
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
        self, now_ms: int, space: int, above: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Record new rows, restoring the state of any found in the ghost tables."""
        lineage, pace = self._lineage, NO_PACE
        if above != NO_ROW and lineage.heir[above] == NO_ROW:
            pace = self._pace[above]
            self._returns.cancel(self._key[above])
        lineage.store(now_ms, space, above, rows)
        if len(self._key) < len(lineage.above):
            self._grow(len(lineage.above) - len(self._key))
        if above == NO_ROW and lineage.now >= self._learn_at:
            self._learn(now_ms)
        over = self._conversations.store(above, rows)
        if over != NO_ROW:
            self._pass_over(over)
        for at, row in enumerate(rows):
            key = self._key[row] = keys[at]
            self._returns.use(key, now_ms)
            if remembered := self._memory.pop(key, None) or self._faded.pop(key, None):
                used_ms, uses, pace = remembered
                pace = update_pace(pace, now_ms - used_ms)
                lineage.uses[row] = lineage.known[row] = uses + 1 if uses < USES_MAX else uses
            self._pace[row] = pace
            self._passed[row] = False

    def link(self, row: int, above: int) -> None:
        """Attach a segment, which joins the conversation before it, or detach it."""
        lineage = self._lineage
        chain = lineage.chain(row)
        if above != NO_ROW and lineage.heir[above] == NO_ROW:
            self._returns.cancel(self._key[above])
            for one in chain:
                self._pace[one] = self._pace[above] or self._pace[one]
        lineage.link(row, above)
        over = self._conversations.store(above, chain)
        if over != NO_ROW:
            self._pass_over(over)
        if chain[-1] in self._pool:
            self._returns.cancel(self._key[chain[-1]])
            self._pool.take(chain[-1])
            self._shelve(chain[-1])

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        """Record an access; a different previous tip of its conversation becomes abandoned."""
        lineage = self._lineage
        self._returns.use(self._key[row], now_ms)
        is_tip = lineage.heir[row] == NO_ROW
        if is_tip:
            self._pace[row] = update_pace(self._pace[row], now_ms - lineage.used_ms[row])
        lineage.use(now_ms, row)
        if lineage.now >= self._learn_at:
            self._learn(now_ms)
        self._passed[row] = False
        if is_end or is_tip:
            over = self._conversations.use(row)
            if over != NO_ROW:
                self._pass_over(over)

    def insert(self, row: int, depth: int) -> None:
        """Add a candidate; one used by the current request is protected for a while."""
        lineage = self._lineage
        self._depth[row] = depth
        self._blocks += depth
        if lineage.stamp[row] != lineage.now:
            self._shelve(row)
            return
        fresh = self._fresh
        fresh[row] = depth
        self._fresh_blocks += depth
        while self._fresh_blocks << _FRESH_SHIFT > self._blocks or len(fresh) > _FRESH_MAX:
            if len(fresh) == 1 and self._fresh_blocks << _FIRST_SHIFT <= self._blocks:
                break
            oldest, blocks = fresh.popitem(last=False)
            self._fresh_blocks -= blocks
            self._shelve(oldest)

    def remove(self, row: int) -> None:
        """Remove a candidate."""
        self._blocks -= self._depth[row]
        if row in self._fresh:
            self._fresh_blocks -= self._fresh.pop(row)
        else:
            self._pool.take(row)

    def drop(self, row: int) -> None:
        """Add the row to the ghost table and pass its state to its parent."""
        lineage = self._lineage
        self._memory[self._key[row]] = lineage.used_ms[row], lineage.uses[row], self._pace[row]
        if len(self._memory) >= _GHOSTS_MAX:
            self._faded, self._memory = self._memory, {}
        above = lineage.above[row]
        if self._conversations.drop(row, above) and lineage.stamp[row] >= lineage.stamp[above]:
            self._pace[above] = self._pace[row] or self._pace[above]
            self._passed[above] = self._passed[row]
        lineage.drop(row)

    def victims(self, now_ms: int, space: int | None = None) -> Iterator[int]:
        """Yield candidates by ascending index, and the protected recent rows last."""
        self._lineage.now_ms = now_ms
        while True:
            row = self._pool.least(space, now_ms)
            if row is None and (row := self._oldest_fresh(space)) is None:
                return
            yield row

    def _oldest_fresh(self, space: int | None) -> int | None:
        spaces = self._lineage.space
        return next((row for row in self._fresh if space is None or spaces[row] == space), None)

    def _shelve(self, row: int) -> None:
        lineage = self._lineage
        state = self._states.of(
            self._passed[row], lineage.uses[row], self._pace[row], self._depth[row]
        )
        self._returns.enter(self._key[row], state, lineage.used_ms[row], lineage.now_ms)
        self._pool.put(row, state, lineage.now_ms)

    def _pass_over(self, row: int) -> None:
        if self._passed[row]:
            return
        self._passed[row] = True
        if row in self._pool:
            self._pool.take(row)
            self._shelve(row)

    def _learn(self, now_ms: int) -> None:
        """Run one training step; after the last step, schedule the next round."""
        if self._learning is None:
            self._learning = self._worths.learn(now_ms)
        if not next(self._learning, False):
            self._learning = None
            requests = min(self._learn_at, max(_LEARN_EVERY, self._learn_at // 4), _LEARN_EVERY_MAX)
            self._learn_at += requests
            self._returns.fade(0.5 ** (requests / _HALF_LIFE_REQUESTS))
            self._pool.reconsider()

    def _grow(self, more: int) -> None:
        self._pool.grow(more)
        self._passed.extend(bytes(more))
        for column in (self._key, self._pace, self._depth):
            column.frombytes(bytes(more * column.itemsize))
