"""LRU eviction over the leaves of the prefix tree."""

from __future__ import annotations

import heapq
from array import array
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.node.engine.eviction.policy import NO_ROW
from kvorum.node.engine.timers import TimerHeap

_ROW_BITS: Final = 32
_ROW_MASK: Final = (1 << _ROW_BITS) - 1
_SLACK: Final = 64
_OUT: Final = 0
_LISTED: Final = 1
_LATE: Final = 2


class _Queue:
    """Candidates of one namespace: a list in access order, plus a heap for out-of-order rows.

    A row is out of order when it becomes a leaf after its last child is dropped. Heap entries are
    deleted lazily; the heap is at most twice its live size.
    """

    __slots__ = ("count", "head", "heap", "late", "tail")

    def __init__(self) -> None:
        self.head = NO_ROW
        self.tail = NO_ROW
        self.heap: list[int] = []
        self.late = 0
        self.count = 0


class RadixLru:
    """Evicts the least recently used leaf, as in RadixAttention (Zheng et al., NeurIPS 2024).

    Only the deepest row of an access is updated; its parent inherits the time when it is dropped.
    """

    def __init__(self) -> None:
        self._parent_row = array("i")
        self._ns_id = array("i")
        self._stamp = array("q")
        self._older = array("i")
        self._newer = array("i")
        self._where = bytearray()
        self._queues: dict[int, _Queue] = {}
        self._heads: TimerHeap[int] = TimerHeap()
        self._now = 0
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, row: int) -> bool:
        return row < len(self._where) and self._where[row] != _OUT

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002  # interface
        """Admit every block."""
        return True

    def store(
        self,
        now_ms: int,  # noqa: ARG002  # interface
        ns_id: int,
        parent_row: int,
        rows: Sequence[int],
        keys: Sequence[int],  # noqa: ARG002  # interface
    ) -> None:
        """Record new rows."""
        self._now += 1
        top = rows[0] if len(rows) == 1 else max(rows)
        if top >= len(self._where):
            self._grow(top + 1)
        for row in rows:
            self._parent_row[row] = parent_row
            self._ns_id[row] = ns_id
            self._stamp[row] = self._now
            parent_row = row

    def link(self, row: int, parent_row: int) -> None:
        """Attach or detach a segment."""
        self._parent_row[row] = parent_row

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:  # noqa: ARG002  # interface
        """Record an access."""
        self._now += 1
        self._stamp[row] = self._now

    def insert(self, row: int, depth: int) -> None:  # noqa: ARG002  # interface
        """Queue a candidate by its last use."""
        ns_id, stamp = self._ns_id[row], self._stamp[row]
        queue = self._queues.get(ns_id)
        if queue is None:
            queue = self._queues[ns_id] = _Queue()
        tail = queue.tail
        queue.count += 1
        self._count += 1
        if tail != NO_ROW and self._stamp[tail] > stamp:
            self._where[row] = _LATE
            queue.late += 1
            heapq.heappush(queue.heap, stamp << _ROW_BITS | row)
            if len(queue.heap) > 2 * queue.late + _SLACK:
                self._compact(queue)
            if self._first(queue) == row:
                self._heads.set(ns_id, stamp)
        else:
            self._where[row] = _LISTED
            self._older[row], self._newer[row] = tail, NO_ROW
            queue.tail = row
            if tail == NO_ROW:
                queue.head = row
                self._heads.set(ns_id, self._stamp[self._first(queue)])
            else:
                self._newer[tail] = row

    def remove(self, row: int) -> None:
        """Remove a candidate."""
        ns_id = self._ns_id[row]
        queue = self._queues[ns_id]
        queue.count -= 1
        self._count -= 1
        if self._where[row] == _LATE:
            queue.late -= 1
        else:
            older, newer = self._older[row], self._newer[row]
            if older == NO_ROW:
                queue.head = newer
            else:
                self._newer[older] = newer
            if newer == NO_ROW:
                queue.tail = older
            else:
                self._older[newer] = older
        self._where[row] = _OUT
        if not queue.count:
            del self._queues[ns_id]
            self._heads.discard(ns_id)

    def drop(self, row: int) -> None:
        """Pass the row's access time to its parent."""
        parent_row = self._parent_row[row]
        if parent_row != NO_ROW and self._stamp[row] > self._stamp[parent_row]:
            self._stamp[parent_row] = self._stamp[row]

    def victims(self, now_ms: int, ns_id: int | None = None) -> Iterator[int]:  # noqa: ARG002
        """Yield candidates, least recently used first."""
        while True:
            if ns_id is None and len(self._queues) == 1:
                chosen: int | None = next(iter(self._queues))
            else:
                chosen = self._oldest() if ns_id is None else ns_id
            queue = None if chosen is None else self._queues.get(chosen)
            if queue is None:
                return
            yield self._first(queue)

    def _oldest(self) -> int | None:
        """Return the namespace with the oldest candidate."""
        while (head := self._heads.first()) is not None:
            ns_id, recorded = head
            stamp = self._stamp[self._first(self._queues[ns_id])]
            if stamp == recorded:
                return ns_id
            self._heads.set(ns_id, stamp)
        return None

    def _first(self, queue: _Queue) -> int:
        """Return the oldest candidate of a non-empty queue."""
        heap, head = queue.heap, queue.head
        while heap:
            stamp, row = heap[0] >> _ROW_BITS, heap[0] & _ROW_MASK
            if self._where[row] == _LATE and self._stamp[row] == stamp:
                if head == NO_ROW or stamp <= self._stamp[head]:
                    return row
                break
            heapq.heappop(heap)
        return head

    def _compact(self, queue: _Queue) -> None:
        queue.heap = sorted(
            {
                one
                for one in queue.heap
                if self._where[one & _ROW_MASK] == _LATE
                and self._stamp[one & _ROW_MASK] == one >> _ROW_BITS
            }
        )

    def _grow(self, rows: int) -> None:
        more = max(rows, len(self._where) + (len(self._where) >> 4), 256) - len(self._where)
        for column in (self._parent_row, self._ns_id, self._stamp, self._older, self._newer):
            column.frombytes(bytes(more * column.itemsize))
        self._where.extend(bytes(more))
