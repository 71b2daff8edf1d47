"""Handles the events that make cold and recoded blocks readable, in the arena or in buffers.

Each event covers a run of blocks, so that the run shares its holds, its eviction and its entry in
the eviction policy. A single block is a run of one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

from kvorum.core import error_fields
from kvorum.core.errors import (
    ArenaFullError,
    InternalError,
    KvorumError,
    OverloadedError,
    QuotaError,
)
from kvorum.core.structures.columns import flattened, gather, grouped, records, take
from kvorum.node.engine.events.base import Extent
from kvorum.node.engine.events.tiers import (
    BeginPromote,
    CommitPromote,
    Promotion,
    PromotionBatch,
    Purpose,
)
from kvorum.node.engine.handlers.reads import ReadHandler
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import COLD, LIVE, RECODED, UNREADABLE
from kvorum.node.engine.memory.allocator import granule_bytes
from kvorum.node.engine.state import State
from kvorum.node.engine.tiers.read_buffers import Buffer

_AHEAD_SHARES: Final = {Purpose.LOOKUP: 0.25, Purpose.READ: 0.5}
"""How much of the arena may hold blocks that are read ahead."""


@dataclass(slots=True)
class _Grant:
    """A promotion in progress. Its blocks go either to `runs` of the arena or to `buffers`.

    Attributes:
        handles: of the blocks' cold copies.
        sources: the first run of each recoded payload, which is read instead of the copy.
        runs: of all parts, block by block.
    """

    namespace: Namespace
    purpose: Purpose
    rows: list[int]
    handles: list[int]
    held: list[int]
    sources: list[int] = field(default_factory=list)
    runs: list[int] = field(default_factory=list)
    buffers: list[Buffer] = field(default_factory=list)


class PromotionHandler:
    """Handles `BeginPromote` and `CommitPromote`."""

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

    def begin(self, event: BeginPromote) -> PromotionBatch:
        """Reserve memory for a run; raises as `Reservations.stage` does."""
        namespace = self._namespaces.get(event.namespace)
        found = self._store.find_many(namespace, event.keys)
        rows, sizes, taken = self._select(found, event)
        if not rows:
            return PromotionBatch(0, taken)
        blocks = self._store.replicas(namespace, rows)
        parts = self._parts.extents(self._parts.runs_of_many(gather(self._rows.run, rows)))
        grant = self._open(namespace, rows, event.purpose)
        try:
            self._reserve(grant, parts, sizes, event)
        except KvorumError:
            self._release(grant)
            raise
        count = len(grant.buffers) or len(grant.runs) // namespace.parts
        if count < len(rows):
            taken = found.index(rows[count])
            self._shorten(grant, count)
        if len(self._unchanged(grant)) < count:  # eviction has dropped one of the blocks
            self._release(grant)
            return PromotionBatch(0, 0)
        grant_id = next(self._grant_ids)
        self._grants[grant_id] = grant
        self._promoting.update(grant.rows)
        if grant.buffers:
            extents = list(map(self._reads.extents, grant.rows, grant.buffers))
        else:
            extents = grouped(self._parts.extents(grant.runs), namespace.parts)
        sources = list(map(self._parts.stored_extents, grant.sources)) or [()] * count
        promotions = zip(grant.handles, blocks[:count], extents, sources, strict=True)
        return PromotionBatch(grant_id, taken, records(Promotion, promotions))

    def commit(self, event: CommitPromote) -> list[int]:
        """Make the verified blocks readable, unless they were dropped or replaced meanwhile."""
        grant = self._grants.pop(event.grant_id, None)
        if grant is None:
            raise InternalError(f"promotion {event.grant_id} is not open")
        self._promoting.difference_update(grant.rows)
        positions = [at for at in self._unchanged(grant) if at not in event.failed]
        if positions:
            self._publish(grant, positions)
        for at in event.corrupt if grant.sources else ():
            if at in self._unchanged(grant):  # an earlier one takes its descendants with it
                self._corruption.discard_arena_bytes(grant.rows[at])
        self._release(grant)
        return positions

    def _select(
        self, found: Sequence[int | None], event: BeginPromote
    ) -> tuple[list[int], list[int], int]:
        """Return the run's rows, the arena bytes that each needs, and `PromotionBatch.taken`."""
        flags, lengths = self._rows.flags, self._parts.runs.length
        sizes: dict[int, int] = {}
        kind, left_bytes = 0, event.bytes_max
        if event.purpose is Purpose.LOOKUP:  # it is retried until the share has room
            left_bytes = min(left_bytes, self._share_bytes(event.purpose) - self._ahead_bytes)
        for position, row in enumerate(found):
            if row is None or row in self._promoting or not self._is_needed(row, event.purpose):
                continue
            if sizes and (left_bytes <= 0 or flags[row] & UNREADABLE != kind):
                return list(sizes), list(sizes.values()), position
            kind = flags[row] & UNREADABLE
            part_bytes = gather(lengths, self._parts.runs_of(self._rows.run[row]))
            sizes[row] = sum(map(granule_bytes, part_bytes))
            left_bytes -= sizes[row]
        return list(sizes), list(sizes.values()), len(found)

    def _is_needed(self, row: int, purpose: Purpose) -> bool:
        flags = self._rows.flags[row]
        if purpose is Purpose.WARM:
            return bool(flags & COLD)
        is_unreadable = bool(flags & UNREADABLE)
        return is_unreadable and self._buffers.find(self._reads.buffer_name(row)) is None

    def _open(self, namespace: Namespace, rows: list[int], purpose: Purpose) -> _Grant:
        """Hold the blocks and their prefix, whose eviction would only cause another disk read."""
        table, held, previous_key = self._rows, list(rows), b""
        for row in rows:
            if table.parent[row] != previous_key:
                held += self._retention.prefix_of(namespace, table.key[row], table.parent[row])
            previous_key = table.key[row]
        self._retention.hold_many(held)
        grant = _Grant(namespace, purpose, rows, self._copies.handles(rows), held)
        if table.flags[rows[0]] & RECODED:
            grant.sources = list(map(self._store.begin_read, rows))
        return grant

    def _shorten(self, grant: _Grant, count: int) -> None:
        """Remove the blocks after the first `count`, which have no memory."""
        for row, source in zip(grant.rows[count:], grant.sources[count:], strict=False):
            self._store.end_read(row, source)
        grant.rows = grant.rows[:count]
        grant.handles = grant.handles[:count]
        grant.sources = grant.sources[:count]

    def _reserve(
        self, grant: _Grant, parts: list[Extent], sizes: list[int], event: BeginPromote
    ) -> None:
        """Reserve the memory that suits the purpose, or else the other kind, for leading blocks."""
        if grant.sources and self._would_drop_blocks(grant.namespace, sum(sizes)):
            sizes = sizes[:1]
        is_lossy = bool(grant.sources) and self._would_drop_blocks(grant.namespace, sizes[0])
        prefers_buffer = event.purpose is Purpose.COPY or (
            is_lossy and event.purpose is Purpose.READ
        )
        if prefers_buffer and self._take_buffers(grant, parts, event):
            return
        if is_lossy and event.is_ahead:
            raise OverloadedError(
                f"no free memory to decode {sizes[0]} bytes ahead", field="engine.capacity_bytes"
            )
        try:
            count = self._count_in_share(sizes, event)
            if event.purpose is Purpose.WARM:
                count = min(count, self._count_in_pinned_share(grant.rows, sizes))
            wanted = parts[: count * grant.namespace.parts]
            grant.runs = self._stage(grant.namespace, wanted, sizes[0], event)
        except KvorumError:
            if event.purpose is not Purpose.READ or not self._take_buffers(grant, parts, event):
                raise

    def _stage(
        self, namespace: Namespace, parts: list[Extent], first_bytes: int, event: BeginPromote
    ) -> list[int]:
        """Pins may fill the arena or a quota, which must not make those on disk unreadable."""
        is_awaited = event.purpose in (Purpose.READ, Purpose.COPY) and not event.is_ahead
        while True:
            try:
                return self._reservations.stage_leading(namespace, parts)
            except (ArenaFullError, QuotaError):
                if not (is_awaited and self._reservations.spill_pins_for(namespace, first_bytes)):
                    raise

    def _would_drop_blocks(self, namespace: Namespace, size: int) -> bool:
        """Whether making room would undo the gain of compression, as no victim has a cold copy."""
        if len(self._copies):
            return False
        has_room = all(quota.has_room(size) for quota in self._reservations.quotas.of(namespace))
        return not (has_room and self._parts.allocator.fits(size))

    def _take_buffers(self, grant: _Grant, parts: list[Extent], event: BeginPromote) -> bool:
        buffers, is_ahead = self._buffers, event.is_ahead
        if not self._reservations.may_write(event.namespace.tenant):
            return False
        part_bytes = grouped([part.size for part in parts], grant.namespace.parts)
        for position in self._unchanged(grant):
            # Half of the buffers are left to the reads that a caller is waiting for.
            sizes = part_bytes[position]
            is_over_share = is_ahead and buffers.used_bytes + sum(sizes) > buffers.size_bytes // 2
            if is_over_share or position != len(grant.buffers):
                break
            buffer = buffers.reserve(self._reads.buffer_name(grant.rows[position]), sizes)
            if buffer is None:
                break
            grant.buffers.append(buffer)
            is_ahead = True
        return bool(grant.buffers)

    def _count_in_share(self, sizes: list[int], event: BeginPromote) -> int:
        """Keep blocks that wait for their reader from taking the memory that stores need."""
        if event.purpose is Purpose.WARM and not event.is_ahead:
            return len(sizes)
        limit, taken = self._share_bytes(event.purpose), self._ahead_bytes
        count = bisect_right(list(accumulate(sizes)), limit - taken)
        if event.is_ahead and not count:
            raise OverloadedError(
                f"read-ahead is at its limit: {taken} bytes in use, {sizes[0]} more requested",
                field="engine.capacity_bytes",
                limit=f"{limit} bytes",
            )
        return max(count, 1)

    def _share_bytes(self, purpose: Purpose) -> int:
        return int(self._capacity_bytes * _AHEAD_SHARES.get(purpose, 0))

    @property
    def _ahead_bytes(self) -> int:
        return self._unread.arena_bytes + self._reservations.staged_bytes

    def _count_in_pinned_share(self, rows: list[int], sizes: list[int]) -> int:
        """Return how many leading blocks can be warmed without displacing pins; raise for none."""
        pins, room_bytes = self._rows.pins, max(-self._retention.pinned_excess_bytes, 0)
        growth = [size if pins[row] else 0 for row, size in zip(rows, sizes, strict=False)]
        if not (count := bisect_right(list(accumulate(growth)), room_bytes)):
            raise OverloadedError(
                f"pins fill their share of the arena: {self._retention.pinned_bytes} bytes",
                field=error_fields.PINNED_MAX,
            )
        return count

    def _publish(self, grant: _Grant, positions: list[int]) -> None:
        """Make the blocks at `positions` readable; the grant keeps the runs of the others."""
        rows = list(take(grant.rows, positions))
        buffers: list[Buffer] = []
        sizes: list[int] = []
        if grant.buffers:
            buffers += take(grant.buffers, positions)
            for buffer in buffers:
                self._buffers.publish(buffer)
            self._counters.buffered_blocks += 0 if grant.sources else len(rows)
        else:
            by_position = dict(enumerate(grouped(grant.runs, grant.namespace.parts)))
            runs = list(map(by_position.pop, positions))
            grant.runs = flattened(by_position.values())
            sizes = self._attach(grant, rows, runs)
        if grant.purpose is not Purpose.WARM:
            self._unread.add(rows, sizes, buffers)

    def _attach(self, grant: _Grant, rows: list[int], runs: list[tuple[int, ...]]) -> list[int]:
        """Give each block its runs, and return its arena bytes."""
        all_runs = flattened(runs)
        self._reservations.unstage_many(grant.namespace, all_runs)
        if not grant.sources:
            self._counters.promoted_blocks += len(rows)
            return self._store.promote(rows, all_runs)
        for row, decoded in zip(rows, runs, strict=True):
            self._store.set_runs(row, decoded)
            # Without a hit it would count as new, and be recoded before its other parts are read.
            self._rows.hits[row] = max(self._rows.hits[row], 1)
        return list(map(self._store.arena_bytes, rows))

    def _unchanged(self, grant: _Grant) -> list[int]:
        """Return the positions of the blocks that still have the copy or payload that is read."""
        table, rows = self._rows, grant.rows
        if grant.sources:
            mask, current, expected = LIVE, gather(table.run, rows), grant.sources
        else:
            mask, current, expected = COLD, self._copies.handles(rows), grant.handles
        flags = gather(table.flags, rows)
        return [at for at, one in enumerate(expected) if flags[at] & mask and current[at] == one]

    def _release(self, grant: _Grant) -> None:
        self._reservations.release(grant.namespace, grant.runs)
        for buffer in grant.buffers:
            self._buffers.release(buffer)
        for row, source in zip(grant.rows, grant.sources, strict=False):
            self._store.end_read(row, source)
        self._retention.release_many(grant.held)
