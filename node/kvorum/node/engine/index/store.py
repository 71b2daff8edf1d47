"""Inserts, finds, replaces and drops visible blocks in the per-segment prefix trees.

A block whose parent is absent is accepted as an *orphan*: lookups cannot reach it, it is evicted
first, and it is linked when the parent arrives. Ranks, streams and replication deliver blocks in
any order, so rejecting orphans would force recomputation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise, repeat
from typing import Final, NamedTuple

import numpy as np

from kvorum.core.columns import fill, gather, scatter
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events import (
    DropCold,
    Effect,
    Miss,
    ReplicaBlock,
    SegmentEvicted,
)
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.namespaces import Namespace, key_words
from kvorum.node.engine.index.parts import unpacked
from kvorum.node.engine.index.table import (
    CANDIDATE,
    COLD,
    DISPLACED,
    HAS_COPY,
    LINKED,
    LIVE,
    LOCATED,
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
_TRACKED_BLOCK: Final = LIVE | TRACKED | REACHABLE
_IGNORED: Final = CANDIDATE | OVERWRITE | LOCATED | LINKED | DISPLACED
"""Flags that do not matter to `BlockStore.recycle`."""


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
        self._queue: deque[bytes] = deque()  # the last has the serial number `_serial - 1`
        self._serial = 0

    def __len__(self) -> int:
        return len(self._reasons)

    def record(self, namespace: Namespace, keys: Sequence[bytes], reason: Miss) -> None:
        """Record why blocks were dropped."""
        names = list(map(namespace.name_tag.__add__, keys))
        first = self._serial << _REASON_BITS | reason
        self._serial += len(names)
        entries = range(first, self._serial << _REASON_BITS, 1 << _REASON_BITS)
        reasons, queue = self._reasons, self._queue
        reasons.update(zip(names, entries, strict=True))
        queue.extend(names)
        while len(queue) > self._blocks_max:
            serial = self._serial - len(queue)
            oldest = queue.popleft()
            if reasons.get(oldest, -1) >> _REASON_BITS == serial:
                del reasons[oldest]

    def forget(self, namespace: Namespace, keys: Iterable[bytes]) -> None:
        """Remove the entries of `keys`."""
        reasons = self._reasons
        if reasons:
            for name in filter(reasons.__contains__, map(namespace.name_tag.__add__, keys)):
                del reasons[name]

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

    def replica(self, namespace: Namespace, row: int) -> ReplicaBlock:
        """Return a block's metadata for a peer or the cold tier."""
        rows, parts = self.rows, self.parts
        runs = list(parts.runs_of(rows.run[row]))
        return ReplicaBlock(
            namespace=namespace.record.id,
            fingerprint_digest=namespace.digest,
            key=rows.key[row],
            parent=rows.parent[row],
            index=rows.index[row],
            slot=rows.slot[row],
            group=rows.group[row],
            clock=rows.clock[row],
            stored_ms=rows.stored_ms[row],
            overwrite=bool(rows.flags[row] & OVERWRITE),
            frame_sizes=tuple(map(parts.frame_sizes, runs)),
            frame_crc32c=tuple(map(unpacked, map(parts.checksums, runs))),
            codecs=tuple(gather(parts.runs.codec, runs)),
            created=namespace.record.created,
        )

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
    ) -> int:
        """Insert a block at `place`, a (parent, index, slot) tuple, and return its row.

        With a `handle` the block is cold-only.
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
        if rows.flags[row] & REACHABLE:
            self._mark_reachable(row)
        self._retention.touch(row)
        self._retention.refresh(row)
        if namespace.has_ttl:
            self.schedule_expiry(namespace, row)
        return row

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

    def recycle(self, victim: int, size: int, count_max: int) -> list[int]:
        """Evict up to `count_max` blocks of `size` granules; return their runs, still allocated.

        A full cache mostly replaces blocks with blocks of the same size, so their memory need not
        be freed and found again. Besides `victim`, this takes the ancestors that were last used
        together with it, which the policy would return next. It takes nothing if `victim` has
        another size or needs the special handling of `evict`.
        """
        rows, parts = self.rows, self.parts
        namespace = self._namespaces.numbered(rows.ns_id[victim])
        chain = [] if namespace.deleted else self._used_together(victim, size, count_max)
        if not chain:
            return []
        runs, parent_row = gather(rows.run, chain), rows.parent_row[chain[-1]]
        for run in runs:
            parts.allocator.bump_generation(run)
        namespace.used_bytes -= len(chain) * size * GRANULE_BYTES
        self._retention.untrack_chain(chain)
        if rows.flags[victim] & HAS_COPY:
            self._offload_chain(chain, runs)
        else:
            self._counters.evicted_bytes += len(chain) * size * GRANULE_BYTES
            self._drop_chain(namespace, chain, runs)
        if parent_row != NO_ROW:
            rows.hot[parent_row] -= 1
            self._retention.refresh(parent_row)
        return runs

    def _used_together(self, victim: int, size: int, count_max: int) -> list[int]:
        """Return the blocks that `recycle` may take, from `victim` upwards."""
        rows, runs = self.rows, self.parts.runs
        flags, run = rows.flags[victim] & ~_IGNORED, rows.run[victim]
        is_plain = flags & ~HAS_COPY == _TRACKED_BLOCK and runs.next[run] == NO_ROW
        if not is_plain or runs.size[run] != size:
            return []
        is_dropped = not flags & HAS_COPY
        if is_dropped and rows.child[victim] != NO_ROW:
            return []  # its cold descendants are dropped too
        chain, row = [victim], victim
        usage = rows.stamp[row], rows.hits[row], rows.leased[row]
        while len(chain) < count_max and (parent := rows.parent_row[row]) != NO_ROW:
            if rows.hot[parent] > 1 or rows.holds[parent] or rows.readers[parent]:
                break
            if rows.flags[parent] & ~_IGNORED != flags or runs.size[rows.run[parent]] != size:
                break
            if (rows.stamp[parent], rows.hits[parent], rows.leased[parent]) != usage:
                break
            has_siblings = rows.next[row] != NO_ROW or rows.prev[row] != NO_ROW
            if rows.pins[parent] or (is_dropped and has_siblings):
                break
            chain.append(row := parent)
        return chain

    def _offload_chain(self, chain: list[int], runs: list[int]) -> None:
        self._counters.chilled_blocks += len(chain)
        scatter(self.rows.run, chain, self.parts.offload_many(runs))
        fill((self.rows.hot,), chain, 0)
        for row in chain:
            self.copies.mark_cold(row)

    def _drop_chain(self, namespace: Namespace, chain: list[int], runs: list[int]) -> None:
        rows = self.rows
        keys = gather(rows.key, chain)
        self._counters.evicted_blocks += len(chain)
        self.blocks -= len(chain)
        self.index_bytes -= self.parts.cost_of_many(runs)
        namespace.sums.add_many(keys, gather(rows.slot, chain), gather(rows.group, chain), -1)
        self._history.record(namespace, keys, Miss.EVICTED)
        for row, key, run in zip(chain, keys, runs, strict=True):
            del namespace.rows[key]
            self.parts.runs.strip(run)
            if rows.flags[row] & LINKED:
                self._end_successors(namespace, row, Miss.EVICTED)
            if namespace.has_ttl:
                self.expiry.discard(row)
                self._adaptive_ttl.end(row, 0, is_over=False)
        if rows.parent_row[chain[-1]] != NO_ROW:
            rows.unlink(chain[-1])
        fill((rows.flags, rows.hot), chain, 0)
        fill((rows.run, rows.parent_row, rows.child), chain, NO_ROW)
        rows.release_many(chain)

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
            self._end_successors(namespace, row, reason)
        self._unlink(namespace, row)
        self.expiry.discard(row)
        self._adaptive_ttl.end(row, self._clock.now_ms, is_over=reason is Miss.EXPIRED)
        size_bytes = self.parts.size_bytes(rows.run[row]) if is_cold else self.arena_bytes(row)
        self._counters.drop(reason, size_bytes, is_named=not namespace.deleted)
        self.drop_copy(row)
        self._detach(namespace, row)
        self._history.record(namespace, (key,), Miss.INVALIDATED if namespace.deleted else reason)
        if reason is not Miss.EVICTED:
            self._reuse.forget(key)
        self.copies.unmark_cold(row)
        if not rows.holds[row]:
            rows.close(row)
        if parent_row != NO_ROW and not is_cold:
            rows.hot[parent_row] -= 1
            self._retention.refresh(parent_row)

    def _end_successors(self, namespace: Namespace, row: int, reason: Miss) -> None:
        """Forget the segments that continue a dropped block; after an eviction they are pruned."""
        successors = self._retention.links.pop_successors(row)
        is_evicted = reason is Miss.EVICTED and self.rows.slot[row] not in self._mirrored
        if successors and is_evicted and not namespace.deleted:
            key = self.rows.key[row]
            self._effects.append(SegmentEvicted(namespace.record.id, key, successors))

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
    """New, distinct single-part blocks in columnar form; none precedes its parent."""

    keys: tuple[bytes, ...]
    parents: tuple[bytes, ...]
    indexes: tuple[int, ...]
    slots: Sequence[int]
    groups: Sequence[int]
    clocks: Sequence[int]
    stored_ms: Sequence[int]
    runs: Sequence[int]
    overwrite: bool


class BatchInserter:
    """`BlockStore.add` for many blocks, with a few operations for each column and chain."""

    def __init__(
        self, context: EngineContext, retention: Retention, history: MissHistory, store: BlockStore
    ) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._clock = context.clock
        self._retention = retention
        self._history = history
        self._reuse = context.reuse
        self._store = store

    @staticmethod
    def accepts(namespace: Namespace, keys: tuple[bytes, ...], parents: tuple[bytes, ...]) -> bool:
        """Return whether distinct blocks are new, in order, and not awaited by an orphan."""
        if not namespace.rows.keys().isdisjoint(keys):
            return False
        if namespace.orphans and not namespace.orphans.keys().isdisjoint(keys):
            return False
        if keys[:-1] == parents[1:]:  # one chain
            return parents[0] not in keys
        places = {key: place for place, key in enumerate(keys)}
        return all(places.get(parent, -1) < place for place, parent in enumerate(parents))

    def add(self, namespace: Namespace, insert: InsertBatch) -> list[int]:
        """Insert and link blocks that it `accepts`; return their rows."""
        table, now_ms = self._rows, self._clock.now_ms
        keys, parents, indexes, slots, groups, clocks, stored_ms, runs, overwrite = insert
        rows = table.open_many(namespace.number, indexes, slots)
        scatter(table.key, rows, keys)
        scatter(table.group, rows, groups)
        scatter(table.clock, rows, clocks)
        scatter(table.stored_ms, rows, stored_ms)
        scatter(table.run, rows, runs)
        scatter(self._parts.runs.owner, runs, rows)
        fill((table.stamp,), rows, self._clock.stamp & _STAMP_MASK)
        fill((table.used_ms,), rows, now_ms)
        namespace.sums.add_many(keys, slots, groups)
        self._history.forget(namespace, keys)

        sizes_bytes = list(map(GRANULE_BYTES.__mul__, gather(self._parts.runs.size, runs)))
        namespace.used_bytes += sum(sizes_bytes)
        self._store.index_bytes += self._parts.cost_of_many(runs)
        self._store.blocks += len(keys)
        self._reuse.add_many(keys, slots, sizes_bytes, list(map(now_ms.__sub__, stored_ms)))

        namespace.rows.update(zip(keys, rows, strict=True))
        flags, names, ends = LIVE | OVERWRITE if overwrite else LIVE, key_words(keys, 0), []
        fill((table.flags,), rows, flags)
        for start, end in pairwise([*_chain_starts(namespace, insert), len(keys)]):
            chain = rows[start:end]
            self._link_chain(chain, keys[start:end])
            if self._link_head(namespace, chain[0], parents[start]):
                fill((table.flags,), chain, flags | TRACKED | REACHABLE)
                self._track_chain(namespace, chain, names[start:end])
            self._retention.refresh(chain[-1])
            ends += chain[:: len(chain) - 1 or 1]
        self._retention.links.arrived(namespace, ends)
        if namespace.has_ttl:
            for row in rows:
                self._store.schedule_expiry(namespace, row)
        return rows

    def _link_chain(self, chain: list[int], keys: Sequence[bytes]) -> None:
        """Make each block the only child of the previous one."""
        if len(chain) > 1:
            table, parents, children = self._rows, chain[:-1], chain[1:]
            scatter(table.parent_row, children, parents)
            scatter(table.parent, children, keys[:-1])
            scatter(table.child, parents, children)
            fill((table.hot,), parents, 1)

    def _link_head(self, namespace: Namespace, row: int, parent: bytes) -> bool:
        """Link a chain's head to its parent, or make it an orphan; return if it is reachable."""
        table = self._rows
        index = table.index[row]
        table.parent[row] = parent = self._store.intern_parent(namespace, parent, index)
        if not index % namespace.blocks_per_segment:
            return True
        parent_row = namespace.rows.get(parent)
        if parent_row is None or table.index[parent_row] != index - 1:
            namespace.orphans.setdefault(parent, {})[row] = None
            return False
        self._store.join(row, parent_row)
        self._retention.touch(parent_row)
        return bool(table.flags[parent_row] & REACHABLE)

    def _track_chain(self, namespace: Namespace, chain: list[int], names: list[int]) -> None:
        parent_row = self._rows.parent_row[chain[0]]
        if parent_row != NO_ROW and not self._rows.flags[parent_row] & TRACKED:
            parent_row = NO_ROW
        self._retention.policy.store(self._clock.now_ms, namespace.number, parent_row, chain, names)


def _chain_starts(namespace: Namespace, insert: InsertBatch) -> list[int]:
    """Return the positions of the `chain_heads`."""
    keys, parents, indexes = insert.keys, insert.parents, insert.indexes
    first, size = indexes[0], namespace.blocks_per_segment
    if keys[:-1] == parents[1:] and indexes == tuple(range(first, first + len(keys))):
        return [0, *range(size - first % size, len(keys), size)]
    heads = chain_heads(namespace, keys, parents, indexes)
    return [at for at, is_head in enumerate(heads) if is_head]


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
