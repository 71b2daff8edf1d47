"""The registry of the blocks' copies in the cold tier."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from kvorum.node.engine.index.table import COLD, DISPLACED, HAS_COPY, NO_ROW, BlockTable

_SLACK: Final = 64


class ColdCopies:
    """Maps rows to cold-copy handles, and keeps cold-only rows in the order of their eviction."""

    def __init__(self, rows: BlockTable) -> None:
        self._rows = rows
        self._by_handle: dict[int, int] = {}
        self._by_row: dict[int, int] = {}
        self._cold_queue: deque[int] = deque()
        self.cold_blocks = 0

    def __len__(self) -> int:
        return len(self._by_row)

    def handle(self, row: int) -> int:
        """Return the handle of a block's copy; 0 if it has none."""
        return self._by_row.get(row, 0)

    def row(self, handle: int) -> int | None:
        """Return the row that owns a handle, if any."""
        return self._by_handle.get(handle)

    def are_new(self, handles: Iterable[int]) -> bool:
        """Return whether none of the handles is in use."""
        return self._by_handle.keys().isdisjoint(handles)

    def set(self, row: int, handle: int) -> None:
        """Register a block's copy."""
        self._by_row[row] = handle
        self._by_handle[handle] = row
        self._rows.flags[row] = self._rows.flags[row] & ~DISPLACED | HAS_COPY

    def add_cold(self, rows: Sequence[int], handles: Sequence[int]) -> None:
        """Register new cold-only blocks whose flags are already set."""
        self._by_row.update(zip(rows, handles, strict=True))
        self._by_handle.update(zip(handles, rows, strict=True))
        self._cold_queue.extend(rows)
        self.cold_blocks += len(rows)

    def remove(self, row: int) -> int:
        """Unregister a block's copy and return its handle."""
        self._rows.flags[row] &= ~HAS_COPY
        handle = self._by_row.pop(row)
        del self._by_handle[handle]
        return handle

    def mark_cold(self, rows: Sequence[int]) -> None:
        """Mark blocks as cold-only."""
        flags = self._rows.flags
        for row in rows:
            flags[row] |= COLD
        self.cold_blocks += len(rows)
        self._cold_queue.extend(rows)
        if len(self._cold_queue) > 2 * self.cold_blocks + _SLACK:
            self._cold_queue = deque(
                dict.fromkeys(one for one in self._cold_queue if flags[one] & COLD)
            )

    def unmark_cold(self, row: int) -> None:
        """Clear the cold-only mark of a promoted or dropped block."""
        if self._rows.flags[row] & COLD:
            self._rows.flags[row] &= ~COLD
            self.cold_blocks -= 1

    def coldest(self) -> int | None:
        """Return a cold leaf under the longest-cold block, if there is one."""
        rows, queue = self._rows, self._cold_queue
        while queue:
            row = leaf = queue[0]
            if not rows.flags[row] & COLD:
                queue.popleft()
                continue
            while rows.child[leaf] != NO_ROW:  # descendants are dropped first
                leaf = rows.child[leaf]
            return leaf if rows.flags[leaf] & COLD else None
        return None
