"""Inserts, finds, replaces and drops visible blocks in the per-segment prefix trees.

A block whose parent is absent is accepted as an *orphan*: lookups cannot reach it, it is evicted
first, and it is linked when the parent arrives. Ranks, streams and replication deliver blocks in
any order, so rejecting orphans would force recomputation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events import BlockView, DropCold, Effect, Miss, SegmentEvicted
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import (
    CANDIDATE,
    COLD,
    DISPLACED,
    HAS_COPY,
    LINKED,
    LIVE,
    NO_ROW,
    OVERWRITE,
    REACHABLE,
    TRACKED,
    BlockTable,
)
from kvorum.node.engine.memory.allocator import GRANULE_BYTES
from kvorum.node.engine.reuse_sampler import FRESH_MS
from kvorum.node.engine.timers import RowTimerHeap

_SLACK: Final = 64
_SPILL_BLOCKS_MAX: Final = 1_024
_REASON_BITS: Final = 8
_REASON_MASK: Final = (1 << _REASON_BITS) - 1
_REASONS: Final = {int(reason): reason for reason in Miss}
_STAMP_MASK: Final = 0xFFFF_FFFF


class ColdCopies:
    """Maps rows to cold-copy handles, and keeps cold-only rows in the order of their eviction."""

    def __init__(self, rows: BlockTable) -> None:
        self._rows = rows
        self._by_handle: dict[int, int] = {}
        self._by_row: dict[int, int] = {}
        self._cold_queue: deque[int] = deque()
        self.cold_blocks = 0

    def __len__(self) -> int:
        return len(self._by_row)

    def handle(self, row: int) -> int:
        """Return the handle of a block's copy; 0 if it has none."""
        return self._by_row.get(row, 0)

    def row(self, handle: int) -> int | None:
        """Return the row that owns a handle, if any."""
        return self._by_handle.get(handle)

    def are_new(self, handles: Iterable[int]) -> bool:
        """Return whether none of the handles is in use."""
        return self._by_handle.keys().isdisjoint(handles)

    def set(self, row: int, handle: int) -> None:
        """Register a block's copy."""
        self._by_row[row] = handle
        self._by_handle[handle] = row
        self._rows.flags[row] = self._rows.flags[row] & ~DISPLACED | HAS_COPY

    def add_cold(self, rows: Sequence[int], handles: Sequence[int]) -> None:
        """Register new cold-only blocks whose flags are already set."""
        self._by_row.update(zip(rows, handles, strict=True))
        self._by_handle.update(zip(handles, rows, strict=True))
        self._cold_queue.extend(rows)
        self.cold_blocks += len(rows)

    def remove(self, row: int) -> int:
        """Unregister a block's copy and return its handle."""
        self._rows.flags[row] &= ~HAS_COPY
        handle = self._by_row.pop(row)
        del self._by_handle[handle]
        return handle

    def mark_cold(self, row: int) -> None:
        """Mark a block as cold-only."""
        flags = self._rows.flags
        flags[row] |= COLD
        self.cold_blocks += 1
        self._cold_queue.append(row)
        if len(self._cold_queue) > 2 * self.cold_blocks + _SLACK:
            self._cold_queue = deque(
                dict.fromkeys(one for one in self._cold_queue if flags[one] & COLD)
            )

    def unmark_cold(self, row: int) -> None:
        """Clear the cold-only mark of a promoted or dropped block."""
        if self._rows.flags[row] & COLD:
            self._rows.flags[row] &= ~COLD
            self.cold_blocks -= 1

    def coldest(self) -> int | None:
        """Return a cold leaf under the longest-cold block, if there is one."""
        rows, queue = self._rows, self._cold_queue
        while queue:
            row = leaf = queue[0]
            if not rows.flags[row] & COLD:
                queue.popleft()
                continue
            while rows.child[leaf] != NO_ROW:  # descendants are dropped first
                leaf = rows.child[leaf]
            return leaf if rows.flags[leaf] & COLD else None
        return None


class MissHistory:
    """Miss reasons of the last `blocks_max` dropped blocks.

    A key is queued once per drop and only its last entry counts. Serial number and reason share one
    integer, because the garbage collector would scan tuples.

    Attributes:
        retired: by name tag, deleted or invalidated namespaces whose blocks are being dropped.
    """

    def __init__(self, blocks_max: int) -> None:
        self.retired: dict[bytes, Namespace] = {}
        self._blocks_max = blocks_max
        self._reasons: dict[bytes, int] = {}
        self._queue: deque[tuple[int, bytes]] = deque()
        self._serial = 0

    def __len__(self) -> int:
        return len(self._reasons)

    def record(self, namespace: Namespace, key: bytes, reason: Miss) -> None:
        """Record why a block was dropped."""
        if not self._blocks_max:
            return
        name = namespace.name_tag + key
        self._serial += 1
        self._reasons[name] = self._serial << _REASON_BITS | reason
        self._queue.append((self._serial, name))
        if len(self._queue) > self._blocks_max:
            serial, oldest = self._queue.popleft()
            known = self._reasons.get(oldest)
            if known is not None and known >> _REASON_BITS == serial:
                del self._reasons[oldest]

    def forget(self, namespace: Namespace, keys: Iterable[bytes]) -> None:
        """Remove the entries of `keys`."""
        if self._reasons:
            tag, reasons = namespace.name_tag, self._reasons
            for key in keys:
                reasons.pop(tag + key, None)

    def reason(self, namespace: Namespace, key: bytes) -> Miss:
        """Return the recorded reason, or NEVER_STORED."""
        known = self._reasons.get(namespace.name_tag + key)
        if known is not None:
            return _REASONS[known & _REASON_MASK]
        retired = self.retired.get(namespace.name_tag)
        return Miss.INVALIDATED if retired and key in retired.rows else Miss.NEVER_STORED

    def reasons(self, namespace: Namespace, keys: Sequence[bytes]) -> bytes:
        """Return the `reason` of each key, one byte each."""
        if namespace.name_tag in self.retired:
            return bytes([self.reason(namespace, key) for key in keys])
        names = map(namespace.name_tag.__add__, keys)
        known = map(self._reasons.get, names, repeat(int(Miss.NEVER_STORED)))
        return bytes(map(_REASON_MASK.__and__, known))


@dataclass(slots=True)
class Payload:
    """Contents of a block that is about to be inserted or replaced."""

    group: int
    clock: int
    overwrite: bool
    stored_ms: int
    runs: Sequence[int]


@dataclass(slots=True)
class _Drain:
    readers: int
    arena_bytes: int


class BlockStore:
    """Adds, finds, replaces and drops blocks.

    Invariant: every allocated run has one owner: a visible block, a staged write, or the readers
    of a dropped payload. A block has a run for each part, and a cold block has a cold copy.

    Attributes:
        expiry: when to check each block's TTL.
        draining_bytes: arena bytes of dropped or replaced payloads that are still being read.
        index_bytes: index memory of the stored parts.
        unread: the rows that `UnreadBlocks` holds, which `spill` leaves in memory.
    """

    def __init__(
        self,
        context: EngineContext,
        retention: Retention,
        history: MissHistory,
        effects: list[Effect],
    ) -> None:
        self.rows = context.rows
        self.parts = context.parts
        self._namespaces = context.namespaces
        self._clock = context.clock
        self._adaptive_ttl = context.adaptive_ttl
        self._counters = context.counters
        self._mirrored = context.mirrored
        self._retention = retention
        self._history = history
        self._reuse = context.reuse
        self._effects = effects
        self.expiry = RowTimerHeap()
        self._drains: dict[int, _Drain] = {}
        self.copies = ColdCopies(context.rows)
        self.unread: Collection[int] = ()
        self.blocks = 0
        self.draining_bytes = 0
        self.index_bytes = 0

    # Queries

    def find(self, namespace: Namespace, key: bytes) -> int | None:
        """Return the row of a visible block; an expired block is dropped instead."""
        row = namespace.rows.get(key)
        if row is not None and namespace.has_ttl and self.is_expired(namespace, row):
            self.drop(row, Miss.EXPIRED)
            return None
        return row

    def is_expired(self, namespace: Namespace, row: int) -> bool:
        """Whether the block's TTL has passed."""
        return 0 < self.expires_ms(namespace, row) <= self._clock.now_ms

    def expires_ms(self, namespace: Namespace, row: int) -> int:
        """Return the block's expiry time; 0 for never."""
        if namespace.adaptive:
            return self._adaptive_ttl.ends_ms(namespace, row)
        return namespace.expires_ms(self.rows.stored_ms[row], self.rows.used_ms[row])

    def is_reachable(self, row: int) -> bool:
        """Whether all of the block's ancestors in its segment are present."""
        return bool(self.rows.flags[row] & REACHABLE)

    def view(self, namespace: Namespace, row: int) -> BlockView:
        """Return a block's state for a lookup reply."""
        size = namespace.raw_bytes or self.parts.size_bytes(self.rows.run[row])
        return BlockView(None, size, namespace.parts, self.rows.group[row])

    def orphans_of(self, namespace: Namespace, key: bytes) -> tuple[int, ...]:
        """Return the orphans whose parent is `key`."""
        return tuple(namespace.orphans.get(key, ()))

    def arena_bytes(self, row: int) -> int:
        """Return what a block occupies in the arena."""
        return self.parts.arena_bytes(self.rows.run[row])

    def rank(self, row: int) -> tuple[int, int, bool]:
        """Return the block's (group, HLC timestamp, overwrite flag)."""
        rows = self.rows
        return rows.group[row], rows.clock[row], bool(rows.flags[row] & OVERWRITE)

    # Insertion

    def add(
        self,
        namespace: Namespace,
        key: bytes,
        place: tuple[bytes, int, int],
        payload: Payload,
        *,
        handle: int = 0,
        track: Callable[[int], None] | None = None,
    ) -> int:
        """Insert a block at `place`, a (parent, index, slot) tuple, and return its row.

        With a `handle` the block is cold-only. `track` may defer `BlockStore.track`, but must call
        it before the next operation.
        """
        parent, index, slot = place
        rows = self.rows
        row = rows.open(
            namespace.number, key, self.intern_parent(namespace, parent, index), index, slot
        )
        namespace.rows[key] = row
        rows.flags[row] = LIVE
        rows.used_ms[row] = self._clock.now_ms
        self.blocks += 1
        if handle:
            self.copies.set(row, handle)
            self.copies.mark_cold(row)
        self._attach(namespace, row, payload)
        self._history.forget(namespace, (key,))
        if not handle:
            is_fresh = self._clock.now_ms - payload.stored_ms < FRESH_MS
            self._reuse.add(key, slot, self.arena_bytes(row), is_fresh=is_fresh)
        self._link(namespace, row)
        if namespace.has_ttl:
            self.track(row)
            self.schedule_expiry(namespace, row)
        else:
            (track or self.track)(row)
        return row

    def track(self, row: int) -> None:
        """Register a new block with the eviction policy, or as an orphan."""
        if self.rows.flags[row] & REACHABLE:
            self._mark_reachable(row)
        self._retention.touch(row)
        self._retention.refresh(row)

    def adopt(self, namespace: Namespace, row: int) -> None:
        """Link the orphans that wait for a new block, and update their reachability."""
        self._adopt(namespace, row)
        if self.rows.flags[row] & REACHABLE:
            self._mark_reachable(row)

    def intern_parent(self, namespace: Namespace, parent: bytes, index: int) -> bytes:
        """Return an existing object equal to `parent` if one is at hand, to save memory."""
        known = namespace.rows.get(parent)
        if known is not None:
            return self.rows.key[known]
        if index == 0:
            if namespace.root != parent:
                namespace.root = parent
            return namespace.root
        return parent

    def replace(self, row: int, payload: Payload) -> None:
        """Replace a block's payload; open reads keep the old one."""
        rows = self.rows
        namespace = self._namespaces.numbered(rows.ns_id[row])
        before = self.arena_bytes(row)
        was_cold = rows.flags[row] & COLD
        self._detach(namespace, row)
        self.drop_copy(row)
        self._attach(namespace, row, payload)
        self._retention.grow(row, self.arena_bytes(row) - before)
        if was_cold:
            self._mark_resident(row)
        self._retention.use(row, is_end=True)
        self._retention.refresh(row)
        if namespace.has_ttl:
            self.schedule_expiry(namespace, row)

    # Removal and offloading

    def drop(self, row: int, reason: Miss) -> list[int]:
        """Drop a block and its descendants; return their rows."""
        gone = [row]
        for one in gone:  # breadth-first: the list grows during iteration
            gone.extend(self.rows.children(one))
        for one in reversed(gone):
            self._drop_leaf(one, reason)
        return gone

    def subtree_keys(self, row: int) -> list[tuple[bytes, int]]:
        """Return (key, slot) of a block and its descendants."""
        found = [row]
        for one in found:
            found.extend(self.rows.children(one))
        return [(self.rows.key[one], self.rows.slot[one]) for one in found]

    def evict(self, row: int) -> None:
        """Free a block's arena memory; it becomes cold if it has a copy, else it is dropped."""
        if not self.rows.flags[row] & HAS_COPY:
            self.drop(row, Miss.EVICTED)
            return
        self._counters.chilled_blocks += 1
        self.offload(row)

    def offload(self, row: int) -> None:
        """Make a block cold-only; open reads keep its arena bytes."""
        rows, arena_bytes = self.rows, self.arena_bytes(row)
        self._namespaces.numbered(rows.ns_id[row]).used_bytes -= arena_bytes
        self._retention.untrack(row)
        self._retention.grow(row, -arena_bytes)
        old, rows.run[row] = rows.run[row], self.parts.offload(rows.run[row])
        self.index_bytes += self.parts.index_bytes(old)
        self._free_after_reads(row, old, arena_bytes)
        self.copies.mark_cold(row)
        parent_row = rows.parent_row[row]
        if parent_row != NO_ROW:
            rows.hot[parent_row] -= 1
            self._retention.refresh(parent_row)

    def offload_inner(self, row: int) -> None:
        """`offload` a block that may have resident descendants."""
        descendants = self.untrack_subtree(row)[1:]
        self.offload(row)
        for one in descendants:
            flags = self.rows.flags[one]
            if flags & REACHABLE and not flags & COLD:
                self._retention.track(one)
            self._retention.refresh(one)

    def untrack_subtree(self, row: int) -> list[int]:
        """Remove a subtree from the eviction policy, leaves first; return its rows."""
        subtree = [row]
        for one in subtree:  # breadth-first: the list grows during iteration
            subtree.extend(self.rows.children(one))
        for one in reversed(subtree):
            self._retention.untrack(one)
        return subtree

    def spill(self, size_bytes: int, namespaces: Collection[Namespace] = ()) -> bool:
        """Offload about `size_bytes` of blocks that have a copy but are no eviction candidates.

        These are the prefixes of blocks that cannot leave, such as the written part of a prompt
        that is larger than the arena. It scans the whole table, so it is the last resort. Returns
        whether there was such a block.
        """
        table = self.rows
        if len(self.copies) == self.copies.cold_blocks:
            return False
        rows = np.flatnonzero(table.all_flags & (COLD | HAS_COPY) == HAS_COPY)
        rows = rows[(table.all_readers[rows] == 0) & (table.all_pins[rows] == 0)]
        rows = rows[~np.isin(rows, list(self.unread))]
        if namespaces:
            rows = rows[np.isin(table.all_ns_id[rows], [one.number for one in namespaces])]
        # Deepest first, which has the fewest descendants.
        for row in rows[np.argsort(table.all_index[rows])[::-1][:_SPILL_BLOCKS_MAX]].tolist():
            size_bytes -= self.arena_bytes(row)
            self._counters.chilled_blocks += 1
            self.offload_inner(row)
            if size_bytes <= 0:
                break
        return bool(len(rows))

    def drop_coldest(self) -> bool:
        """Drop a long-cold block; return whether there was one."""
        row = self.copies.coldest()
        return row is not None and bool(self.drop(row, Miss.EVICTED))

    def promote(self, row: int, runs: Sequence[int]) -> None:
        """Attach arena runs to a cold block, which keeps its copy."""
        rows = self.rows
        rows.run[row] = self.parts.promote(rows.run[row], runs)
        arena_bytes = self.arena_bytes(row)
        self._namespaces.numbered(rows.ns_id[row]).used_bytes += arena_bytes
        self._retention.grow(row, arena_bytes)
        self._reuse.add(rows.key[row], rows.slot[row], arena_bytes, is_fresh=False)
        self._mark_resident(row)
        self._retention.refresh(row)

    def drop_copy(self, row: int) -> None:
        """Emit `DropCold` for a block's copy, if it has one."""
        if self.rows.flags[row] & HAS_COPY:
            self._effects.append(DropCold(self.copies.remove(row)))

    # Reads

    def begin_read(self, row: int) -> int:
        """Protect the payload until `end_read`; return its first run, which identifies it."""
        self.rows.readers[row] += 1
        return self.rows.run[row]

    def end_read(self, row: int, run: int) -> None:
        """End one read; the last read of a dropped or replaced payload frees its memory."""
        rows = self.rows
        if rows.run[row] == run:
            rows.readers[row] -= 1
            if not rows.readers[row]:
                self._retention.refresh(row)
            return
        drain = self._drains[run]
        drain.readers -= 1
        if not drain.readers:
            del self._drains[run]
            self.draining_bytes -= drain.arena_bytes
            self._free(run)

    def _drop_leaf(self, row: int, reason: Miss) -> None:
        rows = self.rows
        namespace = self._namespaces.numbered(rows.ns_id[row])
        key, parent_row, is_cold = rows.key[row], rows.parent_row[row], rows.flags[row] & COLD
        del namespace.rows[key]
        self.blocks -= 1
        self._retention.remove(row)
        if rows.flags[row] & LINKED:
            successors = self._retention.links.pop_successors(row)
            is_evicted = reason is Miss.EVICTED and rows.slot[row] not in self._mirrored
            if successors and is_evicted and not namespace.deleted:
                self._effects.append(SegmentEvicted(namespace.record.id, key, successors))
        self._unlink(namespace, row)
        self.expiry.discard(row)
        self._adaptive_ttl.end(row, self._clock.now_ms, is_over=reason is Miss.EXPIRED)
        self._counters.drop(reason, self.arena_bytes(row), is_named=not namespace.deleted)
        self.drop_copy(row)
        self._detach(namespace, row)
        self._history.record(namespace, key, Miss.INVALIDATED if namespace.deleted else reason)
        if reason is not Miss.EVICTED:
            self._reuse.forget(key)
        self.copies.unmark_cold(row)
        if not rows.holds[row]:
            rows.close(row)
        if parent_row != NO_ROW and not is_cold:
            rows.hot[parent_row] -= 1
            self._retention.refresh(parent_row)

    def _mark_resident(self, row: int) -> None:
        """Update flags, parent and policy for a block that is no longer cold."""
        rows = self.rows
        self.copies.unmark_cold(row)
        parent_row = rows.parent_row[row]
        if parent_row != NO_ROW:
            rows.hot[parent_row] += 1
            self._retention.refresh(parent_row)
        if rows.flags[row] & REACHABLE:
            self._retention.track(row)

    def _link(self, namespace: Namespace, row: int) -> None:
        rows = self.rows
        index = rows.index[row]
        if namespace.first_in_segment(index):
            rows.flags[row] |= REACHABLE
        else:
            parent_row = namespace.rows.get(rows.parent[row])
            if parent_row is not None and rows.index[parent_row] == index - 1:
                self.join(row, parent_row)
                rows.flags[row] |= rows.flags[parent_row] & REACHABLE
            else:
                namespace.orphans.setdefault(rows.parent[row], {})[row] = None
        if namespace.orphans:
            self._adopt(namespace, row)

    def join(self, row: int, parent_row: int) -> None:
        """Link a block to its parent."""
        rows = self.rows
        rows.link(row, parent_row)
        if not rows.flags[row] & COLD:
            rows.hot[parent_row] += 1
            self._retention.refresh(parent_row)

    def _adopt(self, namespace: Namespace, row: int) -> None:
        rows = self.rows
        waiting = namespace.orphans.pop(rows.key[row], None)
        if waiting is None:
            return
        mismatched: dict[int, None] = {}
        for child in waiting:
            if rows.index[child] == rows.index[row] + 1:
                self.join(child, row)
            else:
                mismatched[child] = None
        if mismatched:
            namespace.orphans[rows.key[row]] = mismatched

    def _mark_reachable(self, row: int) -> None:
        """Mark a block and its descendants as reachable."""
        rows = self.rows
        reached = [row]
        for one in reached:
            rows.flags[one] |= REACHABLE
            if not rows.flags[one] & COLD:
                self._retention.adopt(one)
            reached.extend(rows.children(one))

    def _unlink(self, namespace: Namespace, row: int) -> None:
        rows = self.rows
        if rows.parent_row[row] != NO_ROW:
            rows.unlink(row)
            return
        parent = rows.parent[row]
        siblings = namespace.orphans.get(parent)
        if siblings is not None:
            siblings.pop(row, None)
            if not siblings:
                del namespace.orphans[parent]

    def schedule_expiry(self, namespace: Namespace, row: int) -> None:
        """Schedule the block's next TTL check."""
        expires_ms = self.expires_ms(namespace, row)
        if expires_ms:
            self.expiry.set(row, expires_ms)
        else:
            self.expiry.discard(row)

    def _attach(self, namespace: Namespace, row: int, payload: Payload) -> None:
        rows = self.rows
        rows.group[row], rows.clock[row] = payload.group, payload.clock
        rows.stored_ms[row] = payload.stored_ms
        rows.flags[row] = rows.flags[row] & ~OVERWRITE | (OVERWRITE if payload.overwrite else 0)
        namespace.sums.add(rows.key[row], rows.slot[row], payload.group)
        first = rows.run[row] = self.parts.join(payload.runs, row)
        namespace.used_bytes += self.parts.arena_bytes(first)
        self.index_bytes += self.parts.index_bytes(first)

    def _detach(self, namespace: Namespace, row: int) -> None:
        rows = self.rows
        run, arena_bytes = rows.run[row], self.arena_bytes(row)
        rows.run[row] = NO_ROW
        namespace.used_bytes -= arena_bytes
        namespace.sums.remove(rows.key[row], rows.slot[row], rows.group[row])
        self._free_after_reads(row, run, arena_bytes)

    def _free_after_reads(self, row: int, run: int, arena_bytes: int) -> None:
        """Free a payload now, or when its last read ends."""
        readers = self.rows.readers[row]
        if readers:
            self.rows.readers[row] = 0
            for part in self.parts.runs_of(run):
                self.parts.runs.owner[part] = NO_ROW
            self._drains[run] = _Drain(readers, arena_bytes)
            self.draining_bytes += arena_bytes
        else:
            self._free(run)

    def _free(self, run: int) -> None:
        self.index_bytes -= self.parts.index_bytes(run)
        self.parts.free(run)


class InsertBatch(NamedTuple):
    """New, distinct single-part blocks in columnar form."""

    keys: Sequence[bytes]
    parents: Sequence[bytes]
    indexes: Sequence[int]
    slots: Sequence[int]
    groups: Sequence[int]
    runs: Sequence[int]
    index_bytes: int
    first_clock: int
    overwrite: bool


class BatchInserter:
    """Vectorised `BlockStore.add`."""

    def __init__(
        self, context: EngineContext, retention: Retention, history: MissHistory, store: BlockStore
    ) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._clock = context.clock
        self._counters = context.counters
        self._retention = retention
        self._history = history
        self._reuse = context.reuse
        self._store = store

    def add(self, namespace: Namespace, insert: InsertBatch) -> None:
        """Insert and link the blocks. The namespace must have no orphans that wait for them."""
        rows = self._rows.open_many(namespace.number, insert.indexes, insert.slots)
        chosen: list[int] = rows.tolist()
        self._fill(insert, rows)
        key_of, parent_of, root = self._rows.key, self._rows.parent, namespace.root
        for row, key, parent in zip(chosen, insert.keys, insert.parents, strict=True):
            key_of[row] = key
            # Share the root key object; see `BlockStore.intern_parent`.
            parent_of[row] = root if parent == root else parent
        namespace.rows.update(zip(insert.keys, chosen, strict=True))
        namespace.sums.add_many(insert.keys, insert.slots, insert.groups)
        self._count_usage(namespace, insert)
        self._history.forget(namespace, insert.keys)
        self._link(namespace, insert, rows, chosen)
        self._retention.links.arrived(namespace, chosen)
        if namespace.has_ttl:
            for row in chosen:
                self._store.schedule_expiry(namespace, row)

    def _fill(self, insert: InsertBatch, rows: NDArray[np.int64]) -> None:
        table, now_ms = self._rows, self._clock.now_ms
        table.all_stamp[rows] = self._clock.stamp & _STAMP_MASK
        table.all_used_ms[rows] = table.all_stored_ms[rows] = now_ms
        table.all_flags[rows] = LIVE | OVERWRITE if insert.overwrite else LIVE
        table.all_group[rows] = np.array(insert.groups, np.uint64)
        table.all_clock[rows] = np.arange(
            insert.first_clock, insert.first_clock + len(rows), dtype=np.uint64
        )
        runs = np.array(insert.runs)
        table.all_run[rows] = runs
        self._parts.runs.all_newer[runs] = rows  # the `owner` column
        self._parts.runs.all_older[runs] = NO_ROW  # the `next` column

    def _count_usage(self, namespace: Namespace, insert: InsertBatch) -> None:
        sizes = self._parts.runs.all_size[np.array(insert.runs)]
        namespace.used_bytes += int(sizes.sum()) * GRANULE_BYTES
        self._store.index_bytes += insert.index_bytes
        self._store.blocks += len(insert.keys)
        self._reuse.add_many(insert.keys, insert.slots, sizes.astype(np.float64) * GRANULE_BYTES)

    def _link(
        self, namespace: Namespace, insert: InsertBatch, rows: NDArray[np.int64], chosen: list[int]
    ) -> None:
        """Split the blocks into chains and link each chain to its parent."""
        keys, parents, indexes = insert.keys, insert.parents, insert.indexes
        per_segment = namespace.blocks_per_segment
        heads = chain_heads(namespace, keys, parents, indexes)
        starts = [at for at, is_head in enumerate(heads) if is_head]
        if len(starts) < len(keys):
            self._chain(rows, np.array(heads), keys, chosen)
        names = np.frombuffer(b"".join(keys), "<u8")[:: limits.KEY_BYTES // 8].tolist()
        if len(starts) == len(keys) and not any(index % per_segment for index in indexes):
            self._track_singles(namespace, rows, chosen, names)
            return
        for start, end in zip(starts, (*starts[1:], len(keys)), strict=True):
            begins = not indexes[start] % per_segment
            if not begins:
                self._begin(namespace, chosen[start])
            self._track_chain(namespace, chosen[start:end], names[start:end], begins=begins)

    def _chain(
        self,
        rows: NDArray[np.int64],
        heads: NDArray[np.bool_],
        keys: Sequence[bytes],
        chosen: list[int],
    ) -> None:
        """Link each block that is not a chain head to the previous block of the batch."""
        table = self._rows
        later = ~heads[1:]
        below, parent_row = rows[1:][later], rows[:-1][later]
        table.all_parent_row[below] = parent_row
        table.all_child[parent_row] = below
        table.all_hot[parent_row] = 1
        parent_of = table.parent
        for at in np.flatnonzero(later).tolist():
            parent_of[chosen[at + 1]] = keys[at]

    def _begin(self, namespace: Namespace, row: int) -> None:
        """Link a chain's head to its parent, or record it as an orphan."""
        table = self._rows
        parent_row = namespace.rows.get(table.parent[row])
        if parent_row is not None and table.index[parent_row] == table.index[row] - 1:
            self._store.join(row, parent_row)
            self._retention.touch(parent_row)
        else:
            namespace.orphans.setdefault(table.parent[row], {})[row] = None

    def _track_singles(
        self, namespace: Namespace, rows: NDArray[np.int64], chosen: list[int], names: list[int]
    ) -> None:
        """Register blocks that each start a segment and have no children with the policy."""
        self._rows.all_flags[rows] |= TRACKED | REACHABLE | CANDIDATE
        store, insert = self._retention.policy.store, self._retention.policy.insert
        index = self._rows.index
        now_ms, number = self._clock.now_ms, namespace.number
        for row, name in zip(chosen, names, strict=True):
            store(now_ms, number, NO_ROW, (row,), (name,))
            insert(row, index[row] + 1)

    def _track_chain(
        self, namespace: Namespace, chain: list[int], names: list[int], *, begins: bool
    ) -> None:
        """Register a reachable chain with the policy; its last block becomes a candidate."""
        flags, parent_row = self._rows.flags, self._rows.parent_row[chain[0]]
        if begins or (parent_row != NO_ROW and flags[parent_row] & REACHABLE):
            known = parent_row if parent_row != NO_ROW and flags[parent_row] & TRACKED else NO_ROW
            for row in chain:
                flags[row] |= TRACKED | REACHABLE
            policy = self._retention.policy
            policy.store(self._clock.now_ms, namespace.number, known, chain, names)
            if not self._rows.hot[chain[-1]]:
                flags[chain[-1]] |= CANDIDATE
                policy.insert(chain[-1], self._rows.index[chain[-1]] + 1)
        else:
            self._retention.refresh(chain[-1])


def chain_heads(
    namespace: Namespace, keys: Sequence[bytes], parents: Sequence[bytes], indexes: Sequence[int]
) -> list[bool]:
    """Return for each block whether it starts a segment or does not extend the previous block."""
    per_segment = namespace.blocks_per_segment
    return [
        not index % per_segment or parent != before or index != last + 1
        for index, parent, before, last in zip(
            indexes, parents, (b"", *keys[:-1]), (-2, *indexes[:-1]), strict=True
        )
    ]
