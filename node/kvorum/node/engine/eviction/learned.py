"""The default policy: keep what, by all that was learned, returns soonest for the room it takes.

A candidate's *state* is what it did so far: how often it was used (a Markov chain over the turns
of a conversation, in octaves), how long it paused of late, how long its chain is, and whether its
conversation has passed it over. `Returns` learns for each state how likely a row of each age is to
be used next, `hazards` turns that into Gittins' index, and the row of the least index goes first.
Nothing is tuned to any traffic: before anything was learned the order is that of LRU.

Four things matter most. A *branch that was passed over*, because its conversation went on another
way, hardly ever returns: the context was compacted or edited. A block that is not full serves no
longer prompt and is not kept. A row that comes back after it was dropped goes on in the state that
it had: a bounded memory of dropped rows sees to it. And the rows used last, a thirty-second of all
candidates, go after all others: what was just stored is there a moment later.

Which rows belong to one conversation, and where each conversation went on last.

All that a prompt stores belongs together, and so does what later prompts store behind it. When a
prompt goes another way than its conversation went before, the end that it leaves is *passed over*:
the context was compacted or edited, or a side question was asked.

Only a fork where prompts begin alike starts a conversation of its own: there prompts of different
users part that have the same instructions or tools, and nobody who sees only prefixes knows
whether the old branch goes on. That is so at the root of a tree, and up to each row of the first
chain from there that has forked eight times.

Candidates, and those of them that are worth least.

Worth changes with age, so not all are kept in order. Now and then some thousand candidates are
looked at together, and the sixteenth of them that is worth least queues for going; a row that comes
later and is worth less than one of those joins them. When the queue is empty or out of date, the
next thousands are looked at. So a victim is the worst of a large sample, of all if there are fewer,
and costs the same however many there are.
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

from kvorum.node.engine.eviction.policy import NOTHING, USES_MAX, Lineage
from kvorum.node.engine.eviction.reuse_model import (
    AGES,
    FINE_AFTER,
    NO_PACE,
    Returns,
    States,
    Worths,
    fine_ages,
    paced,
)

_FORKS_OPENING: Final = 8
_LOOK_MAX: Final = 8_192
_QUEUE_SHIFT: Final = 4
_QUEUE_MIN: Final = 32
# A queue stands for this request and one for each eight rows looked at, which pays for the look;
# and beyond that until its first row is a sixteenth older, since worth goes by octaves of age.
_STALE_SHIFT: Final = 3
_OLDER_SHIFT: Final = 4
# So few all queue: to choose among them takes longer than to sort them.
_FEW: Final = 64
# Up to so many times too many rows of equal worth, it is quicker to sort them all.
_EQUALS_SHIFT: Final = 2
_ROW_BITS: Final = 31
_SPAN_MAX_MS: Final = (1 << 32) - 1

Place = tuple[float, int, int]
"""Of a row that queues: its worth, when it was used, and its number."""
_BEFORE_ALL: Final[Place] = (-inf, 0, 0)
# Requests between learnings double up to 1,024, and are a quarter of all so far once that is more.
_LEARN_FIRST: Final = 32
_LEARN_EVERY: Final = 1_024
_LEARN_EVERY_MAX: Final = 4_096
_HALF_LIFE_REQUESTS: Final = 32_768
_SAMPLE_MAX: Final = 16_384
_MEMORY_MAX: Final = 16_384
# The rows used last are safe, up to a thirty-second of all blocks; one alone, up to an eighth.
_FRESH_SHIFT: Final = 5
_FIRST_SHIFT: Final = 3
_FRESH_MAX: Final = 1_024


class Conversations:
    """Conversations by number, and the row at which each was used last: its tip.

    The number of one is that of its first row, which goes last. So it costs no object: every row
    may be a conversation.
    """

    def __init__(self) -> None:
        self._of = array("I")
        self._place = array("I")
        self._forks = bytearray()
        self._tips = array("i")
        # Of conversations that hold a root: where prompts part that begin alike, if not there.
        self._opening: dict[int, int] = {}

    def store(self, above: int, rows: Sequence[int]) -> int:
        """Note new rows; return the row that was passed over by them, or `NOTHING`.

        Args:
            above: the row that `rows[0]` continues, or `NOTHING`.
            rows: the new rows, each continued by the next.
        """
        places = self._place
        if above == NOTHING:
            number, place, tip = rows[0], 0, NOTHING
        else:
            number, place = self._of[above], places[above]
            tip = self._tips[number]
            if tip != above and self._is_opening(number, above):
                number, tip = rows[0], NOTHING
            place += 1
        for row in rows:
            if row >= len(places):
                self._grow(row + 1)
            self._of[row] = number
            self._forks[row] = 0
            places[row] = place
            place += 1
        self._tips[number] = rows[-1]
        return NOTHING if tip == above else tip

    def use(self, row: int) -> int:
        """Note that a prompt ended at `row`; return the row that it passed over, or `NOTHING`."""
        number = self._of[row]
        tip = self._tips[number]
        if tip == row or self._place[row] <= self._opening.get(number, 0):
            return NOTHING
        self._tips[number] = row
        return tip

    def drop(self, row: int, above: int) -> bool:
        """Forget a row; return whether the row before it is of the same conversation."""
        number = self._of[row]
        is_same = above != NOTHING and self._of[above] == number
        if self._tips[number] == row:
            self._tips[number] = above if is_same else NOTHING
        if above == NOTHING:
            self._opening.pop(number, None)
        return is_same

    def _is_opening(self, number: int, row: int) -> bool:
        """Note a fork at `row`; return whether prompts begin alike up to there."""
        if self._place[number]:  # it began behind the root
            return False
        if self._place[row] <= self._opening.get(number, 0):
            return True
        self._forks[row] += 1
        if self._forks[row] < _FORKS_OPENING:
            return False
        self._opening[number] = self._place[row]
        return True

    def _grow(self, rows: int) -> None:
        more = max(rows, len(self._of) + (len(self._of) >> 4), 256) - len(self._of)
        for column in (self._of, self._place, self._tips):
            column.frombytes(bytes(more * column.itemsize))
        self._forks.extend(bytes(more))


class _Queue:
    """Who goes next, of one namespace or of all.

    Attributes:
        places: a heap; some of its rows may have been taken or used since.
        bar: the last place that the look gave; who comes later must be before it to join.
        until_request: it is out of date from this request on,
        until_ms: but not before this time.
        at: where the next look begins, if there are too many candidates for one.
    """

    __slots__ = ("at", "bar", "places", "until_ms", "until_request")

    def __init__(self) -> None:
        self.places: list[Place] = []
        self.bar = _BEFORE_ALL
        self.until_request = 0
        self.until_ms = 0
        self.at = 0

    def join(self, place: Place) -> None:
        """Take one more in; give up if many came and nobody went."""
        heappush(self.places, place)
        if len(self.places) > _LOOK_MAX:
            self.clear()

    def clear(self) -> None:
        """Be empty until the next look."""
        self.places.clear()
        self.bar = _BEFORE_ALL


class Pool:
    """Candidates by namespace, in no order."""

    def __init__(self, lineage: Lineage, worths: array[float]) -> None:
        self._lineage = lineage
        self._used_ms = lineage.used_ms
        self._space = lineage.space
        self._worths = worths
        self._first = array("I")  # of a row's state, where its worths begin
        self._at = array("i")
        self._rows: dict[int, array[int]] = {}
        self._all = _Queue()
        self._queues: dict[int, _Queue] = {}

    def __len__(self) -> int:
        return sum(map(len, self._rows.values()))

    def __contains__(self, row: int) -> bool:
        return row < len(self._at) and self._at[row] >= 0

    def grow(self, more: int) -> None:
        """Make room for so many more rows."""
        self._at += array("i", [NOTHING]) * more
        self._first.frombytes(bytes(more * self._first.itemsize))

    def put(self, row: int, state: int, now_ms: int) -> None:
        """Put a row in; it queues at once if it is worth less than one that does."""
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
        """Take a row out."""
        space, at = self._space[row], self._at
        rows = self._rows[space]
        last = rows.pop()
        if last != row:
            place = at[last] = at[row]
            rows[place] = last
        elif not rows:
            del self._rows[space]
            self._queues.pop(space, None)
        at[row] = NOTHING

    def reconsider(self) -> None:
        """Forget who queues: worths are others now."""
        for queue in (self._all, *self._queues.values()):
            queue.clear()

    def least(self, space: int | None, now_ms: int) -> int | None:
        """Return the row that is worth least, of one namespace or of all."""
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
                # A row may have gone since, and its number may be another namespace's by now.
                is_there = self._at[row] >= 0 and self._used_ms[row] == used_ms
                if is_there and (space is None or self._space[row] == space):
                    return row
                heappop(places)
        self._refill(queue, self._look(space, queue), now_ms)
        return queue.places[0][2]

    def _look(self, space: int | None, queue: _Queue) -> array[int]:
        """Return some of the candidates, others each time if there are many."""
        if space is not None:
            rows = self._rows[space]
        elif len(self._rows) == 1:
            (rows,) = self._rows.values()
        else:
            rows = array("I", b"".join(self._rows.values()))
        if len(rows) <= _LOOK_MAX:
            return rows
        start = queue.at % len(rows)
        queue.at = start + _LOOK_MAX
        return rows[start : queue.at]

    def _refill(self, queue: _Queue, rows: array[int], now_ms: int) -> None:
        is_few = len(rows) <= _FEW
        places = self._places(rows, now_ms) if is_few else self._least_places(rows, now_ms)
        places.sort()
        queue.places, queue.bar = places, places[-1]
        queue.until_request = self._lineage.now + 1 + (len(rows) >> _STALE_SHIFT)
        queue.until_ms = now_ms + ((now_ms - places[0][1]) >> _OLDER_SHIFT)

    def _places(self, rows: array[int], now_ms: int) -> list[Place]:
        """Return the places of all `rows`."""
        used, first, worths = self._used_ms, self._first, self._worths
        return [
            (worths[first[row] + bisect_right(FINE_AFTER, now_ms - used[row])], used[row], row)
            for row in rows
        ]

    def _least_places(self, many: array[int], now_ms: int) -> list[Place]:
        """Return the places of those of `many` rows that are worth least."""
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
    """Return where the `count` rows stand that are worth least; of equals those used first."""
    limit = np.partition(worth, count - 1)[count - 1]
    below, equal = np.flatnonzero(worth < limit), np.flatnonzero(worth == limit)
    wanted = count - len(below)
    if wanted < len(equal):
        since = np.minimum(used[equal] - used[equal].min(), _SPAN_MAX_MS)
        order = since << _ROW_BITS | rows[equal]
        equal = equal[np.argpartition(order, wanted)[:wanted]]
    return np.concatenate([below, equal])


class Learned:
    """See above."""

    def __init__(self) -> None:
        self._lineage = Lineage()
        self._conversations = Conversations()
        self._returns = Returns(0, _SAMPLE_MAX)
        self._worths = Worths(self._returns)
        self._states = States(self._worths.add)
        self._key = array("Q")
        self._passed = bytearray()
        self._pace = array("H")
        self._depth = array("I")
        # Of dropped rows by key: when they were used, how often, and at which pace.
        self._memory: dict[int, tuple[int, int, int]] = {}
        self._faded: dict[int, tuple[int, int, int]] = {}
        self._fresh: OrderedDict[int, int] = OrderedDict()
        self._fresh_blocks = 0
        self._blocks = 0
        self._pool = Pool(self._lineage, self._worths.values)
        self._learn_at = _LEARN_FIRST
        self._learning: Iterator[bool] | None = None

    def __len__(self) -> int:
        return len(self._fresh) + len(self._pool)

    def __contains__(self, row: int) -> bool:
        return row in self._fresh or row in self._pool

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002  # any number
        """Keep full blocks."""
        return not is_partial

    def store(
        self, now_ms: int, space: int, above: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Note new rows: a new conversation, more of one, or one that comes back."""
        lineage, pace = self._lineage, NO_PACE
        if above != NOTHING and lineage.heir[above] == NOTHING:
            pace = self._pace[above]
            self._returns.cancel(self._key[above])
        lineage.store(now_ms, space, above, rows)
        if len(self._key) < len(lineage.above):
            self._grow(len(lineage.above) - len(self._key))
        if above == NOTHING and lineage.now >= self._learn_at:
            self._learn(now_ms)
        over = self._conversations.store(above, rows)
        if over != NOTHING:
            self._pass_over(over)
        for at, row in enumerate(rows):
            key = self._key[row] = keys[at]
            self._returns.use(key, now_ms)
            if remembered := self._memory.pop(key, None) or self._faded.pop(key, None):
                used_ms, uses, pace = remembered
                pace = paced(pace, now_ms - used_ms)
                lineage.uses[row] = lineage.known[row] = uses + 1 if uses < USES_MAX else uses
            self._pace[row] = pace
            self._passed[row] = False

    def link(self, row: int, above: int) -> None:
        """Attach a segment, which joins the conversation before it, or detach it."""
        lineage = self._lineage
        chain = lineage.chain(row)
        if above != NOTHING and lineage.heir[above] == NOTHING:
            self._returns.cancel(self._key[above])
            for one in chain:
                self._pace[one] = self._pace[above] or self._pace[one]
        lineage.link(row, above)
        over = self._conversations.store(above, chain)
        if over != NOTHING:
            self._pass_over(over)
        if chain[-1] in self._pool:
            self._returns.cancel(self._key[chain[-1]])
            self._pool.take(chain[-1])
            self._shelve(chain[-1])

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        """Note a use; what its conversation used before was passed over if it is another row."""
        lineage = self._lineage
        self._returns.use(self._key[row], now_ms)
        is_tip = lineage.heir[row] == NOTHING
        if is_tip:
            self._pace[row] = paced(self._pace[row], now_ms - lineage.used_ms[row])
        lineage.use(now_ms, row)
        if lineage.now >= self._learn_at:
            self._learn(now_ms)
        self._passed[row] = False
        if is_end or is_tip:
            over = self._conversations.use(row)
            if over != NOTHING:
                self._pass_over(over)

    def insert(self, row: int, depth: int) -> None:
        """Take a candidate in: for a while as one of those used last, if it is."""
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
        """Take a candidate out."""
        self._blocks -= self._depth[row]
        if row in self._fresh:
            self._fresh_blocks -= self._fresh.pop(row)
        else:
            self._pool.take(row)

    def drop(self, row: int) -> None:
        """Remember `row`, and let the row before it inherit."""
        lineage = self._lineage
        self._memory[self._key[row]] = lineage.used_ms[row], lineage.uses[row], self._pace[row]
        if len(self._memory) >= _MEMORY_MAX:
            self._faded, self._memory = self._memory, {}
        above = lineage.above[row]
        if self._conversations.drop(row, above) and lineage.stamp[row] >= lineage.stamp[above]:
            self._pace[above] = self._pace[row] or self._pace[above]
            self._passed[above] = self._passed[row]
        lineage.drop(row)

    def victims(self, now_ms: int, space: int | None = None) -> Iterator[int]:
        """Yield the candidate of the least index, again and again; those used last in the end."""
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
        """Do one step of learning; after the last one, say when to begin again."""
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
