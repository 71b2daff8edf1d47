"""Handles the events that make cold and recoded blocks readable, in the arena or in a buffer."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kvorum.core.errors import InternalError, KvorumError, OverloadedError
from kvorum.node.engine.events.tiers import (
    AbortPromote,
    BeginPromote,
    CommitPromote,
    PromoteGrant,
    Purpose,
)
from kvorum.node.engine.handlers.reads import ReadHandler
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import COLD, LIVE, NO_ROW, RECODED
from kvorum.node.engine.memory.allocator import granule_bytes
from kvorum.node.engine.state import State
from kvorum.node.engine.tiers.read_buffers import Buffer

_AHEAD_SHARES: Final = {Purpose.LOOKUP: 0.25, Purpose.READ: 0.5}
"""How much of the arena may hold blocks that are read ahead."""


@dataclass(slots=True)
class _Grant:
    """A promotion in progress, into `runs` of the arena or into `buffer`.

    It reads the copy `handle`, or decodes the payload whose first run is `source`.
    """

    namespace: Namespace
    row: int
    handle: int
    purpose: Purpose
    held: list[int]
    source: int = NO_ROW
    runs: list[int] = field(default_factory=list)
    buffer: Buffer | None = None


class PromotionHandler:
    """Handles `BeginPromote`, `CommitPromote` and `AbortPromote`."""

    def __init__(self, state: State, reads: ReadHandler) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._corruption = state.corruption
        self._copies = state.store.copies
        self._retention = state.retention
        self._reservations = state.reservations
        self._buffers = state.read_buffers
        self._unread = state.unread
        self._counters = state.counters
        self._grant_ids = state.grant_ids
        self._capacity_bytes = state.settings.capacity_bytes
        self._reads = reads
        self._grants: dict[int, _Grant] = {}
        self._promoting: set[int] = set()

    def __len__(self) -> int:
        return len(self._grants)

    def begin(self, event: BeginPromote) -> PromoteGrant | None:
        """Reserve memory for a block; raises as `Reservations.stage` does."""
        namespace = self._namespaces.get(event.namespace)
        row = self._store.find(namespace, event.key)
        if row is None or row in self._promoting or not self._is_needed(row, event.purpose):
            return None
        handle = self._copies.handle(row)
        block = self._store.replica(namespace, row)
        # Evicting its prefix to make room would only cause another disk read.
        held = [row, *self._retention.prefix_of(namespace, event.key, block.parent)]
        for one in held:
            self._retention.hold(one)
        grant = _Grant(namespace, row, handle, event.purpose, held)
        if self._rows.flags[row] & RECODED:
            grant.source = self._store.begin_read(row)
        try:
            self._reserve(grant, [sum(sizes) for sizes in block.frame_sizes], event)
        except KvorumError:
            self._release(grant)
            raise
        if not self._is_same(grant):  # eviction dropped the block itself
            self._release(grant)
            return None
        grant_id = next(self._grant_ids)
        self._grants[grant_id] = grant
        self._promoting.add(row)
        if grant.buffer is None:
            extents = tuple(map(self._parts.extent, grant.runs))
        else:
            extents = self._reads.extents(row, grant.buffer)
        sources = self._parts.stored_extents(grant.source)
        return PromoteGrant(grant_id, handle, block, extents, sources)

    def commit(self, event: CommitPromote) -> bool:
        """Make a block readable, unless it was dropped or replaced meanwhile."""
        grant = self._close(event.grant_id)
        is_same = self._is_same(grant)
        if is_same:
            self._publish(grant)
        self._release(grant)
        return is_same

    def abort(self, event: AbortPromote) -> None:
        """Cancel a promotion."""
        grant = self._close(event.grant_id)
        if event.is_corrupt and grant.source != NO_ROW and self._is_same(grant):
            self._corruption.discard_arena_bytes(grant.row)
        self._release(grant)

    def _is_needed(self, row: int, purpose: Purpose) -> bool:
        flags = self._rows.flags[row]
        if purpose is Purpose.WARM:
            return bool(flags & COLD)
        is_unreadable = bool(flags & (COLD | RECODED))
        return is_unreadable and self._buffers.find(self._reads.buffer_name(row)) is None

    def _reserve(self, grant: _Grant, part_bytes: list[int], event: BeginPromote) -> None:
        """Reserve the memory that suits the purpose, or else the other kind."""
        size = sum(map(granule_bytes, part_bytes))
        is_lossy = grant.source != NO_ROW and self._would_drop_blocks(grant.namespace, size)
        prefers_buffer = event.purpose is Purpose.COPY or (
            is_lossy and event.purpose is Purpose.READ
        )
        if prefers_buffer and self._take_buffer(grant, part_bytes, event):
            return
        if is_lossy and event.is_ahead:
            raise OverloadedError(
                f"no free memory to decode {size} bytes ahead", field="engine.capacity_bytes"
            )
        try:
            self._check_ahead(size, event)
            self._stage(grant, size)
        except KvorumError:
            if event.purpose is not Purpose.READ or not self._take_buffer(grant, part_bytes, event):
                raise

    def _would_drop_blocks(self, namespace: Namespace, size: int) -> bool:
        """Whether making room would undo the gain of compression, as no victim has a cold copy."""
        if len(self._copies):
            return False
        has_room = all(quota.has_room(size) for quota in self._reservations.quotas.of(namespace))
        return not (has_room and self._parts.allocator.fits(size))

    def _take_buffer(self, grant: _Grant, part_bytes: list[int], event: BeginPromote) -> bool:
        buffers = self._buffers
        if not self._reservations.may_write(event.namespace.tenant):
            return False
        # Half of the buffers are left to the reads that a caller is waiting for.
        if not event.is_ahead or buffers.used_bytes + sum(part_bytes) <= buffers.size_bytes // 2:
            grant.buffer = buffers.reserve(self._reads.buffer_name(grant.row), part_bytes)
        return grant.buffer is not None

    def _check_ahead(self, size: int, event: BeginPromote) -> None:
        """Keep blocks that wait for their reader from taking the memory that stores need."""
        limit = int(self._capacity_bytes * _AHEAD_SHARES.get(event.purpose, 0))
        taken = self._unread.arena_bytes + self._reservations.staged_bytes
        if event.is_ahead and taken + size > limit:
            raise OverloadedError(
                f"read-ahead is at its limit: {taken} bytes in use, {size} more requested",
                field="engine.capacity_bytes",
                limit=f"{limit} bytes",
            )

    def _stage(self, grant: _Grant, size: int) -> None:
        """Reserve arena memory for all parts, or for none."""
        runs = list[int]()
        try:
            self._retention.check_growth(grant.row, size - self._store.arena_bytes(grant.row))
            for part in self._parts.runs_of(self._rows.run[grant.row]):
                run = self._reservations.stage_like(grant.namespace, part)
                runs.append(run)  # one by one, so that an error releases the earlier ones
        except KvorumError:
            self._reservations.release(grant.namespace, runs)
            raise
        grant.runs = runs

    def _publish(self, grant: _Grant) -> None:
        row, is_cold = grant.row, grant.source == NO_ROW
        runs, grant.runs = grant.runs, []
        self._reservations.unstage(grant.namespace, runs)
        if grant.buffer is not None:
            self._buffers.publish(grant.buffer)
            self._counters.buffered_blocks += is_cold
        elif is_cold:
            self._store.promote(row, runs)
            self._counters.promoted_blocks += 1
        else:
            self._store.set_runs(row, runs)
            # Without a hit it would count as new, and be recoded before its other parts are read.
            self._rows.hits[row] = max(self._rows.hits[row], 1)
        if grant.purpose is not Purpose.WARM:
            self._unread.add(row, self._store.arena_bytes(row) if runs else 0, grant.buffer)

    def _is_same(self, grant: _Grant) -> bool:
        """Whether the block still has the copy or the recoded payload that is read."""
        flags = self._rows.flags[grant.row]
        if grant.source != NO_ROW:
            return bool(flags & LIVE) and self._rows.run[grant.row] == grant.source
        return bool(flags & COLD) and self._copies.handle(grant.row) == grant.handle

    def _close(self, grant_id: int) -> _Grant:
        grant = self._grants.pop(grant_id, None)
        if grant is None:
            raise InternalError(f"promotion {grant_id} is not open")
        self._promoting.discard(grant.row)
        return grant

    def _release(self, grant: _Grant) -> None:
        self._reservations.release(grant.namespace, grant.runs)
        if grant.buffer is not None:
            self._buffers.release(grant.buffer)
        if grant.source != NO_ROW:
            self._store.end_read(grant.row, grant.source)
        for row in grant.held:
            self._retention.release(row)
