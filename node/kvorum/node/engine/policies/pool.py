"""Candidates, and those of them that are worth least.

Worth changes with age, so not all are kept in order. Now and then some thousand candidates are
looked at together, and the sixteenth of them that is worth least queues for going; a row that comes
later and is worth less than one of those joins them. When the queue is empty or out of date, the
next thousands are looked at. So a victim is the worst of a large sample, of all if there are fewer,
and costs the same however many there are.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from heapq import heappop, heappush
from math import inf
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.policies.ages import AGES, FINE_AFTER, fine_ages
from kvorum.node.engine.policies.base import NOTHING
from kvorum.node.engine.policies.lineage import Lineage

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
