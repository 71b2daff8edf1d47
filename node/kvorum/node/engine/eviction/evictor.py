"""Evicts blocks that the policy did not name: a victim's ancestors, and prefixes on disk."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.store import BlockStore
from kvorum.node.engine.index.table import (
    CANDIDATE,
    COLD,
    DISPLACED,
    HAS_COPY,
    LINKED,
    LIVE,
    LOCATED,
    NO_RECODE,
    NO_ROW,
    OVERWRITE,
    REACHABLE,
    TRACKED,
)

NEW_MS: Final = 2_000
"""An older block without a copy shows that the drives cannot keep up, so it gets no more time."""
_ROWS_PER_MS: Final = 65_536
"""Optional scans are a millisecond apart per this many rows, so they take little of the time."""
_SPILL_BLOCKS_MAX: Final = 1_024
_TRACKED_BLOCK: Final = LIVE | TRACKED | REACHABLE
_IGNORED: Final = CANDIDATE | OVERWRITE | LOCATED | LINKED | DISPLACED | NO_RECODE
"""Flags that do not matter to `Evictor.recycle`."""


class Evictor:
    """Chooses the blocks; `BlockStore` removes them."""

    def __init__(self, context: EngineContext, store: BlockStore, retention: Retention) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._counters = context.counters
        self._clock = context.clock
        self._store = store
        self._retention = retention
        self._may_spill = not retention.copies_only_pins
        self._scan_at_ms = 0

    def recycle(self, victim: int, size: int, count_max: int) -> list[int]:
        """Evict up to `count_max` blocks of `size` granules; return their runs, still allocated.

        A full cache mostly replaces blocks with blocks of the same size, so their memory need not
        be freed and found again. Besides `victim`, this takes the ancestors that were last used
        together with it, which the policy would return next. It takes nothing unless evicting
        `victim` yields exactly one run of that size.
        """
        chain = self._used_together(victim, size, count_max)
        if not chain:
            return []
        runs = self._store.evict_chain(chain)
        self._parts.allocator.reuse(runs)
        return runs

    def _used_together(self, victim: int, size: int, count_max: int) -> list[int]:
        """Return the blocks that `recycle` may take, from `victim` upwards."""
        rows, runs = self._rows, self._parts.runs
        flags, run = rows.flags[victim] & ~_IGNORED, rows.run[victim]
        is_plain = flags & ~HAS_COPY == _TRACKED_BLOCK and runs.next[run] == NO_ROW
        if not is_plain or runs.size[run] != size:
            return []
        is_dropped = not flags & HAS_COPY
        if is_dropped and rows.child[victim] != NO_ROW:
            return []  # its cold descendants are dropped too
        chain, row = [victim], victim
        usage = rows.stamp[row], rows.hits[row], rows.leased[row]
        while len(chain) < count_max and (parent := rows.parent_row[row]) != NO_ROW:
            if rows.hot[parent] > 1 or rows.holds[parent] or rows.readers[parent]:
                break
            if rows.flags[parent] & ~_IGNORED != flags or runs.size[rows.run[parent]] != size:
                break
            if (rows.stamp[parent], rows.hits[parent], rows.leased[parent]) != usage:
                break
            has_siblings = rows.next[row] != NO_ROW or rows.prev[row] != NO_ROW
            if rows.pins[parent] or (is_dropped and has_siblings):
                break
            chain.append(row := parent)
        return chain

    def spill_instead_of(self, victim: int, size_bytes: int) -> bool:
        """`spill` if `victim` is new and has no copy yet; return whether that has freed memory.

        In an arena that a few long prompts fill, their newest blocks are the only candidates, and
        the last to be written. Dropping one loses a hit, whereas its prefix can be read back.
        """
        rows, now_ms = self._rows, self._clock.now_ms
        is_unwritten = rows.flags[victim] & (HAS_COPY | REACHABLE) == REACHABLE
        is_new = now_ms - rows.stored_ms[victim] < NEW_MS
        return is_unwritten and is_new and self._may_scan() and self.spill(size_bytes)

    def spill(self, size_bytes: int, namespaces: Collection[Namespace] = ()) -> bool:
        """Offload about `size_bytes` of blocks that have a copy but are no eviction candidates.

        These are the prefixes of blocks that cannot leave, such as the written part of a prompt
        that is larger than the arena. It scans the whole table, so it is the last resort. Returns
        whether there was such a block.
        """
        if not self._may_spill:
            return False
        rows = self._spillable(namespaces, are_pinned=False)
        # Deepest first, which has the fewest descendants.
        return self._offload(rows[np.argsort(self._rows.all_index[rows])[::-1]], size_bytes)

    def spill_excess_pins(self) -> bool:
        """`spill_pins` beyond their share of the arena; return whether that has freed memory."""
        excess_bytes = self._retention.pinned_excess_bytes
        return excess_bytes > 0 and self._may_scan() and self.spill_pins(excess_bytes)

    def _may_scan(self) -> bool:
        """Return whether an optional scan of the table is due, and if so postpone the next."""
        if self._clock.now_ms < self._scan_at_ms:
            return False
        self._scan_at_ms = self._clock.now_ms + len(self._rows.flags) // _ROWS_PER_MS
        return True

    def spill_pins(self, size_bytes: int, namespaces: Collection[Namespace] = ()) -> bool:
        """Offload about `size_bytes` of pinned blocks that have a copy; return whether any has."""
        table, rows = self._rows, self._spillable(namespaces, are_pinned=True)
        # Leased blocks go last, because a client may have mapped them.
        is_leased = ~self._retention.leases.are_over(rows)
        depth = table.all_index[rows].astype(np.int64)
        order = np.lexsort((-depth, table.all_used_ms[rows], is_leased))
        return self._offload(rows[order], size_bytes)

    def _spillable(
        self, namespaces: Collection[Namespace], *, are_pinned: bool
    ) -> NDArray[np.int64]:
        """Return the blocks in the arena that have a copy, and that no read needs."""
        table = self._rows
        if len(self._store.copies) == self._store.copies.cold_blocks:
            return np.empty(0, np.int64)
        rows = np.flatnonzero(table.all_flags & (COLD | HAS_COPY) == HAS_COPY)
        rows = rows[(table.all_readers[rows] == 0) & ((table.all_pins[rows] > 0) == are_pinned)]
        rows = rows[~np.isin(rows, list(self._store.unread))]
        if namespaces:
            rows = rows[np.isin(table.all_ns_id[rows], [one.number for one in namespaces])]
        return rows

    def _offload(self, rows: NDArray[np.int64], size_bytes: int) -> bool:
        for row in rows[:_SPILL_BLOCKS_MAX].tolist():
            size_bytes -= self._store.arena_bytes(row)
            self._counters.chilled_blocks += 1
            self._store.offload_inner(row)
            if size_bytes <= 0:
                break
        return bool(len(rows))
