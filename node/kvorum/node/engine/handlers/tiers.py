"""Handles the cold-tier and warm-tier events of `events.tiers`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

import numpy as np

from kvorum.core.errors import InternalError, InvalidArgumentError, KvorumError, OverloadedError
from kvorum.core.structures.columns import sorted_by
from kvorum.node.engine.events import (
    AbortRecode,
    BeginDemote,
    BeginRecode,
    CommitRecode,
    DemoteBlocks,
    Demotion,
    DemotionBatch,
    EndRead,
    Extent,
    ForgetCold,
    Miss,
    NamespaceId,
    Recodable,
    SetCold,
    StageRecode,
)
from kvorum.node.engine.events.tiers import ListInUse, MarkInUse
from kvorum.node.engine.handlers.reads import ReadHandler
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import COLD, HAS_COPY, LIVE, NO_RECODE
from kvorum.node.engine.state import State
from kvorum.node.engine.tiers.write_order import WriteOrder

HANDLE_END: Final = 1 << 72
"""Exclusive upper bound of handles, which start at 1."""

# Candidates examined per event. This bounds its duration, and later candidates are likely to be
# used again before they are evicted.
_SCAN_MAX: Final = 1_024
_WINDOW_ROWS: Final = 65_536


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

    def set_cold(self, event: SetCold) -> bool:
        """Register a cold copy; raise `InvalidArgumentError` for an invalid or duplicate handle."""
        self._check_handle(event.handle)
        namespace = self._namespaces.find(event.namespace)
        row = None if namespace is None else self._store.find(namespace, event.key)
        if namespace is None or row is None or self._rows.group[row] != event.group:
            return False
        if self._copies.handle(row) or not self._disk_quotas.admit(namespace, row):
            return False
        self._copies.set(row, event.handle)
        self._retention.unpark(row)
        return True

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
        return DemotionBatch(grant_id, tuple(map(self._demotion, chosen)))

    def _demotion(self, row: int) -> Demotion:
        namespace = self._namespaces.numbered(self._rows.ns_id[row])
        block = self._store.replica(namespace, row)
        offsets = map(self._parts.allocator.offset, self._parts.runs_of(self._rows.run[row]))
        extents = map(Extent, offsets, block.frame_sizes, block.frame_crc32c, block.codecs)
        return Demotion(block, tuple(extents))

    def _check_handle(self, handle: int) -> None:
        if not 0 < handle < HANDLE_END or self._copies.row(handle) is not None:
            raise InvalidArgumentError(
                f"cold handle {handle} is out of range or already in use",
                field="handle",
                limit=f"1 to {HANDLE_END - 1}",
            )


@dataclass(slots=True)
class _RecodeGrant:
    namespace: Namespace
    row: int
    run: int
    runs: list[int] = field(default_factory=list)


class RecodeHandler:
    """Handles the warm tier's recode events; a recode's id is that of its read grant."""

    def __init__(self, state: State, reads: ReadHandler) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._retention = state.retention
        self._reservations = state.reservations
        self._counters = state.counters
        self._reads = reads
        self._clock = state.clock
        self._grants: dict[int, _RecodeGrant] = {}
        self._window_start = 0

    def __len__(self) -> int:
        return len(self._grants)

    def begin(self, event: BeginRecode) -> tuple[Recodable, ...]:
        """Open reads of the next blocks to encode."""
        spaces = {
            namespace.number
            for name in event.namespaces
            if (namespace := self._namespaces.find(name)) is not None
        }
        chosen: list[int] = []
        left = event.bytes_max
        for row in self._idle(spaces, event) if event.idle_ms else self._candidates(spaces):
            arena_bytes = self._store.arena_bytes(row)
            if len(chosen) >= event.blocks_max or (chosen and arena_bytes > left):
                break
            chosen.append(row)
            left -= arena_bytes
        held: list[Recodable] = []
        try:
            held.extend(map(self._hold, chosen))
        except OverloadedError:  # too many open reads: return those opened so far
            if not held:
                raise
        return tuple(held)

    def stage(self, event: StageRecode) -> tuple[Extent, ...] | None:
        """Reserve memory for an encoded block."""
        grant = self._open_grant(event.id)
        if grant.runs:
            raise InternalError(f"recode {event.id} is already staged")
        if not self._is_same(grant):
            return None
        try:
            for sizes, checksums in event.parts:
                run = self._reservations.stage(grant.namespace, sizes, checksums, event.codec)
                grant.runs.append(run)
        except KvorumError:  # no memory: the block stays raw
            self._discard(grant)
            return None
        return tuple(map(self._parts.extent, grant.runs))

    def commit(self, event: CommitRecode) -> bool:
        """Switch a block to its encoded parts, unless it changed or is being read."""
        grant = self._open_grant(event.id)
        if not grant.runs or not self._is_same(grant):
            self.abort(AbortRecode(event.id))
            return False
        row, namespace, parts = grant.row, grant.namespace, self._parts
        old, runs = grant.run, tuple(grant.runs)
        grant.runs.clear()
        self._reservations.unstage(namespace, runs)
        # Replicas are compared by the digest of the original write.
        parts.origins[runs[0]] = parts.digest(old)
        new = parts.join(runs, row)
        before, after = parts.arena_bytes(old), parts.arena_bytes(new)
        self._store.index_bytes += parts.index_bytes(new) - parts.index_bytes(old)
        namespace.add_used(after - before)
        self._retention.grow(row, after - before)
        self._close(event.id)
        self._rows.run[row] = new
        self._rows.flags[row] |= NO_RECODE  # recode once, even after an overwrite
        parts.free(old)
        self._counters.recoded_blocks += 1
        return True

    def abort(self, event: AbortRecode) -> None:
        """Cancel a recode."""
        grant = self._open_grant(event.id)
        self._discard(grant)
        if event.is_futile and self._is_current(grant):
            self._rows.flags[grant.row] |= NO_RECODE
        self._close(event.id)

    def _candidates(self, spaces: set[int]) -> list[int]:
        rows = self._rows
        found: dict[int, None] = {}
        for leaf in self._retention.coldest(_SCAN_MAX):
            if rows.ns_id[leaf] not in spaces:
                continue
            for row in rows.ancestry(leaf):
                is_excluded = rows.flags[row] & (COLD | HAS_COPY | NO_RECODE) or rows.readers[row]
                if not is_excluded and self._retention.leases.is_over(row) and self._is_raw(row):
                    found[row] = None
        return list(found)

    def _idle(self, spaces: set[int], event: BeginRecode) -> list[int]:
        """Return the oldest idle raw blocks of one window of rows, or move to the next window."""
        table, start = self._rows, self._window_start
        flags = table.all_flags[start : start + _WINDOW_ROWS]
        rows = start + np.flatnonzero(flags & (LIVE | COLD) == LIVE)
        if len(rows):
            used_ms = table.all_used_ms[rows]
            is_wanted = used_ms <= min(
                float(np.median(used_ms)), self._clock.now_ms - event.idle_ms
            )
            is_wanted &= table.all_flags[rows] & (HAS_COPY | NO_RECODE) == 0
            is_wanted &= (table.all_readers[rows] == 0) & (table.all_pins[rows] == 0)
            is_wanted &= self._retention.leases.are_over(rows)
            is_wanted &= self._parts.runs.all_codec[table.all_run[rows]] == 0
            rows = rows[is_wanted & np.isin(table.all_ns_id[rows], list(spaces))]
        if not len(rows):
            end = start + _WINDOW_ROWS
            self._window_start = end if end < len(table.flags) else 0
        oldest: list[int] = rows[np.argsort(table.all_used_ms[rows])[: event.blocks_max]].tolist()
        return [row for row in oldest if self._is_raw(row)]

    def _is_raw(self, row: int) -> bool:
        codecs = self._parts.runs.codec
        return not any(codecs[part] for part in self._parts.runs_of(self._rows.run[row]))

    def _hold(self, row: int) -> Recodable:
        namespace = self._namespaces.numbered(self._rows.ns_id[row])
        run = self._rows.run[row]
        extents = tuple(map(self._parts.extent, self._parts.runs_of(run)))
        grant_id = self._reads.open_internal([row])
        self._grants[grant_id] = _RecodeGrant(namespace, row, run)
        key, group = self._rows.key[row], self._rows.group[row]
        return Recodable(grant_id, namespace.record.id, key, group, extents)

    def _is_current(self, grant: _RecodeGrant) -> bool:
        """Whether the block is visible and has the same payload."""
        rows, row = self._rows, grant.row
        return bool(rows.flags[row] & LIVE) and rows.run[row] == grant.run

    def _is_same(self, grant: _RecodeGrant) -> bool:
        """Whether the encoded parts can still replace the block's payload."""
        if grant.namespace.deleted or not self._is_current(grant):
            return False
        if not self._retention.leases.is_over(grant.row):  # a view may map it under that lease
            return False
        is_copied = self._rows.flags[grant.row] & HAS_COPY
        return not is_copied and self._rows.readers[grant.row] == 1

    def _open_grant(self, identity: int) -> _RecodeGrant:
        grant = self._grants.get(identity)
        if grant is None:
            raise InternalError(f"recode {identity} is not open")
        return grant

    def _discard(self, grant: _RecodeGrant) -> None:
        runs = tuple(grant.runs)
        grant.runs.clear()
        self._reservations.release(grant.namespace, runs)

    def _close(self, identity: int) -> None:
        del self._grants[identity]
        self._reads.end(EndRead(identity))
