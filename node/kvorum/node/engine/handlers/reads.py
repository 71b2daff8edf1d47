"""Handles read grants for clients, replication, the lower tiers and the scrubber."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial, reduce
from operator import or_
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.core.errors import InternalError, OverloadedError
from kvorum.core.structures.columns import gather, grouped
from kvorum.node.engine.events.base import Event, Extent, Miss, NamespaceId, ReplicaBlock
from kvorum.node.engine.events.blocks import (
    BeginReadBatch,
    Corrupt,
    CorruptPart,
    EndRead,
    EndReads,
    PartSpan,
    ReadBatch,
    Snapshot,
)
from kvorum.node.engine.events.tiers import Cold
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import CANDIDATE, COLD, HAS_COPY, LIVE, PARKED, UNREADABLE
from kvorum.node.engine.state import State
from kvorum.node.engine.tiers.read_buffers import Buffer, BufferName

# From this many rows on, NumPy is faster than a loop.
_VECTORIZE_MIN: Final = 12
_ONE: Final = np.uint32(1)  # `ufunc.at` is much slower if it must convert
_SCAN_MAX: Final = 4_096
_HELD_MAX: Final = 64


@dataclass(slots=True)
class _Grant:
    rows: list[int]
    runs: list[int]  # first run of each block when the read began
    hits: int  # added to `read_hits` at the end; 0 for internal reads
    buffers: Sequence[Buffer] = ()  # of the blocks that are read without being in the arena


class ReadHandler:
    """Opens and ends read grants."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._corruption = state.corruption
        self._retention = state.retention
        self._access_buffer = state.access_buffer
        self._history = state.history
        self._clock = state.clock
        self._counters = state.counters
        self._slot_reads = state.slot_reads
        self._grant_ids = state.grant_ids
        self._buffers = state.read_buffers
        self._unread = state.unread
        self._open_max = state.settings.open_reads_max
        self._grants: dict[int, _Grant] = {}

    def __len__(self) -> int:
        return len(self._grants)

    def begin_batch(self, event: BeginReadBatch) -> ReadBatch:
        """Open a read of several parts under one grant."""
        items = event.items
        if len(items) == 1 and (
            one := self.read_one(event.namespace, event.fingerprint_digest, items[0])
        ):
            return ReadBatch(one[0], [one[1]])
        namespace = self._namespaces.get(event.namespace)
        self._check_open()
        is_plain = namespace.parts == 1 and not namespace.has_ttl and len(items) >= _VECTORIZE_MIN
        if not is_plain or namespace.digest != event.fingerprint_digest:
            return self._begin_mixed(namespace, event)
        keys, numbers, groups = zip(*items, strict=True)
        rows: list[Any] = list(map(namespace.rows.get, keys))
        if None in rows or any(numbers):
            return self._begin_mixed(namespace, event)
        table = self._rows
        stored = gather(table.group, rows)
        is_wrong = groups != tuple(stored) and any(map(_group_differs, groups, stored))
        if is_wrong or reduce(or_, gather(table.flags, rows)) & UNREADABLE:
            return self._begin_mixed(namespace, event)
        runs = gather(table.run, rows)
        answers: list[PartSpan | Miss | Cold] = [*self._parts.spans(runs, stored)]
        self._read_many(np.array(rows))
        grant_id = next(self._grant_ids)
        grant = self._grants[grant_id] = _Grant(rows, runs, len(items))
        if self._unread.rows:
            self._unread.remove(grant.rows)
        return ReadBatch(grant_id, answers)

    def read_one(
        self, name: NamespaceId, fingerprint_digest: bytes, item: tuple[bytes, int, int]
    ) -> tuple[int, PartSpan] | None:
        """Fast path for one resident single-part block; None if it does not apply.

        Three times as fast as `_begin_mixed`.
        """
        (key, part, group), namespace = item, self._namespaces.find(name)
        if namespace is None or part or not namespace.has_fast_path:
            return None
        row, rows = namespace.rows.get(key), self._rows
        if row is None or namespace.digest != fingerprint_digest or rows.flags[row] & UNREADABLE:
            return None
        stored = rows.group[row]
        if group not in (0, stored) or len(self._grants) >= self._open_max:
            return None
        run = rows.run[row]
        rows.readers[row] += 1
        grant_id = next(self._grant_ids)
        self._grants[grant_id] = _Grant([row], [run], 1)
        if self._unread.rows:
            self._unread.remove((row,))
        self._access_buffer.defer(partial(self._retention.read, row))
        return grant_id, self._parts.span(run, stored)

    def end(self, event: EndRead) -> None:
        """Release a read grant."""
        grant = self._grants.pop(event.grant_id, None)
        if grant is None:
            raise InternalError(f"read grant {event.grant_id} is not open")
        self._counters.read_hits += grant.hits
        for buffer in grant.buffers:
            self._buffers.release(buffer)
        if len(grant.rows) >= _VECTORIZE_MIN:
            self._end_many(grant)
        else:
            for row, run in zip(grant.rows, grant.runs, strict=True):
                if grant.hits:
                    self._slot_reads.add(self._rows.slot[row])
                self._store.end_read(row, run)

    def end_all(self, event: EndReads) -> None:
        """Release several read grants."""
        for grant_id in event.grant_ids:
            self.end(EndRead(grant_id))

    def corrupt(self, event: Corrupt) -> None:
        """Discard a snapshot's block unless it was replaced; the grant stays open."""
        grant = self._grants.get(event.grant_id)
        if grant is None or len(grant.rows) + len(grant.buffers) != 1:
            raise InternalError(f"snapshot {event.grant_id} is not open")
        if grant.buffers:
            self._buffers.forget(grant.buffers[0])
            return
        row, run = grant.rows[0], grant.runs[0]
        if self._rows.run[row] == run:
            self._corruption.discard_arena_bytes(row)

    def corrupt_part(self, event: CorruptPart) -> bool:
        """Discard a corrupt part, unless the block has changed since it was read."""
        namespace = self._namespaces.find(event.namespace)
        row = None if namespace is None else namespace.rows.get(event.key)
        if namespace is None or row is None or self._rows.group[row] != event.group:
            return False
        if not 0 <= event.part < namespace.parts:
            return False
        buffer = self._buffer(row)
        if buffer is not None and buffer.offsets[event.part] == event.offset:
            self._buffers.forget(buffer)
            return True
        if self._rows.flags[row] & COLD:
            return False
        part = self._parts.part(self._rows.run[row], event.part)
        if self._parts.allocator.offset(part) != event.offset:
            return False
        self._counters.read_misses += 1
        self._counters.misses[Miss.CHECKSUM] += 1
        self._corruption.discard_arena_bytes(row)
        return True

    def snapshots(self, name: NamespaceId, keys: Sequence[bytes]) -> list[Snapshot | Miss]:
        """Implement `Engine.snapshots`."""
        namespace = self._namespaces.find(name)
        if namespace is None:
            return [Miss.NEVER_STORED] * len(keys)
        answers: list[Snapshot | Miss] = []
        readable: list[tuple[int, int, Buffer | None]] = []
        for key, row in zip(keys, self._store.find_many(namespace, keys), strict=True):
            if row is None:
                answers.append(self._history.reason(namespace, key))
                continue
            buffer = self._buffer(row)
            if buffer is not None or not self._rows.flags[row] & UNREADABLE:
                readable.append((len(answers), row, buffer))
            answers.append(Miss.OFFLOADED)
        if not readable:
            return answers
        self._check_open(len(readable))
        rows = [row for _, row, _ in readable]
        blocks = self._store.replicas(namespace, rows)
        extents = self._parts.extents(self._parts.runs_of_many(gather(self._rows.run, rows)))
        in_arena = grouped(extents, namespace.parts)
        for (at, row, buffer), block, parts in zip(readable, blocks, in_arena, strict=True):
            if buffer is None:
                answers[at] = Snapshot(self._open([row], hits=0), block, parts)
            else:
                grant_id = self._open([], hits=0, buffers=[buffer])
                answers[at] = Snapshot(grant_id, block, self.extents(row, buffer))
        self._unread.remove(rows)
        return answers

    def read_versions(
        self, name: NamespaceId, items: Sequence[tuple[bytes, int, int]], bytes_max: int
    ) -> tuple[int, list[list[tuple[int, int]] | Miss]]:
        """Implement `Engine.read_versions`."""
        namespace = self._namespaces.find(name)
        if namespace is None:
            return 0, [Miss.NEVER_STORED] * len(items)
        self._check_open()
        answers: list[list[tuple[int, int]] | Miss] = []
        resident: list[int] = []
        buffered: dict[int, Buffer] = {}
        found = self._store.find_many(namespace, [key for key, _, _ in items])
        for row, (key, group, size_bytes) in zip(found, items, strict=True):
            if row is None:
                answers.append(self._history.reason(namespace, key))
                continue
            buffer = self._buffer(row)
            if self._rows.flags[row] & UNREADABLE and buffer is None:
                answers = answers or [Miss.OFFLOADED]
                break
            runs = self._parts.runs_of(self._rows.run[row])
            sizes = gather(self._parts.runs.length, runs)
            if self._rows.group[row] != group or sum(sizes) != size_bytes:
                answers.append(Miss.EVICTED)
                continue
            if size_bytes > bytes_max and (resident or buffered):
                break
            bytes_max -= size_bytes
            if buffer is None:
                resident.append(row)
            else:
                buffered[row] = buffer
            offsets = map(self._parts.allocator.offset, runs) if buffer is None else buffer.offsets
            answers.append(list(zip(offsets, sizes, strict=True)))
        if not (resident or buffered):
            return 0, answers
        grant_id = self._open(resident, hits=0, buffers=list(buffered.values()))
        self._unread.remove([*resident, *buffered])
        return grant_id, answers

    def extents(self, row: int, buffer: Buffer | None) -> tuple[Extent, ...]:
        """Return the parts of a block in `buffer`, or else in the arena."""
        extents = self._parts.extents(self._parts.runs_of(self._rows.run[row]))
        if buffer is None:
            return tuple(extents)
        pairs = zip(buffer.offsets, extents, strict=True)
        return tuple(one._replace(offset=offset) for offset, one in pairs)

    def open_internal(self, rows: list[int]) -> int:
        """Open a read of whole blocks that counts as no access; return its grant id."""
        self._check_open()
        return self._open(rows, hits=0)

    def end_internal(self, grant_id: int, wrong: Sequence[int]) -> None:
        """End an `open_internal` read; the blocks at positions `wrong` are corrupt."""
        grant = self._grants.get(grant_id)
        if grant is not None:
            for at in wrong:
                row = grant.rows[at]
                if self._rows.run[row] == grant.runs[at]:
                    self._corruption.discard_arena_bytes(row)
        self.end(EndRead(grant_id))

    def _begin_mixed(self, namespace: Namespace, event: BeginReadBatch) -> ReadBatch:
        answers: list[PartSpan | Miss | Cold] = []
        found: list[int] = []
        buffered: list[int] = []
        buffers: list[Buffer] = []
        for item in event.items:
            row = self._find_part(namespace, event.fingerprint_digest, item)
            if isinstance(row, Miss):
                answers.append(row)
                self._counters.misses[row] += 1
                self._counters.read_misses += 1
                continue
            part = self._parts.part(self._rows.run[row], item[1])
            if not self._rows.flags[row] & UNREADABLE:
                answers.append(self._parts.span(part, self._rows.group[row]))
                found.append(row)
                continue
            self._retention.touch(row)
            if (buffer := self._buffer(row)) is not None:
                span = self._parts.span(part, self._rows.group[row])
                answers.append(span._replace(offset=buffer.offsets[item[1]]))
                buffered.append(row)
                buffers.append(buffer)
                continue
            answers.append(Cold(item[0], item[1]))
            if event.stops_at_cold:
                break
        if not found and not buffers:
            return ReadBatch(0, answers)
        grant_id = self._open(found, hits=len(found) + len(buffers), buffers=buffers)
        if self._unread.rows:
            self._unread.remove(found + buffered)
        for row in reversed(found):
            self._retention.read(row)
        return ReadBatch(grant_id, answers)

    def _buffer(self, row: int) -> Buffer | None:
        """Return the read buffer of a cold or compressed block, if it has one."""
        if not self._rows.flags[row] & UNREADABLE:
            return None
        return self._buffers.find(self.buffer_name(row))

    def buffer_name(self, row: int) -> BufferName:
        """Return what identifies the payload of a cold or compressed block in the read buffers."""
        rows = self._rows
        if rows.flags[row] & COLD:
            return self._store.copies.handle(row)
        return rows.ns_id[row], rows.key[row], rows.group[row], rows.clock[row]

    def _read_many(self, rows: NDArray[np.int64]) -> None:
        np.add.at(self._rows.all_readers, rows, _ONE)
        use = partial(self._retention.use_many, rows, is_end=True, is_read=True)
        self._access_buffer.defer(use)

    def _end_many(self, grant: _Grant) -> None:
        table = self._rows
        rows, runs = np.array(grant.rows), np.array(grant.runs)
        if grant.hits:
            self._slot_reads.add_many(table.all_slot[rows])
        if (table.all_run[rows] != runs).any():  # a block was dropped or replaced meanwhile
            for row, run in zip(grant.rows, grant.runs, strict=True):
                self._store.end_read(row, run)
            return
        np.subtract.at(table.all_readers, rows, _ONE)
        idle = (table.all_readers[rows] == 0) & (table.all_hot[rows] == 0)
        idle &= table.all_flags[rows] & (CANDIDATE | PARKED) == 0
        for row in rows[idle].tolist():
            self._retention.refresh(row)

    def _find(self, namespace: Namespace, fingerprint_digest: bytes, key: bytes) -> int | Miss:
        if namespace.digest != fingerprint_digest:
            return Miss.FINGERPRINT
        row = self._store.find(namespace, key)
        return self._history.reason(namespace, key) if row is None else row

    def _find_part(
        self, namespace: Namespace, fingerprint_digest: bytes, item: tuple[bytes, int, int]
    ) -> int | Miss:
        key, part, group = item
        row = self._find(namespace, fingerprint_digest, key)
        if isinstance(row, Miss):
            return row
        if not 0 <= part < namespace.parts:
            return Miss.FINGERPRINT
        if group not in (0, self._rows.group[row]):
            return Miss.INVALIDATED  # the requested group was replaced
        return row

    def _check_open(self, count: int = 1) -> None:
        if len(self._grants) + count > self._open_max:
            self._counters.refused_overloaded += 1
            raise OverloadedError(
                f"too many open reads: {len(self._grants)}",
                field="engine.open_reads_max",
                limit=f"{self._open_max} reads",
            )

    def _open(self, rows: list[int], *, hits: int, buffers: Sequence[Buffer] = ()) -> int:
        grant_id = next(self._grant_ids)
        runs = list(map(self._store.begin_read, rows))
        for buffer in buffers:
            self._buffers.acquire(buffer)
        self._grants[grant_id] = _Grant(rows, runs, hits, buffers)
        return grant_id


def _group_differs(wanted: int, stored: int) -> bool:
    return wanted not in (0, stored)


class ColdCopy(NamedTuple):
    """A block's copy in the cold tier."""

    handle: int
    block: ReplicaBlock


class ScrubBatch(NamedTuple):
    """Blocks to verify.

    Attributes:
        grant_id: holds the resident blocks until `EndScrub`; 0 if there are none.
        position: cursor for the next batch; 0 after the last.
        hot: the extents of each resident block.
        copies: the cold copies of the blocks.
    """

    grant_id: int
    position: int
    hot: tuple[tuple[Extent, ...], ...]
    copies: tuple[ColdCopy, ...]


@dataclass(frozen=True, slots=True)
class BeginScrub(Event[ScrubBatch]):
    """Open a read of the next `bytes_max` bytes, at least one block, without counting an access."""

    position: int
    bytes_max: int


@dataclass(frozen=True, slots=True)
class EndScrub(Event[None]):
    """End a scrub; `wrong` holds the positions in `hot` of the corrupt blocks."""

    grant_id: int
    wrong: Sequence[int] = ()


class ScrubHandler:
    """Handles `BeginScrub` and `EndScrub`."""

    def __init__(self, state: State, reads: ReadHandler) -> None:
        self._rows = state.rows
        self._parts = state.parts
        self._namespaces = state.namespaces
        self._store = state.store
        self._copies = state.store.copies
        self._counters = state.counters
        self._reads = reads

    def begin(self, event: BeginScrub) -> ScrubBatch:
        """Open a read of the next blocks."""
        rows, position = self._next(event)
        self._counters.scrubbed_blocks += len(rows)
        flags = self._rows.flags
        hot = [row for row in rows if not flags[row] & COLD]
        extents = tuple(self._parts.stored_extents(self._rows.run[row]) for row in hot)
        copies = tuple(self._copy(row) for row in rows if flags[row] & HAS_COPY)
        return ScrubBatch(self._reads.open_internal(hot) if hot else 0, position, extents, copies)

    def end(self, event: EndScrub) -> None:
        """Discard corrupt blocks and release the grant."""
        self._reads.end_internal(event.grant_id, event.wrong)

    def _next(self, event: BeginScrub) -> tuple[list[int], int]:
        flags, left = self._rows.flags, event.bytes_max
        end = min(event.position + _SCAN_MAX, len(flags))
        chosen: list[int] = []
        for row in range(event.position, end):
            if not flags[row] & LIVE or self._namespaces.numbered(self._rows.ns_id[row]).deleted:
                continue
            size = self._parts.size_bytes(self._rows.run[row])
            if len(chosen) == _HELD_MAX or (chosen and size > left):
                return chosen, row
            chosen.append(row)
            left -= size
        return chosen, end if end < len(flags) else 0

    def _copy(self, row: int) -> ColdCopy:
        namespace = self._namespaces.numbered(self._rows.ns_id[row])
        return ColdCopy(self._copies.handle(row), self._store.replica(namespace, row))
