"""Removes expired blocks, blocks of deleted namespaces, and corrupt blocks."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from kvorum.node.engine.clock import Clock
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events.base import Effect, Miss, Refetch
from kvorum.node.engine.index.history import MissHistory
from kvorum.node.engine.index.namespaces import Namespace, Namespaces
from kvorum.node.engine.index.store import BlockStore
from kvorum.node.engine.index.table import HAS_COPY, LIVE


class Sweeper:
    """Drops expired blocks and those of deleted namespaces, a bounded number per call."""

    def __init__(
        self, store: BlockStore, namespaces: Namespaces, history: MissHistory, clock: Clock
    ) -> None:
        self._retired = history.retired
        self._store = store
        self._namespaces = namespaces
        self._clock = clock
        self._deleted: deque[Namespace] = deque()
        self._rechecks: dict[Namespace, Iterator[int]] = {}

    @property
    def is_purging(self) -> bool:
        """Whether `reclaim` has work left."""
        return bool(self._deleted)

    @property
    def purging_blocks(self) -> int:
        """The blocks of deleted namespaces that `reclaim` has not dropped yet."""
        return sum(len(namespace.rows) for namespace in self._deleted)

    def add_deleted(self, namespace: Namespace) -> None:
        """Queue a deleted namespace, whose memory `reclaim` frees later."""
        self._rechecks.pop(namespace, None)
        self._deleted.append(namespace)
        if namespace.rows:
            self._retired[namespace.name_tag] = namespace

    def recheck(self, namespace: Namespace) -> None:
        """Queue all blocks of a namespace for rescheduling after its TTLs changed."""
        self._rechecks[namespace] = iter(tuple(namespace.rows.values()))

    def reclaim(self, count_max: int) -> int:
        """Drop about `count_max` blocks of deleted namespaces; return how many."""
        count = 0
        while count < count_max and self._deleted:
            namespace = self._deleted[0]
            if namespace.rows:
                key, row = namespace.rows.popitem()
                namespace.rows[key] = row
                count += len(self._store.drop(row, Miss.INVALIDATED))
            else:
                self._namespaces.forget(self._deleted.popleft())
                if self._retired.get(namespace.name_tag) is namespace:
                    del self._retired[namespace.name_tag]
        return count

    def expire(self, count_max: int) -> int:
        """Process about `count_max` blocks that are due to expire; return how many."""
        store = self._store
        count = self._recheck(count_max)
        while count < count_max:
            row = store.expiry.pop_due(self._clock.now_ms)
            if row is None:
                break
            namespace = self._namespaces.numbered(store.rows.ns_id[row])
            if store.is_expired(namespace, row):
                count += len(store.drop(row, Miss.EXPIRED))
            else:
                store.schedule_expiry(namespace, row)
                count += 1
        return count

    def _recheck(self, count_max: int) -> int:
        rows = self._store.rows
        count = 0
        while count < count_max and self._rechecks:
            namespace, left = next(iter(self._rechecks.items()))
            row = next(left, None)
            if row is None:
                del self._rechecks[namespace]
                continue
            count += 1
            # The row may have been reused for another block since the list was made.
            if rows.flags[row] & LIVE and rows.ns_id[row] == namespace.number:
                self._store.schedule_expiry(namespace, row)
        return count


class CorruptionHandler:
    """Discards corrupt data and nothing else.

    A block with a cold copy falls back to it. A block without one is dropped alone and refetched
    from a replica; its descendants wait as orphans.
    """

    def __init__(self, context: EngineContext, store: BlockStore, effects: list[Effect]) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._namespaces = context.namespaces
        self._counters = context.counters
        self._store = store
        self._effects = effects

    def discard_arena_bytes(self, row: int) -> None:
        """Discard the corrupt arena bytes of a resident block."""
        if not self._rows.flags[row] & HAS_COPY:
            self.drop_corrupt(row)
            return
        self._counters.mended_blocks += 1
        self._store.offload_inner(row)

    def drop_corrupt(self, row: int) -> None:
        """Drop a block that has no intact copy, and emit `Refetch` if it is replicated."""
        rows = self._rows
        namespace = self._namespaces.numbered(rows.ns_id[row])
        if namespace.deleted:
            self._store.drop(row, Miss.CHECKSUM)
            return
        record, replicas = namespace.record, namespace.record.policy.replicas
        if replicas > 1:
            size = self._parts.size_bytes(rows.run[row])
            self._effects.append(Refetch(record.id, rows.key[row], rows.slot[row], replicas, size))
        self._store.drop_alone(namespace, row, Miss.CHECKSUM)
