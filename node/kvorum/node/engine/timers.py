"""Min-heaps of deadlines with cheap postponement and lazy deletion.

Postponing, which every block access may do, does not touch the heap. Each heap is rebuilt when it
exceeds twice its live size.
"""

from __future__ import annotations

import heapq
from array import array
from collections.abc import Iterator
from typing import Final, Generic, TypeVar

MemberT = TypeVar("MemberT")

_SLACK: Final = 64
_ROW_BITS: Final = 32
_ROW_MASK: Final = (1 << _ROW_BITS) - 1


class TimerHeap(Generic[MemberT]):
    """Arbitrary members ordered by due value; ties are first in, first out."""

    __slots__ = ("_due", "_heap", "_items", "_serial")

    def __init__(self) -> None:
        self._due: dict[MemberT, int] = {}
        self._heap: list[tuple[int, int, MemberT]] = []
        # The live heap item of each member; it is due no later than the member.
        self._items: dict[MemberT, tuple[int, int, MemberT]] = {}
        self._serial = 0

    def __len__(self) -> int:
        return len(self._due)

    def __contains__(self, member: MemberT) -> bool:
        return member in self._due

    def __iter__(self) -> Iterator[MemberT]:
        return iter(self._due)

    def set(self, member: MemberT, due: int) -> None:
        """Add `member` or change its due value."""
        self._due[member] = due
        item = self._items.get(member)
        if item is None or due < item[0]:
            self._push(member, due)

    def discard(self, member: MemberT) -> None:
        """Remove `member` if present."""
        if self._due.pop(member, None) is not None and len(self._heap) > self._reservations():
            self._rebuild()

    def first(self) -> tuple[MemberT, int] | None:
        """Return the earliest member and its due value without removing it."""
        heap, items = self._heap, self._items
        while heap:
            item = heap[0]
            due, _, member = item
            counts = items.get(member) is item
            current = self._due.get(member) if counts else None
            if current == due:
                return member, due
            heapq.heappop(heap)
            if counts:
                del items[member]
            if current is not None:
                self._push(member, current)
        return None

    def pop_due(self, limit: int) -> MemberT | None:
        """Remove and return the earliest member if it is due by `limit`."""
        head = self.first()
        if head is None or head[1] > limit:
            return None
        self.discard(head[0])
        return head[0]

    def _push(self, member: MemberT, due: int) -> None:
        self._serial += 1
        item = (due, self._serial, member)
        self._items[member] = item
        heapq.heappush(self._heap, item)
        if len(self._heap) > self._reservations():
            self._rebuild()

    def _reservations(self) -> int:
        return 2 * len(self._due) + _SLACK

    def _rebuild(self) -> None:
        serials = {member: item[1] for member, item in self._items.items()}
        self._heap = [(due, serials[member], member) for member, due in self._due.items()]
        self._items = {item[2]: item for item in self._heap}
        heapq.heapify(self._heap)


class RowTimerHeap:
    """A compact timer heap for block rows, which can number in the millions.

    Unlike `TimerHeap` it needs no dict entry or tuple per member. A postponed row fires at its old
    time, and the caller reschedules it.
    """

    def __init__(self) -> None:
        self._due = array("q")
        self._heap: list[int] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, row: int) -> bool:
        return row < len(self._due) and self._due[row] > 0

    def set(self, row: int, due_ms: int) -> None:
        """Schedule `row` at `due_ms`, unless it is already scheduled earlier."""
        due = self._due
        if row >= len(due):
            due.extend(array("q", bytes(8 * (row + 1 - len(due) + (row >> 4)))))
        due_ms = max(1, due_ms)
        if 0 < due[row] <= due_ms:
            return
        self._count += not due[row]
        due[row] = due_ms
        heapq.heappush(self._heap, due_ms << _ROW_BITS | row)
        if len(self._heap) > 2 * self._count + _SLACK:
            self._rebuild()

    def discard(self, row: int) -> None:
        """Remove `row` if present."""
        if row in self:
            self._due[row] = 0
            self._count -= 1
            if len(self._heap) > 2 * self._count + _SLACK:
                self._rebuild()

    def pop_due(self, now_ms: int) -> int | None:
        """Remove and return the earliest row if it is due by `now_ms`."""
        heap = self._heap
        while heap and heap[0] >> _ROW_BITS <= now_ms:
            item = heapq.heappop(heap)
            row = item & _ROW_MASK
            if self._due[row] == item >> _ROW_BITS:
                self._due[row] = 0
                self._count -= 1
                return row
        return None

    def _rebuild(self) -> None:
        due = self._due
        counting = {one for one in self._heap if due[one & _ROW_MASK] == one >> _ROW_BITS}
        self._heap = sorted(counting)
