"""The registry of the blocks' copies in the cold tier."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Final

from kvorum.core.structures.columns import fill, gather, scatter
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.index.parts import DISK_PAGE_BYTES
from kvorum.node.engine.index.table import COLD, DISPLACED, HAS_COPY, NO_ROW, RECODED

_SLACK: Final = 64
_PINNED_SKIPS_MAX: Final = 1_024


class ColdCopies:
    """Maps rows to cold-copy handles, and keeps cold-only rows in the order of their eviction.

    Invariant: a block's size does not change while it has a copy.

    Attributes:
        saved_bytes: what the copies save by compression.
    """

    def __init__(self, context: EngineContext) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._namespaces = context.namespaces
        self._by_handle: dict[int, int] = {}
        self._by_row: dict[int, int] = {}
        self._cold_queue: deque[int] = deque()
        self.cold_blocks = 0
        self.saved_bytes = 0

    def __len__(self) -> int:
        return len(self._by_row)

    def handle(self, row: int) -> int:
        """Return the handle of a block's copy; 0 if it has none."""
        return self._by_row.get(row, 0)

    def handles(self, rows: Iterable[int]) -> list[int]:
        """`handle` for many blocks."""
        return list(map(self._by_row.get, rows, repeat(0)))

    def row(self, handle: int) -> int | None:
        """Return the row that owns a handle, if any."""
        return self._by_handle.get(handle)

    def are_new(self, handles: Iterable[int]) -> bool:
        """Return whether none of the handles is in use."""
        return self._by_handle.keys().isdisjoint(handles)

    def add(self, rows: list[int], handles: Sequence[int]) -> None:
        """Register copies of resident blocks of one namespace."""
        self._register(rows, handles)
        flags = self._rows.flags
        for row in rows:
            flags[row] = flags[row] & ~DISPLACED | HAS_COPY

    def add_cold(self, rows: list[int], handles: Sequence[int]) -> None:
        """Register new cold-only blocks whose flags are already set."""
        self._register(rows, handles)
        self._cold_queue.extend(rows)
        self.cold_blocks += len(rows)

    def _register(self, rows: list[int], handles: Sequence[int]) -> None:
        self._by_row.update(zip(rows, handles, strict=True))
        self._by_handle.update(zip(handles, rows, strict=True))
        table = self._rows
        namespace = self._namespaces.numbered(table.ns_id[rows[0]])
        namespace.add_disk(self._parts.disk_bytes(gather(table.run, rows)))
        start = len(namespace.copied_rows)
        scatter(table.copied_at, rows, range(start, start + len(rows)))
        fill((table.copy_saved,), rows, 0)
        namespace.copied_rows.fromlist(rows)

    def set_saved(self, row: int, saved_bytes: int) -> None:
        """Record that a new copy is smaller than its block by so many bytes."""
        self._rows.copy_saved[row] = saved_bytes // DISK_PAGE_BYTES
        self.saved_bytes += self.saved_by(row)
        self._namespaces.numbered(self._rows.ns_id[row]).add_disk(-self.saved_by(row))

    def saved_by(self, row: int) -> int:
        """Return what a block's copy saves by compression."""
        return self._rows.copy_saved[row] * DISK_PAGE_BYTES

    def disk_bytes(self, row: int) -> int:
        """Estimate what a block's copy takes in the cold tier."""
        return self._parts.disk_bytes([self._rows.run[row]]) - self.saved_by(row)

    def remove(self, row: int) -> int:
        """Unregister a block's copy and return its handle."""
        table = self._rows
        table.flags[row] &= ~HAS_COPY
        namespace = self._namespaces.numbered(table.ns_id[row])
        namespace.add_disk(-self.disk_bytes(row))
        self.saved_bytes -= self.saved_by(row)
        last = namespace.copied_rows.pop()
        if last != row:
            table.copied_at[last] = table.copied_at[row]
            namespace.copied_rows[table.copied_at[row]] = last
        handle = self._by_row.pop(row)
        del self._by_handle[handle]
        return handle

    def mark_displaced(self, row: int) -> None:
        """Keep a resident block for which the disk has no room unwritten until its next hit."""
        self._rows.flags[row] |= DISPLACED
        self._rows.hits[row] = 0

    def mark_cold(self, rows: Sequence[int]) -> None:
        """Mark blocks as cold-only."""
        flags = self._rows.flags
        for row in rows:
            flags[row] = flags[row] & ~RECODED | COLD
        self.cold_blocks += len(rows)
        self._cold_queue.extend(rows)
        if len(self._cold_queue) > 2 * self.cold_blocks + _SLACK:
            self._cold_queue = deque(
                dict.fromkeys(one for one in self._cold_queue if flags[one] & COLD)
            )

    def unmark_cold(self, rows: Sequence[int]) -> None:
        """Clear the mark of cold-only blocks that are promoted or dropped."""
        flags = self._rows.flags
        for row in rows:
            flags[row] &= ~COLD
        self.cold_blocks -= len(rows)

    def coldest(self) -> int | None:
        """Return a cold leaf under the longest-cold block that no pin protects, if there is one."""
        rows, queue = self._rows, self._cold_queue
        skips = min(len(queue), _PINNED_SKIPS_MAX)
        while queue and skips:
            row = leaf = queue[0]
            if not rows.flags[row] & COLD:
                queue.popleft()
                continue
            if rows.pins[row]:
                queue.rotate(-1)
                skips -= 1
                continue
            while rows.child[leaf] != NO_ROW:  # descendants are dropped first
                leaf = rows.child[leaf]
            return leaf if rows.flags[leaf] & COLD else None
        return None
