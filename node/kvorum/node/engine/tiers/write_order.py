"""Chooses the blocks that are written to disk next.

A block on disk is useless without its prefix. The order therefore starts at the *frontier*, the
unwritten blocks whose parent is on disk, and writes each with its descendants before it goes on.
Pinned and reused blocks come first. Among equals the oldest does, because it is evicted first.

In a namespace that is stored compressed, a new block and its descendants wait for the warm tier.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.events.tiers import BeginDemote
from kvorum.node.engine.index.table import DISPLACED, HAS_COPY, LIVE, NO_ROW, REACHABLE
from kvorum.node.engine.state import State
from kvorum.node.engine.tiers.recode_order import RecodeOrder

RECODE_WAIT_MS: Final = 15_000
"""How long a block may wait to be compressed. A crash meanwhile loses it."""

_UNWRITTEN: Final = LIVE | REACHABLE
_CHECKED: Final = _UNWRITTEN | HAS_COPY
# A larger backlog is sampled, which bounds the duration of an event.
_BACKLOG_MAX: Final = 65_536
# A scan is reused for a millisecond per this many rows, so scans take about 3 % of the time.
_ROWS_PER_MS: Final = 65_536
_HITS_MAX: Final = 4
_TIME_BITS: Final = 48


class WriteOrder:
    """Orders the resident blocks that have no cold copy."""

    def __init__(self, state: State) -> None:
        self._rows = state.rows
        self._parts = state.parts
        self._namespaces = state.namespaces
        self._clock = state.clock
        self._recode_order = RecodeOrder(state)
        self._backlog: NDArray[np.int64] = np.empty(0, np.int64)
        self._scan_at_ms = 0

    def rows(self, event: BeginDemote) -> Iterator[int]:
        """Yield the blocks to write, each after its parent."""
        table = self._rows
        if event.only_pinned:
            backlog = self._unwritten(np.flatnonzero(table.all_pins))
        else:
            backlog = self._unwritten(self._scan(is_forced=event.is_final))
        for first in self._frontier(backlog, event):
            if self._namespaces.numbered(table.ns_id[first]).deleted:
                continue
            stack = [first]
            while stack:
                row = stack.pop()
                if event.only_pinned and not table.pins[row]:
                    continue
                if event.recoding and self._are_waiting(np.array([row]), event)[0]:
                    continue
                if self._is_wanted(row, event.block_bytes_max):
                    yield row
                    stack.extend(table.children(row))

    def _is_wanted(self, row: int, bytes_max: int) -> bool:
        flags = self._rows.flags[row]
        if flags & HAS_COPY or (flags & DISPLACED and not self._rows.hits[row]):
            return False
        return not bytes_max or self._parts.arena_bytes(self._rows.run[row]) <= bytes_max

    def _are_waiting(self, rows: NDArray[np.int64], event: BeginDemote) -> NDArray[np.bool_]:
        """Return for each block whether it is written only after it has been recoded."""
        is_recent = self._rows.all_stored_ms[rows] > self._clock.now_ms - RECODE_WAIT_MS
        return is_recent & self._recode_order.are_recodable(rows, event.recoding)

    def _frontier(self, rows: NDArray[np.int64], event: BeginDemote) -> list[int]:
        """Return the most valuable blocks of the frontier of `rows` in order."""
        table = self._rows
        if event.recoding:
            rows = rows[~self._are_waiting(rows, event)]
        if event.slots:
            rows = rows[np.frombuffer(event.slots, np.bool_)[table.all_slot[rows]]]
        if not len(rows):  # as after every drive's last round
            return []
        parents = table.all_parent_row[rows]
        is_first = (parents == NO_ROW) | (table.all_flags[parents] & HAS_COPY != 0)
        rows, parents = rows[is_first], parents[is_first]
        hits = table.all_hits[rows]
        # An only child continues a conversation, and is as likely to be reused as its parent.
        is_only = (parents != NO_ROW) & (table.all_next[rows] == table.all_prev[rows])
        hits = np.where(is_only, np.maximum(hits, table.all_hits[parents]), hits)
        value = np.minimum(hits, _HITS_MAX).astype(np.int64)
        value[table.all_pins[rows] > 0] = _HITS_MAX + 1
        time_ms = -table.all_used_ms[rows] if event.is_final else table.all_stored_ms[rows]
        rank = time_ms - (value << _TIME_BITS)
        if len(rows) > event.blocks_max:
            best = np.argpartition(rank, event.blocks_max)[: event.blocks_max]
            rows, rank = rows[best], rank[best]
        order = np.lexsort((table.all_clock[rows], table.all_index[rows], rank))
        ordered: list[int] = rows[order].tolist()
        return ordered

    def _unwritten(self, rows: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return those of `rows` that need a copy."""
        flags = self._rows.all_flags[rows]
        is_wanted = (flags & DISPLACED == 0) | (self._rows.all_hits[rows] > 0)
        found: NDArray[np.int64] = rows[is_wanted & (flags & _CHECKED == _UNWRITTEN)]
        return found

    def _scan(self, *, is_forced: bool) -> NDArray[np.int64]:
        """Return the blocks that needed a copy a few milliseconds ago."""
        flags, now_ms = self._rows.all_flags, self._clock.now_ms
        if is_forced or now_ms >= self._scan_at_ms:
            rows = self._unwritten(np.flatnonzero(flags & _CHECKED == _UNWRITTEN))
            self._backlog = rows[:: len(rows) // _BACKLOG_MAX + 1].copy()
            # The first block of a sampled prompt may be missing from the sample.
            if len(self._backlog) < len(rows):
                self._backlog = self._first_unwritten(self._backlog)
            self._scan_at_ms = now_ms + (len(flags) + 8 * len(rows)) // _ROWS_PER_MS
        return self._backlog

    def _first_unwritten(self, rows: NDArray[np.int64]) -> NDArray[np.int64]:
        """Replace each row with its topmost ancestor that has no copy."""
        table, found = self._rows, []
        while len(rows):
            parents = table.all_parent_row[rows].astype(np.int64)
            is_first = (parents == NO_ROW) | (table.all_flags[parents] & HAS_COPY != 0)
            found.append(rows[is_first])
            rows = np.unique(parents[~is_first])
        return np.unique(np.concatenate(found))
