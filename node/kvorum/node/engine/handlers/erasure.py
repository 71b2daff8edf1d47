"""Removes the blocks of a cache salt, a user or a conversation; see docs/design/deletes.md."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

import numpy as np

from kvorum.core.owners import USER_MASK
from kvorum.core.structures.columns import gather
from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.events.blocks import EraseBlocks, ErasedPage
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import LIVE, NO_ROW
from kvorum.node.engine.state import State

_SEARCHED_ROWS: Final = 131_072
_ERASED_ROWS: Final = 320
"""Of one event, so that it takes a few milliseconds."""


class ErasureHandler:
    """Handles `EraseBlocks`."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._store = state.store
        self._history = state.history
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
        rows = self._select(namespace, event, slice(event.start, end))
        if len(rows) > _ERASED_ROWS:
            rows, end = rows[:_ERASED_ROWS], rows[_ERASED_ROWS]
        count, pinned = 0, []
        # The ends of prompts go first, or the eviction policy would relink all that follows.
        for row in sorted(rows, key=table.index.__getitem__, reverse=True):
            if not table.flags[row] & LIVE:  # it was dropped with an ancestor
                continue
            if self._is_pinned(row, event.spared):
                pinned.append((table.key[row], table.slot[row]))
            else:
                count += self._drop(namespace, event, self._top(event, row))
        return ErasedPage(count, pinned, end if end < len(table.flags) else None)

    def _select(self, namespace: Namespace, event: EraseBlocks, part: slice) -> list[int]:
        table, tag = self._rows, np.uint64(event.tag)
        users = table.all_user[part]
        selected = (table.all_salt[part] == tag) | (users == tag)
        selected |= users & np.uint64(USER_MASK) == tag
        selected &= table.all_ns_id[part] == namespace.number
        selected &= table.all_flags[part] & LIVE > 0
        selected &= table.all_clock[part] <= np.uint64(event.clock)
        rows: list[int] = (np.flatnonzero(selected) + part.start).tolist()
        return rows

    def _is_pinned(self, row: int, spared: Container[bytes]) -> bool:
        return self._rows.pins[row] > 0 or self._rows.key[row] in spared

    def _is_erased(self, event: EraseBlocks, row: int) -> bool:
        table = self._rows
        user = table.user[row]
        is_owned = event.tag in (table.salt[row], user, user & USER_MASK)
        is_earlier = table.clock[row] <= event.clock
        return is_owned and is_earlier and not self._is_pinned(row, event.spared)

    def _top(self, event: EraseBlocks, row: int) -> int:
        """Return the first of the erased blocks that lead to this one."""
        parents = self._rows.parent_row
        while parents[row] != NO_ROW and self._is_erased(event, parents[row]):
            row = parents[row]
        return row

    def _drop(self, namespace: Namespace, event: EraseBlocks, top: int) -> int:
        """Drop a block and the erased blocks that follow it; return how many."""
        erased, has_others = [top], False
        for row in erased:  # the list grows, with each child after its parent
            for child in self._rows.children(row):
                if self._is_erased(event, child):
                    erased.append(child)
                else:
                    has_others = True
        keys = gather(self._rows.key, erased)
        if has_others:  # they follow a shared prefix, and wait until that is stored again
            for row in reversed(erased):
                self._store.drop_alone(namespace, row, Miss.INVALIDATED)
        else:
            self._store.drop(top, Miss.INVALIDATED)
        # Engines take an invalidated block for wrong KV, and would drop their own caches.
        self._history.forget(namespace, keys)
        return len(keys)
