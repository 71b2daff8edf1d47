"""Inserts stored, replicated and restored blocks into the per-segment prefix trees.

A block whose parent is absent is accepted as an *orphan*: lookups cannot reach it, it is evicted
first, and it is linked when the parent arrives. Ranks, streams and replication deliver blocks in
any order, so rejecting orphans would force recomputation.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress, pairwise
from typing import Final, NamedTuple

from kvorum.core.structures.columns import ends, fill, group_sums, present, scaled, scatter
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events.base import ReplicaBlock, WriteItem
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.history import MissHistory
from kvorum.node.engine.index.namespaces import Namespace, key_words
from kvorum.node.engine.index.pins import PinTable
from kvorum.node.engine.index.store import BlockStore, Payload
from kvorum.node.engine.index.table import (
    COLD,
    HAS_COPY,
    LIVE,
    NO_ROW,
    OVERWRITE,
    REACHABLE,
    TRACKED,
)
from kvorum.node.engine.memory.allocator import GRANULE_BYTES
from kvorum.node.engine.reuse_sampler import FRESH_MS

_STAMP_MASK: Final = 0xFFFF_FFFF
_RESIDENT: Final = LIVE | REACHABLE | TRACKED
_RESTORED: Final = LIVE | REACHABLE | COLD | HAS_COPY


class InsertBatch(NamedTuple):
    """Absent, distinct blocks of one namespace in columnar form and in any order.

    Attributes:
        runs: the runs of all parts, block by block.
        handles: the copies of blocks that are only in the cold tier; empty for resident blocks.
        owners: may be empty if no block has one.
    """

    keys: Sequence[bytes]
    parents: Sequence[bytes]
    indexes: Sequence[int]
    slots: Sequence[int]
    groups: Sequence[int]
    clocks: Sequence[int]
    stored_ms: Sequence[int]
    overwrites: Sequence[bool]
    runs: Sequence[int]
    handles: Sequence[int] = ()
    owners: Sequence[bytes] = ()

    @classmethod
    def of(cls, block: WriteItem | ReplicaBlock, payload: Payload) -> InsertBatch:
        """Return a batch of one resident block."""
        return cls(
            (block.key,),
            (block.parent,),
            (block.index,),
            (block.slot,),
            (payload.group,),
            (payload.clock,),
            (payload.stored_ms,),
            (payload.overwrite,),
            payload.runs,
            owners=(payload.owner,),
        )


class BlockInserter:
    """Makes blocks visible, with a few operations for each column and each *chain*.

    A chain is a range of a batch in which each block is the child of the previous one.
    """

    def __init__(
        self,
        context: EngineContext,
        retention: Retention,
        history: MissHistory,
        store: BlockStore,
        pins: PinTable,
    ) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._clock = context.clock
        self._reuse = context.reuse
        self._key_listeners = context.key_listeners
        self._retention = retention
        self._history = history
        self._store = store
        self._pins = pins

    def add(self, namespace: Namespace, batch: InsertBatch) -> list[int]:
        """Insert and link blocks, and apply the pins that wait for them; return their rows."""
        rows = self._open(namespace, batch)
        self._account(namespace, batch, rows)
        self._link(namespace, batch, rows)
        if namespace.has_ttl:
            for row in rows:
                self._store.schedule_expiry(namespace, row)
        return rows

    def _open(self, namespace: Namespace, batch: InsertBatch) -> list[int]:
        """Fill new rows as if the batch were one reachable chain, which `_link` corrects."""
        table = self._rows
        rows = table.open(namespace.number, batch.indexes, batch.slots)
        scatter(table.key, rows, batch.keys)
        scatter(table.group, rows, batch.groups)
        scatter(table.clock, rows, batch.clocks)
        scatter(table.stored_ms, rows, batch.stored_ms)
        if any(batch.owners):
            table.set_owners(rows, batch.owners)
            namespace.has_owners = True
        scatter(table.run, rows, self._parts.join_many(batch.runs, rows))
        fill((table.stamp,), rows, self._clock.stamp & _STAMP_MASK)
        fill((table.used_ms,), rows, self._clock.now_ms)
        flags = _RESTORED if batch.handles else _RESIDENT
        fill((table.flags,), rows, flags)
        if any(batch.overwrites):
            fill((table.flags,), list(compress(rows, batch.overwrites)), flags | OVERWRITE)
        if len(rows) > 1:
            parents, children = rows[:-1], rows[1:]
            scatter(table.parent_row, children, parents)
            scatter(table.parent, children, batch.keys[:-1])
            scatter(table.child, parents, children)
            if not batch.handles:
                fill((table.hot,), parents, 1)
        return rows

    def _account(self, namespace: Namespace, batch: InsertBatch, rows: list[int]) -> None:
        store, keys = self._store, batch.keys
        store.blocks += len(rows)
        store.index_bytes += self._parts.cost_of_many(batch.runs)
        namespace.sums.add_many(keys, batch.slots, batch.groups)
        self._history.forget(namespace, keys)
        for listener in self._key_listeners:
            listener(namespace, keys, True)
        if batch.handles:
            store.copies.add_cold(rows, batch.handles)
            return
        sizes_bytes = scaled(self._parts.runs.size, batch.runs, GRANULE_BYTES)
        namespace.add_used(sum(sizes_bytes))
        sizes_bytes = group_sums(sizes_bytes, namespace.parts)
        old_ms = self._clock.now_ms - FRESH_MS
        self._reuse.add_many(
            keys, batch.slots, sizes_bytes, lambda at: batch.stored_ms[at] > old_ms
        )

    def _link(self, namespace: Namespace, batch: InsertBatch, rows: list[int]) -> None:
        """Add one chain at a time, so that one that precedes its parent is an ordinary orphan."""
        table, retention = self._rows, self._retention
        is_resident = not batch.handles
        for start, end in pairwise(_chain_bounds(namespace, batch)):
            chain, keys = rows[start:end], batch.keys[start:end]
            head, tail = chain[0], chain[-1]
            table.parent_row[head] = table.child[tail] = NO_ROW
            table.hot[tail] = 0
            namespace.rows.update(zip(keys, chain, strict=True))
            if not self._link_head(namespace, head, batch.parents[start]):
                for row in chain:
                    table.flags[row] &= ~(REACHABLE | TRACKED)
            elif is_resident:
                retention.report_store(chain, key_words(keys, 0))
            if namespace.orphans:
                for key in present(namespace.orphans, keys):
                    self._adopt(namespace, key)
            if is_resident:
                retention.refresh(tail)
                retention.links.arrived(namespace, ends(chain))
            self._pins.arrived(namespace, head)

    def _link_head(self, namespace: Namespace, row: int, parent: bytes) -> bool:
        """Link a chain's head to its parent, or make it an orphan; return if it is reachable."""
        table = self._rows
        index = table.index[row]
        parent_row = namespace.rows.get(parent)
        # Equal keys share one object, to save memory.
        if parent_row is not None:
            parent = table.key[parent_row]
        elif parent == namespace.root:
            parent = namespace.root
        elif not index:
            namespace.root = parent
        table.parent[row] = parent
        if not index % namespace.blocks_per_segment:
            return True
        if parent_row is None or table.index[parent_row] != index - 1:
            namespace.orphans.setdefault(parent, {})[row] = None
            return False
        self._join(row, parent_row)
        self._retention.touch(parent_row)
        return bool(table.flags[parent_row] & REACHABLE)

    def _join(self, row: int, parent_row: int) -> None:
        table = self._rows
        table.link(row, parent_row)
        if not table.flags[row] & COLD:
            table.hot[parent_row] += 1
            self._retention.refresh(parent_row)

    def _adopt(self, namespace: Namespace, key: bytes) -> None:
        """Link the orphans that wait for a new block."""
        table, row = self._rows, namespace.rows[key]
        for child in namespace.orphans.pop(key):
            if table.index[child] != table.index[row] + 1:
                namespace.orphans.setdefault(key, {})[child] = None
                continue
            self._join(child, row)
            if table.flags[row] & REACHABLE:
                self._mark_reachable(child)

    def _mark_reachable(self, top: int) -> None:
        flags = self._rows.flags
        for row in self._rows.subtree(top):
            flags[row] |= REACHABLE
            if not flags[row] & COLD:
                self._retention.adopt(row)


def _chain_bounds(namespace: Namespace, batch: InsertBatch) -> list[int]:
    """Return the position at which each chain starts, and then the batch's length."""
    keys, parents, indexes = batch.keys, batch.parents, batch.indexes
    size = namespace.blocks_per_segment
    if keys[:-1] == parents[1:] and indexes == tuple(range(indexes[0], indexes[0] + len(keys))):
        return [0, *range(size - indexes[0] % size, len(keys), size), len(keys)]  # one prompt
    starts = [
        at
        for at in range(1, len(keys))
        if not indexes[at] % size
        or parents[at] != keys[at - 1]
        or indexes[at] != indexes[at - 1] + 1
    ]
    return [0, *starts, len(keys)]
