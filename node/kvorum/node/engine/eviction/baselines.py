"""Well-known eviction policies adapted to the prefix tree: LFU, LRU-2, LRFU and S3-FIFO."""

from __future__ import annotations

import heapq
from abc import ABC, abstractmethod
from array import array
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.node.engine.eviction.policy import NO_ROW, UsageTree

_SLACK: Final = 64

Order = tuple[int, int]
"""Sort key: a priority, then the last request that used the row."""
_REQUESTS_PER_DOUBLING: Final = 256
_SMALL_SHARE: Final = 10
_FREQUENCY_MAX: Final = 3
_GHOSTS_MIN: Final = 64


class OrderedPolicy(ABC):
    """Base for policies that evict by a sort key computed on `insert`.

    The caller removes and reinserts a candidate around each use, so keys never go stale.
    """

    def __init__(self) -> None:
        self.usage = UsageTree()
        self._orders: dict[int, Order] = {}
        self._heap: list[tuple[Order, int]] = []

    @abstractmethod
    def order(self, row: int) -> Order:
        """Return the sort key of a new candidate."""

    def __len__(self) -> int:
        return len(self._orders)

    def __contains__(self, row: int) -> bool:
        return row in self._orders

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002  # interface
        """Admit every block."""
        return True

    def store(
        self,
        now_ms: int,
        ns_id: int,
        parent_row: int,
        rows: Sequence[int],
        keys: Sequence[int],  # noqa: ARG002  # interface
    ) -> None:
        """Record new rows."""
        self.usage.store(now_ms, ns_id, parent_row, rows)

    def link(self, row: int, parent_row: int) -> None:
        """Attach or detach a segment."""
        self.usage.link(row, parent_row)

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:  # noqa: ARG002  # interface
        """Record an access."""
        self.usage.use(now_ms, row)

    def insert(self, row: int, depth: int) -> None:  # noqa: ARG002  # interface
        """Queue a candidate."""
        order = self._orders[row] = self.order(row)
        heapq.heappush(self._heap, (order, row))
        if len(self._heap) > 2 * len(self._orders) + _SLACK:
            self._heap = [(order, row) for row, order in self._orders.items()]
            heapq.heapify(self._heap)

    def remove(self, row: int) -> None:
        """Remove a candidate; its heap entry is deleted lazily."""
        del self._orders[row]

    def drop(self, row: int) -> None:
        """Pass the row's usage to its parent."""
        self.usage.drop(row)

    def victims(self, now_ms: int, ns_id: int | None = None) -> Iterator[int]:  # noqa: ARG002
        """Yield candidates by ascending sort key."""
        while self._orders:
            row = self._first() if ns_id is None else self._first_of(ns_id)
            if row is None:
                return
            yield row

    def _first(self) -> int:
        while True:
            order, row = self._heap[0]
            if self._orders.get(row) == order:
                return row
            heapq.heappop(self._heap)

    def _first_of(self, ns_id: int) -> int | None:
        mine = (row for row in self._orders if self.usage.ns_id[row] == ns_id)
        return min(mine, key=lambda row: (self._orders[row], row), default=None)


class Lfu(OrderedPolicy):
    """Evicts the least frequently used row; ties go to the least recently used."""

    def order(self, row: int) -> Order:
        """By uses, then by age."""
        return self.usage.uses[row], self.usage.stamp[row]


class LruK(OrderedPolicy):
    """LRU-2 (O'Neil, O'Neil and Weikum, SIGMOD 1993): evicts by the second-to-last access.

    Rows used once are evicted first, in LRU order. A row that extends a chain inherits that access
    time, because it continues the same conversation.
    """

    def __init__(self) -> None:
        super().__init__()
        self._before = array("q")

    def store(
        self, now_ms: int, ns_id: int, parent_row: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Record new rows."""
        extends_chain = parent_row >= 0 and self.usage.last_child[parent_row] < 0
        before = self._before[parent_row] if extends_chain else 0
        super().store(now_ms, ns_id, parent_row, rows, keys)
        self._reach(len(self.usage.stamp))
        for row in rows:
            self._before[row] = before

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        """Record an access."""
        self._before[row] = self.usage.stamp[row]
        super().use(now_ms, row, is_end=is_end)

    def drop(self, row: int) -> None:
        """Give the parent the two most recent accesses of both rows."""
        parent_row = self.usage.parent_row[row]
        if parent_row >= 0:
            stamp = self.usage.stamp
            uses = {stamp[row], stamp[parent_row], self._before[row], self._before[parent_row]}
            self._before[parent_row] = sorted(uses)[-2] if len(uses) > 1 else 0
        super().drop(row)

    def order(self, row: int) -> Order:
        """By the second-to-last access, then by the last."""
        return self._before[row], self.usage.stamp[row]

    def _reach(self, rows: int) -> None:
        more = rows - len(self._before)
        self._before.frombytes(bytes(more * self._before.itemsize))


class Hybrid(OrderedPolicy):
    """LRU with a frequency bonus of 256 requests per doubling of a row's uses.

    An integer approximation of LRFU (Lee et al., IEEE Transactions on Computers 50/12, 2001).
    """

    def order(self, row: int) -> Order:
        """By the last access plus the frequency bonus."""
        usage = self.usage
        bonus = (usage.uses[row].bit_length() - 1) * _REQUESTS_PER_DOUBLING
        return usage.stamp[row] + bonus, usage.stamp[row]


class S3Fifo:
    """Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023.

    New rows enter the small queue, a tenth of all candidates. Rows used more than once there move
    to the main queue; the rest are evicted and remembered as ghosts. A returning ghost enters the
    main queue directly. Used rows in the main queue are reinserted. Only leaves are queued.
    """

    def __init__(self) -> None:
        self._usage = UsageTree()
        self._key = array("Q")
        self._frequency = bytearray()
        self._is_main = bytearray()
        self._small: OrderedDict[int, None] = OrderedDict()
        self._main: OrderedDict[int, None] = OrderedDict()
        self._ghosts: OrderedDict[int, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._small) + len(self._main)

    def __contains__(self, row: int) -> bool:
        return row in self._small or row in self._main

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002  # interface
        """Admit every block."""
        return True

    def store(
        self, now_ms: int, ns_id: int, parent_row: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Record new rows; ghosts and children of main-queue rows enter the main queue."""
        self._usage.store(now_ms, ns_id, parent_row, rows)
        more = len(self._usage.parent_row) - len(self._key)
        self._key.frombytes(bytes(more * self._key.itemsize))
        self._frequency.extend(bytes(more))
        self._is_main.extend(bytes(more))
        is_main = parent_row != NO_ROW and bool(self._is_main[parent_row])
        for row, key in zip(rows, keys, strict=True):
            self._key[row] = key
            self._frequency[row] = 0
            self._is_main[row] = key in self._ghosts or is_main
            self._ghosts.pop(key, None)

    def link(self, row: int, parent_row: int) -> None:
        """Attach or detach a segment."""
        self._usage.link(row, parent_row)

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:  # noqa: ARG002  # interface
        """Record an access."""
        self._usage.use(now_ms, row)
        self._frequency[row] = min(_FREQUENCY_MAX, self._frequency[row] + 1)

    def insert(self, row: int, depth: int) -> None:  # noqa: ARG002  # interface
        """Queue a candidate at the end of its queue."""
        (self._main if self._is_main[row] else self._small)[row] = None

    def remove(self, row: int) -> None:
        """Remove a candidate."""
        if row in self._small:
            del self._small[row]
        else:
            del self._main[row]

    def drop(self, row: int) -> None:
        """Remember a small-queue row as a ghost and pass its frequency to its parent."""
        if not self._is_main[row]:
            self._ghosts[self._key[row]] = None
            while len(self._ghosts) > max(_GHOSTS_MIN, len(self)):
                self._ghosts.popitem(last=False)
        parent_row = self._usage.parent_row[row]
        if parent_row != NO_ROW:
            self._frequency[parent_row] = max(self._frequency[parent_row], self._frequency[row])
        self._usage.drop(row)

    def victims(self, now_ms: int, ns_id: int | None = None) -> Iterator[int]:  # noqa: ARG002
        """Yield unused rows from the queue heads."""
        while len(self):
            row = self._next() if ns_id is None else self._next_of(ns_id)
            if row is None:
                return
            yield row

    def _next(self) -> int:
        while True:
            if self._small and len(self._small) * _SMALL_SHARE >= len(self):
                row = next(iter(self._small))
                if self._frequency[row] < 2:
                    return row
                del self._small[row]
                self._is_main[row] = 1
                self._frequency[row] = 0
            elif self._main:
                row = next(iter(self._main))
                if not self._frequency[row]:
                    return row
                self._frequency[row] -= 1
                del self._main[row]
            else:
                return next(iter(self._small))
            self._main[row] = None

    def _next_of(self, ns_id: int) -> int | None:
        for queue in (self._small, self._main):
            for row in queue:
                if self._usage.ns_id[row] == ns_id:
                    return row
        return None
