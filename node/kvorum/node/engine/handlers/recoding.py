"""Handles the warm tier's events, which compress blocks within the arena."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvorum.core.errors import InternalError, KvorumError, OverloadedError
from kvorum.node.engine.events.base import Extent
from kvorum.node.engine.events.blocks import EndRead
from kvorum.node.engine.events.tiers import (
    AbortRecode,
    BeginRecode,
    CommitRecode,
    Recodable,
    StageRecode,
)
from kvorum.node.engine.handlers.reads import ReadHandler
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import LIVE, NO_RECODE
from kvorum.node.engine.memory.allocator import RecodedRun
from kvorum.node.engine.state import State
from kvorum.node.engine.tiers.recode_order import RecodeOrder


@dataclass(slots=True)
class _Grant:
    namespace: Namespace
    row: int
    run: int
    runs: list[int] = field(default_factory=list)


class RecodeHandler:
    """Handles the recode events; a recode's id is that of its read grant."""

    def __init__(self, state: State, reads: ReadHandler) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._retention = state.retention
        self._reservations = state.reservations
        self._counters = state.counters
        self._reads = reads
        self._order = RecodeOrder(state)
        self._grants: dict[int, _Grant] = {}

    def __len__(self) -> int:
        return len(self._grants)

    def begin(self, event: BeginRecode) -> tuple[Recodable, ...]:
        """Open reads of the next blocks to encode."""
        chosen: list[int] = []
        left = event.bytes_max
        for row in self._order.rows(event):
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
        raw_runs = self._parts.runs_of(grant.run)
        try:
            for raw_run, (sizes, checksums) in zip(raw_runs, event.parts, strict=True):
                run = self._reservations.stage_like(grant.namespace, raw_run, sum(sizes))
                self._parts.runs.set_recoded(run, RecodedRun(sizes, checksums, event.codec))
                grant.runs.append(run)
        except KvorumError:  # no memory: the block stays raw
            self._discard(grant)
            return None
        return tuple(map(self._parts.stored_extent, grant.runs))

    def commit(self, event: CommitRecode) -> bool:
        """Switch a block to its encoded parts, unless it changed or is being read."""
        grant = self._open_grant(event.id)
        if not grant.runs or not self._is_same(grant):
            self.abort(AbortRecode(event.id))
            return False
        self._close(event.id)
        self._reservations.unstage(grant.namespace, grant.runs)
        self._store.set_runs(grant.row, grant.runs)
        self._counters.recoded_blocks += 1
        return True

    def abort(self, event: AbortRecode) -> None:
        """Cancel a recode."""
        grant = self._open_grant(event.id)
        self._discard(grant)
        if event.is_futile and self._is_current(grant):
            self._rows.flags[grant.row] |= NO_RECODE
        self._close(event.id)

    def _hold(self, row: int) -> Recodable:
        namespace = self._namespaces.numbered(self._rows.ns_id[row])
        run = self._rows.run[row]
        grant_id = self._reads.open_internal([row])
        self._grants[grant_id] = _Grant(namespace, row, run)
        key, group = self._rows.key[row], self._rows.group[row]
        return Recodable(grant_id, namespace.record.id, key, group, self._parts.stored_extents(run))

    def _is_current(self, grant: _Grant) -> bool:
        """Whether the block is visible and has the same payload."""
        rows, row = self._rows, grant.row
        return bool(rows.flags[row] & LIVE) and rows.run[row] == grant.run

    def _is_same(self, grant: _Grant) -> bool:
        """Whether the encoded parts can still replace the block's payload."""
        if grant.namespace.deleted or not self._is_current(grant):
            return False
        if not self._retention.leases.is_over(grant.row):  # a view may map it under that lease
            return False
        return self._rows.readers[grant.row] == 1

    def _open_grant(self, identity: int) -> _Grant:
        grant = self._grants.get(identity)
        if grant is None:
            raise InternalError(f"recode {identity} is not open")
        return grant

    def _discard(self, grant: _Grant) -> None:
        runs = tuple(grant.runs)
        grant.runs.clear()
        self._reservations.release(grant.namespace, runs)

    def _close(self, identity: int) -> None:
        del self._grants[identity]
        self._reads.end(EndRead(identity))
