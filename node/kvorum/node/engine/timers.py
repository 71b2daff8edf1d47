"""A queue by due number whose members may be put off, brought forward or taken out at any time.

It orders blocks by last use, leases by their end and expiry by its time. Putting a member off,
which is what every use of a block does, costs one dictionary store: the heap learns of it when
the member comes to the front. What the heap holds too much is at most as much as it needs.

A queue of rows by the time when somebody has to look at them again; ends of leases, expiry.

A row that is put off stays where it is: it comes up at its old time, is looked at, and is put in
again. So putting it off, which every use of a block may do, costs nothing. A row has one item in
the heap that counts, and what the heap holds too much is at most as much as it needs.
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


class Schedule(Generic[MemberT]):
    """Members, each with a due number; the least comes first, equals in the order they came."""

    __slots__ = ("_due", "_heap", "_items", "_serial")

    def __init__(self) -> None:
        self._due: dict[MemberT, int] = {}
        self._heap: list[tuple[int, int, MemberT]] = []
        # The one item of the heap that counts for a member; it is due with the member or before.
        self._items: dict[MemberT, tuple[int, int, MemberT]] = {}
        self._serial = 0

    def __len__(self) -> int:
        return len(self._due)

    def __contains__(self, member: MemberT) -> bool:
        return member in self._due

    def __iter__(self) -> Iterator[MemberT]:
        return iter(self._due)

    def set(self, member: MemberT, due: int) -> None:
        """Put `member` in, or change when it is due."""
        self._due[member] = due
        item = self._items.get(member)
        if item is None or due < item[0]:
            self._push(member, due)

    def discard(self, member: MemberT) -> None:
        """Take `member` out; nothing happens if it is not in."""
        if self._due.pop(member, None) is not None and len(self._heap) > self._room():
            self._rebuild()

    def first(self) -> tuple[MemberT, int] | None:
        """Return the member that is due first with its due number, and leave it in."""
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
        """Take out and return the first member if it is due at `limit` or before."""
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
        if len(self._heap) > self._room():
            self._rebuild()

    def _room(self) -> int:
        return 2 * len(self._due) + _SLACK

    def _rebuild(self) -> None:
        serials = {member: item[1] for member, item in self._items.items()}
        self._heap = [(due, serials[member], member) for member, due in self._due.items()]
        self._items = {item[2]: item for item in self._heap}
        heapq.heapify(self._heap)


class Deadlines:
    """Rows, each to be looked at at some time, the earliest first."""

    def __init__(self) -> None:
        self._due = array("q")
        self._heap: list[int] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, row: int) -> bool:
        return row < len(self._due) and self._due[row] > 0

    def set(self, row: int, due_ms: int) -> None:
        """Let `row` come up at `due_ms`, or at an earlier time that it was put in for before."""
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
        """Take `row` out; nothing happens if it is not in."""
        if row in self:
            self._due[row] = 0
            self._count -= 1
            if len(self._heap) > 2 * self._count + _SLACK:
                self._rebuild()

    def pop_due(self, now_ms: int) -> int | None:
        """Take out and return the first row if it is due at `now_ms` or before."""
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
