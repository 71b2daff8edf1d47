"""Finds, replaces and removes the visible blocks, which `insertion` adds.

Blocks leave in batches, by `_drop` or, if they stay on disk, by `_offload`. A batch lies in one
namespace and has each block before its parent. A single block is a batch of one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import cast

from kvorum.core.structures.columns import (
    fill,
    flattened,
    gather,
    group_sums,
    grouped,
    records,
    scaled,
    scatter,
    sorted_by,
)
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events.base import DropCold, Effect, Miss, ReplicaBlock, SegmentEvicted
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.copies import ColdCopies
from kvorum.node.engine.index.history import MissHistory
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import (
    COLD,
    HAS_COPY,
    LINKED,
    NO_RECODE,
    NO_ROW,
    OVERWRITE,
    REACHABLE,
    RECODED,
)
from kvorum.node.engine.memory.allocator import GRANULE_BYTES
from kvorum.node.engine.timers import RowTimerHeap


@dataclass(slots=True)
class Payload:
    """Contents of a block that is about to be inserted or replaced."""

    group: int
    clock: int
    overwrite: bool
    stored_ms: int
    runs: Sequence[int]
    owner: bytes = b""


@dataclass(slots=True)
class _Drain:
    readers: int
    arena_bytes: int


class BlockStore:
    """Finds, replaces, offloads and drops blocks.

    Invariant: every allocated run has one owner: a visible block, a staged write, or the readers
    of a dropped payload. A block has a run for each part, and a cold block has a cold copy.

    Attributes:
        expiry: when to check each block's TTL.
        draining_bytes: arena bytes of dropped or replaced payloads that are still being read.
        index_bytes: index memory of the stored parts.
        orphaned_ms: when `drop_alone` last unpinned blocks; None for never.
        unread: the rows that `UnreadBlocks` holds, which `Evictor.spill` leaves in memory.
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
        self._key_listeners = context.key_listeners
        self._effects = effects
        self.expiry = RowTimerHeap()
        self._drains: dict[int, _Drain] = {}
        self.copies = ColdCopies(context)
        self.unread: Collection[int] = ()
        self.orphaned_ms: int | None = None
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

    def find_many(self, namespace: Namespace, keys: Sequence[bytes]) -> list[int | None]:
        """`find` many blocks. All expire first, because that also drops their descendants."""
        if namespace.has_ttl:
            for key in keys:
                self.find(namespace, key)
        return list(map(namespace.rows.get, keys))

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
        return self.replicas(namespace, [row])[0]

    def replicas(self, namespace: Namespace, rows: list[int]) -> list[ReplicaBlock]:
        """`replica` for many blocks."""
        table, record = self.rows, namespace.record
        extents = self.parts.extents(self.parts.runs_of_many(gather(table.run, rows)))
        _, frame_sizes, checksums, codecs = zip(*extents, strict=True)
        names = table.key, table.parent, table.index, table.slot
        versions = table.group, table.clock, table.stored_ms
        fields: list[Iterable[object]] = [
            repeat(record.id),
            repeat(namespace.digest),
            *[gather(cast("Sequence[object]", column), rows) for column in (*names, *versions)],
            [flags & OVERWRITE != 0 for flags in gather(table.flags, rows)],
            *[grouped(column, namespace.parts) for column in (frame_sizes, checksums, codecs)],
            repeat(record.created),
            repeat(None),
            table.owners(rows) if namespace.has_owners else repeat(b""),
        ]
        return records(ReplicaBlock, zip(*fields, strict=False))

    def orphans_of(self, namespace: Namespace, key: bytes) -> tuple[int, ...]:
        """Return the orphans whose parent is `key`."""
        return tuple(namespace.orphans.get(key, ()))

    def subtree_keys(self, row: int) -> list[tuple[bytes, int]]:
        """Return (key, slot) of a block and its descendants."""
        return [(self.rows.key[one], self.rows.slot[one]) for one in self.rows.subtree(row)]

    def arena_bytes(self, row: int) -> int:
        """Return what a block occupies in the arena."""
        return self.parts.arena_bytes(self.rows.run[row])

    def stored_bytes(self, row: int) -> int:
        """Return a block's size after this node's compression, in the arena or else on disk."""
        run = self.rows.run[row]
        if self.rows.flags[row] & RECODED:
            return sum(extent.size for extent in self.parts.stored_extents(run))
        saved_bytes = self.copies.saved_by(row) if self.rows.flags[row] & COLD else 0
        return self.parts.size_bytes(run) - saved_bytes

    def rank(self, row: int) -> tuple[int, int, bool]:
        """Return the block's (group, HLC timestamp, overwrite flag)."""
        rows = self.rows
        return rows.group[row], rows.clock[row], bool(rows.flags[row] & OVERWRITE)

    # Payloads

    def replace(self, row: int, payload: Payload) -> None:
        """Replace a block's payload; open reads keep the old one."""
        rows = self.rows
        namespace = self._namespaces.numbered(rows.ns_id[row])
        self.drop_copy(row)
        self.set_runs(row, payload.runs)
        rows.flags[row] &= ~NO_RECODE

        namespace.sums.remove(rows.key[row], rows.slot[row], rows.group[row])
        namespace.sums.add(rows.key[row], rows.slot[row], payload.group)
        rows.group[row] = payload.group
        rows.clock[row] = payload.clock
        rows.stored_ms[row] = payload.stored_ms
        rows.set_owners([row], [payload.owner])
        namespace.has_owners |= bool(payload.owner)
        rows.flags[row] = rows.flags[row] & ~OVERWRITE | (OVERWRITE if payload.overwrite else 0)
        if rows.flags[row] & COLD:
            self._mark_resident([row])
        self._retention.use(row, is_end=True)
        self._retention.refresh(row)
        if namespace.has_ttl:
            self.schedule_expiry(namespace, row)

    def set_runs(self, row: int, runs: Sequence[int]) -> None:
        """Give a block other runs, compressed or not; open reads keep the old ones."""
        rows, parts = self.rows, self.parts
        old = rows.run[row]
        new = rows.run[row] = parts.join(runs, row)
        rows.flags[row] &= ~RECODED
        if new in parts.runs.recoded:
            rows.flags[row] |= RECODED
        growth = parts.arena_bytes(new) - parts.arena_bytes(old)
        self._namespaces.numbered(rows.ns_id[row]).add_used(growth)
        self._retention.replace_runs(row, old, new)
        self.index_bytes += parts.index_bytes(new) - parts.index_bytes(old)
        self.parts.free_many(self._leave_to_readers([row], [old]))

    def promote(self, rows: list[int], runs: Sequence[int]) -> list[int]:
        """Attach arena runs to cold blocks, which keep their copies; return each one's bytes."""
        table = self.rows
        namespace = self._namespaces.numbered(table.ns_id[rows[0]])
        scatter(table.run, rows, self.parts.promote(gather(table.run, rows), runs))
        sizes = group_sums(scaled(self.parts.runs.size, runs, GRANULE_BYTES), namespace.parts)
        namespace.add_used(sum(sizes))
        if any(gather(table.pins, rows)):
            for row, size_bytes in zip(rows, sizes, strict=True):
                self._retention.grow(row, size_bytes)
        keys, slots = gather(table.key, rows), gather(table.slot, rows)
        self._reuse.add_many(keys, slots, sizes, lambda _: False)
        for chain in table.chains(rows):
            self._mark_resident(chain)
            self._retention.refresh(chain[-1])
        return sizes

    def schedule_expiry(self, namespace: Namespace, row: int) -> None:
        """Schedule the block's next TTL check."""
        expires_ms = self.expires_ms(namespace, row)
        if expires_ms:
            self.expiry.set(row, expires_ms)
        else:
            self.expiry.discard(row)

    def _mark_resident(self, chain: list[int]) -> None:
        """Update flags, parents and policy for a chain, parents first, that is no longer cold."""
        rows = self.rows
        self.copies.unmark_cold(chain)
        for row in chain[:-1]:
            rows.hot[row] += 1
        parent_row = rows.parent_row[chain[0]]
        if parent_row != NO_ROW:
            rows.hot[parent_row] += 1
            self._retention.refresh(parent_row)
        if rows.flags[chain[0]] & REACHABLE:
            self._retention.track(chain)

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
            self.index_bytes -= self.parts.index_bytes(run)
            self.parts.free(run)

    def _leave_to_readers(self, rows: list[int], runs: list[int]) -> list[int]:
        """Keep those former payloads of `rows` that are being read, and return the others."""
        readers = gather(self.rows.readers, rows)
        if not any(readers):
            return runs
        fill((self.rows.readers,), rows, 0)
        parts = self.parts
        unused = []
        for run, count in zip(runs, readers, strict=True):
            if not count:
                unused.append(run)
                continue
            fill((parts.runs.owner,), parts.runs_of(run), NO_ROW)
            # A client with its offset must not start a read now.
            parts.allocator.bump_generations(parts.runs_of(run))
            drain = self._drains[run] = _Drain(count, parts.arena_bytes(run))
            self.draining_bytes += drain.arena_bytes
            self.index_bytes += parts.index_bytes(run)
        return unused

    # Removal

    def drop(self, row: int, reason: Miss) -> list[int]:
        """Drop a block and its descendants; return their rows."""
        gone = self.rows.subtree(row)
        self.parts.free_many(self._drop(gone[::-1], [row], reason))
        return gone

    def erase(self, tops: list[int]) -> int:
        """Drop separate subtrees of one namespace, and return how many blocks they had.

        Later misses give no reason: engines take an invalidated block for wrong KV, and would drop
        their own caches.
        """
        # The ends of prompts go first, or the eviction policy would relink all that follows.
        gone = flattened(map(self.rows.subtree, sorted_by(self.rows.index, tops)))
        self.parts.free_many(self._drop(gone[::-1], tops, Miss.INVALIDATED, is_recorded=False))
        return len(gone)

    def drop_alone(self, namespace: Namespace, row: int, reason: Miss) -> None:
        """Drop a block that will be copied again. Its descendants wait for it as orphans."""
        if self.rows.pins[row]:
            self.orphaned_ms = self._clock.now_ms
        for child in list(self.rows.children(row)):
            self.orphan(namespace, child)
        self.drop(row, reason)

    def orphan(self, namespace: Namespace, row: int) -> None:
        """Detach a block from its parent, which the caller must drop next."""
        rows = self.rows
        subtree = rows.subtree(row)
        for one in reversed(subtree):
            # An unreachable block cannot be used, so it must not stay pinned.
            self._retention.unpin(one)
        self._retention.untrack(reversed(subtree))
        rows.unlink(row)
        namespace.orphans.setdefault(rows.parent[row], {})[row] = None
        for one in subtree:
            rows.flags[one] &= ~REACHABLE
            self._retention.refresh(one)

    def drop_coldest(self) -> bool:
        """Drop a long-cold block; return whether there was one."""
        row = self.copies.coldest()
        return row is not None and bool(self.drop(row, Miss.EVICTED))

    def drop_copy(self, row: int) -> None:
        """Emit `DropCold` for a block's copy, if it has one."""
        if self.rows.flags[row] & HAS_COPY:
            self._effects.append(DropCold(self.copies.remove(row)))

    def evict(self, row: int) -> None:
        """Free a block's arena memory; it becomes cold if it has a copy, else it is dropped."""
        self.parts.free_many(self.evict_chain([row]))

    def evict_chain(self, chain: list[int]) -> list[int]:
        """`evict` a block and its next ancestors; return their runs, still allocated.

        Either all have a copy, or none has a copy or another child.
        """
        if self.rows.flags[chain[0]] & HAS_COPY:
            self._counters.chilled_blocks += len(chain)
            return self._offload(chain)
        if self.rows.child[chain[0]] != NO_ROW:  # its cold descendants are useless without it
            chain = self.rows.subtree(chain[-1])[::-1]
        return self._drop(chain, chain[-1:], Miss.EVICTED)

    def offload_inner(self, row: int) -> None:
        """Make a block cold-only that may have resident descendants."""
        subtree = self.rows.subtree(row)
        self._retention.untrack(reversed(subtree))
        self.parts.free_many(self._offload([row]))
        for one in subtree[1:]:
            flags = self.rows.flags[one]
            if flags & REACHABLE and not flags & COLD:
                self._retention.track([one])
            self._retention.refresh(one)

    def _offload(self, rows: list[int]) -> list[int]:
        """Make a chain cold-only; return the payloads that the caller must free or reuse."""
        table, top = self.rows, rows[-1]
        runs = gather(table.run, rows)
        namespace = self._namespaces.numbered(table.ns_id[top])
        part_runs = self.parts.runs_of_many(runs)
        namespace.add_used(-self.parts.arena_bytes_of_many(part_runs))
        self._retention.untrack(rows)
        if table.pins[top]:
            for row in rows:
                self._retention.grow(row, -self.arena_bytes(row))
        scatter(table.run, rows, self.parts.offload(part_runs, rows))
        self.copies.mark_cold(rows)
        for row in rows[1:]:
            table.hot[row] -= 1
        self._lose_resident_child(table.parent_row[top])
        return self._leave_to_readers(rows, runs)

    def _drop(
        self, rows: list[int], tops: list[int], reason: Miss, *, is_recorded: bool = True
    ) -> list[int]:
        """Drop the whole subtrees of `tops`; return the payloads to free or reuse."""
        table = self.rows
        namespace = self._namespaces.numbered(table.ns_id[tops[0]])
        hot_parents = [table.parent_row[top] for top in tops if not table.flags[top] & COLD]
        runs = gather(table.run, rows)
        part_runs = self.parts.runs_of_many(runs)
        size_bytes = self.parts.arena_bytes_of_many(part_runs)
        namespace.add_used(-size_bytes)
        self.index_bytes -= self.parts.cost_of_many(part_runs)
        self.blocks -= len(rows)

        self._retention.remove(rows)
        for row in rows:
            flags = table.flags[row]
            if flags & LINKED:
                self._end_successors(namespace, row, reason)
            if flags & HAS_COPY:
                self.drop_copy(row)
            if flags & COLD:
                size_bytes += self.parts.size_bytes(table.run[row])
                self.copies.unmark_cold((row,))
        self._counters.drop(reason, len(rows), size_bytes, is_named=not namespace.deleted)
        keys = self._forget_keys(namespace, rows, reason)
        if is_recorded:
            self._history.record(namespace, keys, Miss.INVALIDATED if namespace.deleted else reason)
        if namespace.had_ttl:
            for row in rows:
                self.expiry.discard(row)
                self._adaptive_ttl.end(row, self._clock.now_ms, is_over=reason is Miss.EXPIRED)

        for top in tops:
            self._unlink(namespace, top)
        unused = self._leave_to_readers(rows, runs)
        table.close(rows)
        for parent_row in hot_parents:
            self._lose_resident_child(parent_row)
        return unused

    def _forget_keys(self, namespace: Namespace, rows: list[int], reason: Miss) -> list[bytes]:
        table = self.rows
        keys = gather(table.key, rows)
        for key in keys:
            del namespace.rows[key]
        for listener in self._key_listeners:
            listener(namespace, keys, False)
        namespace.sums.add_many(keys, gather(table.slot, rows), gather(table.group, rows), -1)
        if reason is not Miss.EVICTED:
            self._reuse.forget(keys)
        return keys

    def _lose_resident_child(self, row: int) -> None:
        if row != NO_ROW:
            self.rows.hot[row] -= 1
            self._retention.refresh(row)

    def _end_successors(self, namespace: Namespace, row: int, reason: Miss) -> None:
        """Forget the segments that continue a dropped block; after an eviction they are pruned."""
        successors = self._retention.links.pop_successors(row)
        is_evicted = reason is Miss.EVICTED and self.rows.slot[row] not in self._mirrored
        if successors and is_evicted and not namespace.deleted:
            key = self.rows.key[row]
            self._effects.append(SegmentEvicted(namespace.record.id, key, successors))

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
