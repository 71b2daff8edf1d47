"""Chooses the blocks that are compressed next; see `BeginRecode`."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.tiers import BeginRecode
from kvorum.node.engine.index.table import COLD, HAS_COPY, LIVE, NO_RECODE, RECODED
from kvorum.node.engine.state import State

PART_BYTES_MIN: Final = 16 << 10
"""Smaller parts take more time per byte, and would gain little beside their index entries."""

# Victims examined per event. This bounds its duration, and later ones are likely to be used again
# before they are evicted.
_VICTIMS_MAX: Final = 1_024
_WINDOW_ROWS: Final = 65_536
_CHECKED: Final = LIVE | COLD | RECODED | NO_RECODE


class RecodeOrder:
    """Orders the resident blocks that can be compressed."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._retention = state.retention
        self._unread = state.unread
        self._clock = state.clock
        self._window_start = 0

    def rows(self, event: BeginRecode) -> list[int]:
        """Return the next blocks in order."""
        if not event.idle_ms:
            rows = self._available(self._victims(), event)
        elif event.new_ms is None:
            rows = self._colder_half(event)
        else:
            rows = self._new_and_idle(event, event.new_ms)
        ordered: list[int] = rows[: event.blocks_max].tolist()
        return ordered

    def are_recodable(
        self, rows: NDArray[np.int64], namespaces: Collection[NamespaceId]
    ) -> NDArray[np.bool_]:
        """Return for each block whether it is in `namespaces`, and is recoded once it is idle."""
        table, runs = self._rows, self._parts.runs
        found = filter(None, map(self._namespaces.find, namespaces))
        is_wanted = np.isin(table.all_ns_id[rows], [namespace.number for namespace in found])
        is_wanted &= (table.all_flags[rows] & _CHECKED == LIVE) & (table.all_pins[rows] == 0)
        firsts = table.all_run[rows]
        is_wanted &= (runs.all_codec[firsts] == 0) & (runs.all_length[firsts] >= PART_BYTES_MIN)
        return is_wanted

    def _available(self, rows: NDArray[np.int64], event: BeginRecode) -> NDArray[np.int64]:
        """Return those of `rows` that can be recoded now."""
        rows = rows[self.are_recodable(rows, event.namespaces)]
        rows = rows[(self._rows.all_readers[rows] == 0) & self._retention.leases.are_over(rows)]
        return rows[~np.isin(rows, list(self._unread.rows))]

    def _victims(self) -> NDArray[np.int64]:
        leaves = self._retention.coldest(_VICTIMS_MAX)
        rows = dict.fromkeys(row for leaf in leaves for row in self._rows.ancestry(leaf))
        return np.array(list(rows), np.int64)

    def _colder_half(self, event: BeginRecode) -> NDArray[np.int64]:
        """Return the oldest idle blocks of one window of rows, or move to the next window."""
        table, start = self._rows, self._window_start
        flags = table.all_flags[start : start + _WINDOW_ROWS]
        rows = start + np.flatnonzero(flags & (LIVE | COLD) == LIVE)
        if len(rows):
            used_ms = table.all_used_ms[rows]
            limit_ms = min(float(np.median(used_ms)), self._clock.now_ms - event.idle_ms)
            rows = self._available(rows[used_ms <= limit_ms], event)
        if not len(rows):
            end = start + _WINDOW_ROWS
            self._window_start = end if end < len(table.flags) else 0
        return rows[np.argsort(table.all_used_ms[rows])]

    def _new_and_idle(self, event: BeginRecode, new_ms: int) -> NDArray[np.int64]:
        """Return the blocks without a copy first, in the order in which the drives need them."""
        table, now_ms = self._rows, self._clock.now_ms
        rows = self._available(np.flatnonzero(table.all_flags & _CHECKED == LIVE), event)
        has_copy = table.all_flags[rows] & HAS_COPY != 0
        is_new = ~has_copy & (table.all_hits[rows] == 0)
        is_new &= table.all_stored_ms[rows] <= now_ms - new_ms
        is_wanted = is_new | (table.all_used_ms[rows] <= now_ms - event.idle_ms)
        rows, has_copy = rows[is_wanted], has_copy[is_wanted]
        time_ms = np.where(has_copy, table.all_used_ms[rows], table.all_stored_ms[rows])
        ordered: NDArray[np.int64] = rows[np.lexsort((table.all_index[rows], time_ms, has_copy))]
        return ordered
