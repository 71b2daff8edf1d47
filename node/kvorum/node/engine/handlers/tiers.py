"""Handles the events of `events.tiers` that write and register cold copies."""

from __future__ import annotations

from itertools import groupby
from typing import Final

import numpy as np

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.structures.columns import gather, grouped, records, sorted_by, union, with_flag
from kvorum.node.engine.events.base import Miss, NamespaceId
from kvorum.node.engine.events.tiers import (
    BeginDemote,
    DemoteBlocks,
    Demotion,
    DemotionBatch,
    ForgetCold,
    ListInUse,
    ListUnpinnedCopies,
    MarkInUse,
    NewCopy,
    SetCold,
)
from kvorum.node.engine.handlers.reads import ReadHandler
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.pins import WAITING_MS
from kvorum.node.engine.index.table import COLD, HAS_COPY, LIVE, PARKED, REACHABLE, RECODED
from kvorum.node.engine.state import State
from kvorum.node.engine.tiers.write_order import WriteOrder

HANDLE_END: Final = 1 << 72
"""Exclusive upper bound of handles, which start at 1."""


class ColdTierHandler:
    """Handles demotion and the registry of cold copies."""

    def __init__(self, state: State, reads: ReadHandler) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._corruption = state.corruption
        self._copies = state.store.copies
        self._retention = state.retention
        self._clock = state.clock
        self._reads = reads
        self._write_order = WriteOrder(state)
        self._disk_quotas = state.disk_quotas

    def begin_demote(self, event: BeginDemote) -> DemotionBatch:
        """Open a read of the next blocks to demote."""
        chosen: dict[int, None] = {}
        left = event.bytes_max
        for row in self._write_order.rows(event):
            arena_bytes = self._store.arena_bytes(row)
            if len(chosen) >= event.blocks_max or (chosen and arena_bytes > left):
                break
            chosen[row] = None
            left -= arena_bytes
        return self._hold(chosen)

    def demote_blocks(self, event: DemoteBlocks) -> DemotionBatch:
        """Free the memory of the blocks that have a copy, and open a read of the next others."""
        rows, namespace = self._rows, self._namespaces.find(event.namespace)
        known = () if namespace is None else map(namespace.rows.get, dict.fromkeys(event.keys))
        found = [row for row in known if row is not None and not rows.pins[row]]
        found = sorted_by(rows.index, found)
        for row in reversed(found):  # leaves first, as in eviction
            is_idle = not (rows.hot[row] or rows.holds[row] or rows.readers[row])
            is_idle = is_idle and self._retention.leases.is_over(row)
            if is_idle and rows.flags[row] & (COLD | HAS_COPY) == HAS_COPY:
                self._store.evict(row)
        chosen: dict[int, None] = {}
        left = event.bytes_max
        for row in found:
            if left > 0 and not rows.flags[row] & (COLD | HAS_COPY):
                chosen[row] = None
                left -= self._store.arena_bytes(row)
        return self._hold(chosen)

    def set_cold(self, event: SetCold) -> list[bool]:
        """Register cold copies; raise `InvalidArgumentError` for an invalid or duplicate handle."""
        handles = [copy.handle for copy in event.copies]
        self._check_handles(handles)
        namespace = self._namespaces.find(event.namespace)
        if namespace is None:
            return [False] * len(handles)
        table, wanted = self._rows, dict[int, NewCopy]()
        found = self._store.find_many(namespace, [copy.key for copy in event.copies])
        for row, copy in zip(found, event.copies, strict=True):
            if row is None or table.flags[row] & HAS_COPY:
                continue
            if table.group[row] == copy.group:
                wanted.setdefault(row, copy)
        registered = set[int]()
        for rows in self._disk_quotas.admit(namespace, list(wanted)) if wanted else ():
            admitted = [wanted[row].handle for row in rows]
            self._copies.add(rows, admitted)
            registered.update(admitted)
            for row in rows:
                if saved_bytes := wanted[row].saved_bytes:
                    self._copies.set_saved(row, saved_bytes)
            for row in with_flag(table.flags, rows, PARKED):
                self._retention.unpark(row)
        return [handle in registered for handle in handles]

    def forget(self, event: ForgetCold) -> int:
        """Unregister copies; return how many blocks were dropped as a result."""
        gone = 0
        for handle in event.handles:
            row = self._copies.row(handle)
            if row is None:
                continue
            self._copies.remove(row)
            if not self._rows.flags[row] & COLD:
                if event.is_displaced:
                    self._copies.mark_displaced(row)
            elif event.is_corrupt:
                self._corruption.drop_corrupt(row)
                gone += 1
            else:
                gone += len(self._store.drop(row, Miss.EVICTED))
        return gone

    def list_in_use(self, event: ListInUse) -> list[int]:
        """Return the handles of the blocks in use."""
        table = self._rows
        if event.handles is None:
            rows = np.flatnonzero(table.all_flags & (LIVE | COLD | HAS_COPY) == LIVE | HAS_COPY)
        else:
            known = [row for row in map(self._copies.row, event.handles) if row is not None]
            rows = np.array(known, np.int64)
        since_ms = self._clock.now_ms if event.since_ms is None else event.since_ms
        rows = rows[self._retention.are_in_use(rows, since_ms)]
        used_ms = self._retention.last_use_ms(rows)
        order = np.lexsort((table.all_index[rows], -used_ms))[: event.blocks_max]
        return list(map(self._copies.handle, rows[order].tolist()))

    def list_unpinned(self, event: ListUnpinnedCopies) -> list[int]:
        """Return handles of blocks that no pin protects."""
        if not len(self._copies):
            return []
        table = self._rows
        has_copy = table.all_flags & (LIVE | HAS_COPY) == LIVE | HAS_COPY
        rows = np.flatnonzero(has_copy & (table.all_pins == 0))
        orphaned_ms = self._store.orphaned_ms
        if orphaned_ms is not None and self._clock.now_ms < orphaned_ms + WAITING_MS:
            # Their pins return with the block that was overwritten, and this is their only copy.
            rows = rows[table.all_flags[rows] & (COLD | REACHABLE) != COLD]
        return list(map(self._copies.handle, rows[: event.blocks_max].tolist()))

    def mark_in_use(self, event: MarkInUse) -> list[tuple[NamespaceId, bytes, int]]:
        """Count a hit for each known copy."""
        table, found = self._rows, []
        for row in map(self._copies.row, event.handles):
            if row is not None:
                table.hits[row] = max(table.hits[row], 1)
                name = self._namespaces.numbered(table.ns_id[row]).record.id
                found.append((name, table.key[row], self._parts.size_bytes(table.run[row])))
        return found

    def _hold(self, chosen: dict[int, None]) -> DemotionBatch:
        if not chosen:
            return DemotionBatch(0, ())
        grant_id = self._reads.open_internal(list(chosen))
        demotions: list[Demotion] = []
        for number, rows in groupby(chosen, self._rows.ns_id.__getitem__):
            demotions += self._demotions(self._namespaces.numbered(number), list(rows))
        return DemotionBatch(grant_id, tuple(demotions))

    def _demotions(self, namespace: Namespace, rows: list[int]) -> list[Demotion]:
        parts, firsts = self._parts, gather(self._rows.run, rows)
        if union(self._rows.flags, rows) & RECODED:
            extents = list(map(parts.stored_extents, firsts))
        else:
            extents = grouped(parts.extents(parts.runs_of_many(firsts)), namespace.parts)
        return records(Demotion, zip(self._store.replicas(namespace, rows), extents, strict=True))

    def _check_handles(self, handles: list[int]) -> None:
        are_in_range = all(0 < handle < HANDLE_END for handle in handles)
        if not (
            are_in_range and len(set(handles)) == len(handles) and self._copies.are_new(handles)
        ):
            raise InvalidArgumentError(
                f"one of the cold handles {handles} is out of range or already in use",
                field="handle",
                limit=f"1 to {HANDLE_END - 1}",
            )
