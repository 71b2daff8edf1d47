"""Removes the blocks of a cache salt, a user or a conversation; see docs/design/deletes.md."""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core.owners import USER_MASK
from kvorum.core.structures.columns import flattened, gather
from kvorum.node.engine.events.blocks import EraseBlocks, ErasedPage
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import LIVE, NO_ROW
from kvorum.node.engine.state import State

_Rows = NDArray[np.intp]

_SEARCHED_ROWS: Final = 32_768
_ERASED_ROWS: Final = 512
"""Of one event, so that it takes a few milliseconds."""


class ErasureHandler:
    """Handles `EraseBlocks`."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._store = state.store
        self._erasures = state.erasures

    def erase(self, event: EraseBlocks) -> ErasedPage:
        """Erase in the next rows of the table."""
        namespace, table = self._namespaces.find(event.namespace), self._rows
        if namespace is None:
            return ErasedPage(0, [], None)
        if event.start == 0 and event.rejects_copies:
            self._erasures.record(namespace, event.tag, event.clock)
        if not namespace.has_owners:
            return ErasedPage(0, [], None)
        end = event.start + _SEARCHED_ROWS
        page = slice(event.start, end)
        rows = np.flatnonzero(self._are_covered(namespace, event, page)) + event.start
        if len(rows) > _ERASED_ROWS:
            rows, end = rows[:_ERASED_ROWS], int(rows[_ERASED_ROWS])
        is_pinned = self._are_pinned(event, rows)
        pinned = [(table.key[row], table.slot[row]) for row in rows[is_pinned].tolist()]
        count = 0 if is_pinned.all() else self._drop(namespace, event, rows[~is_pinned])
        return ErasedPage(count, pinned, end if end < len(table.flags) else None)

    def _drop(self, namespace: Namespace, event: EraseBlocks, rows: _Rows) -> int:
        """Drop blocks, and the erased ones that they are connected to; return how many."""
        table = self._rows
        tops: set[int] = set()
        while len(rows):
            is_inner = self._have_erased_parent(namespace, event, rows)
            tops.update(rows[~is_inner].tolist())
            rows = np.setdiff1d(table.all_parent_row[rows[is_inner]], rows)
        below = np.unique(flattened(map(table.subtree, tops)))
        is_erased = self._are_erased(namespace, event, below)
        is_inner = self._have_erased_parent(namespace, event, below)
        # Other owners' blocks after a shared prefix wait until that is stored again.
        for row in below[is_inner & ~is_erased].tolist():
            self._store.orphan(namespace, row)
        return self._store.erase(below[is_erased & ~is_inner].tolist())

    def _are_covered(
        self, namespace: Namespace, event: EraseBlocks, rows: _Rows | slice
    ) -> NDArray[np.bool_]:
        table, tag = self._rows, np.uint64(event.tag)
        users = table.all_user[rows]
        covered: NDArray[np.bool_] = (table.all_salt[rows] == tag) | (users == tag)
        covered |= users & np.uint64(USER_MASK) == tag
        covered &= table.all_ns_id[rows] == namespace.number
        covered &= table.all_flags[rows] & LIVE > 0
        covered &= table.all_clock[rows] <= np.uint64(event.clock)
        return covered

    def _are_pinned(self, event: EraseBlocks, rows: _Rows) -> NDArray[np.bool_]:
        pinned: NDArray[np.bool_] = self._rows.all_pins[rows] > 0
        if event.spared:
            keys = gather(self._rows.key, rows.tolist())
            pinned |= np.array([key in event.spared for key in keys], np.bool_)
        return pinned

    def _are_erased(
        self, namespace: Namespace, event: EraseBlocks, rows: _Rows
    ) -> NDArray[np.bool_]:
        return self._are_covered(namespace, event, rows) & ~self._are_pinned(event, rows)

    def _have_erased_parent(
        self, namespace: Namespace, event: EraseBlocks, rows: _Rows
    ) -> NDArray[np.bool_]:
        parents = self._rows.all_parent_row[rows].astype(np.intp)
        found: NDArray[np.bool_] = parents != NO_ROW
        found[found] = self._are_erased(namespace, event, parents[found])
        return found
