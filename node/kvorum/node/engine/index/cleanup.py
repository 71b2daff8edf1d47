"""What goes with time: blocks that outlive their policy, and those of deleted namespaces.

Damage: what becomes of a block whose bytes turn out wrong, and of those that continue it.

Only what is damaged goes. A block whose arena bytes are wrong is read from its cold copy from then
on. One that has nothing right left goes alone: what continues it waits for it, as for a block that
never came, and the driver is asked to fetch it again from a replica.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from kvorum.node.engine.clock import Clock
from kvorum.node.engine.context import Ground
from kvorum.node.engine.events import Effect, Miss, Refetch
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.namespaces import Namespace, Namespaces
from kvorum.node.engine.index.store import Store
from kvorum.node.engine.index.table import COLD, COPIED, LIVE, REACHABLE


class Sweeps:
    """Drops blocks whose time is over, a bounded number a call."""

    def __init__(self, store: Store, namespaces: Namespaces, clock: Clock) -> None:
        self._store = store
        self._namespaces = namespaces
        self._clock = clock
        self._graves: deque[Namespace] = deque()
        self._rechecks: dict[Namespace, Iterator[int]] = {}

    def bury(self, namespace: Namespace) -> None:
        """Take a deleted namespace: its blocks are out of sight, their memory comes back later."""
        self._rechecks.pop(namespace, None)
        self._graves.append(namespace)

    def recheck(self, namespace: Namespace) -> None:
        """Look at every block of a namespace again, because its policy changed."""
        self._rechecks[namespace] = iter(tuple(namespace.rows.values()))

    def reclaim(self, count_max: int) -> int:
        """Drop about `count_max` blocks of deleted namespaces; return how many went."""
        count = 0
        while count < count_max and self._graves:
            grave = self._graves[0]
            if grave.rows:
                key, row = grave.rows.popitem()
                grave.rows[key] = row
                count += len(self._store.drop(row, Miss.INVALIDATED))
            else:
                self._namespaces.forget(self._graves.popleft())
        return count

    def expire(self, count_max: int) -> int:
        """Drop blocks that have outlived their policy, about `count_max`; return how many."""
        store = self._store
        count = self._recheck(count_max)
        while count < count_max:
            row = store.expiry.pop_due(self._clock.now_ms)
            if row is None:
                break
            namespace = self._namespaces.numbered(store.rows.space[row])
            if store.is_expired(namespace, row):
                count += len(store.drop(row, Miss.EXPIRED))
            else:
                store.watch(namespace, row)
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
            # The row may have gone, and come again for another block, since the list was made.
            if rows.flags[row] & LIVE and rows.space[row] == namespace.number:
                self._store.watch(namespace, row)
        return count


class Damage:
    """Takes damaged bytes out of use."""

    def __init__(
        self, ground: Ground, retention: Retention, store: Store, effects: list[Effect]
    ) -> None:
        self._rows = ground.rows
        self._parts = ground.parts
        self._namespaces = ground.namespaces
        self._counters = ground.counters
        self._retention = retention
        self._store = store
        self._effects = effects

    def spoil(self, row: int) -> None:
        """Take the arena bytes of a block that is not cold out of use."""
        if not self._rows.flags[row] & COPIED:
            self.lose(row)
            return
        self._counters.mended_blocks += 1
        behind = self._leave(row)[1:]
        self._store.chill(row)
        for one in behind:
            flags = self._rows.flags[one]
            if flags & REACHABLE and not flags & COLD:
                self._retention.meet(one)
            self._retention.settle(one)

    def lose(self, row: int) -> None:
        """Drop a block that has nothing right left, and ask for it again if others may have it."""
        rows = self._rows
        namespace = self._namespaces.numbered(rows.space[row])
        if namespace.gone:
            self._store.drop(row, Miss.CHECKSUM)
            return
        record, replicas = namespace.record, namespace.record.policy.replicas
        if replicas > 1:
            size = self._parts.size_bytes(rows.run[row])
            self._effects.append(Refetch(record.id, rows.key[row], rows.slot[row], replicas, size))
        behind = self._leave(row)[1:]
        for one in reversed(behind):
            # No lookup finds it for now, and so a pin would help nobody.
            self._retention.unpin(one)
        self._part(namespace, row)
        self._store.drop(row, Miss.CHECKSUM)
        for one in behind:
            rows.flags[one] &= ~REACHABLE
            self._retention.settle(one)

    def _part(self, namespace: Namespace, row: int) -> None:
        """Cut off the blocks that continue a block: they wait for another of its name."""
        rows = self._rows
        children = list(rows.children(row))
        for child in children:
            rows.unlink(child)
        rows.hot[row] = 0
        if children:
            namespace.orphans.setdefault(rows.key[row], {}).update(dict.fromkeys(children))

    def _leave(self, row: int) -> list[int]:
        """Take a block and all that continue it from the eviction policy, the last ones first."""
        family = [row]
        for one in family:  # grows while it is walked: the tree, level by level
            family.extend(self._rows.children(one))
        for one in reversed(family):
            self._retention.chill(one)
        return family
