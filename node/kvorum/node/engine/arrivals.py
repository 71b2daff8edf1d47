"""Many blocks that become visible at once: what `Store.add` does for one, column by column."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.node.engine.allocator import GRANULE_BYTES
from kvorum.node.engine.columns import NOTHING
from kvorum.node.engine.ground import Ground
from kvorum.node.engine.history import History
from kvorum.node.engine.namespaces import Namespace
from kvorum.node.engine.retention import Retention
from kvorum.node.engine.rows import CANDIDATE, KNOWN, LIVE, OVERWRITE, REACHABLE
from kvorum.node.engine.store import Store

_ZEROS: Final = ("hot", "pins", "holds", "readers", "leased")
_NOTHINGS: Final = ("above", "child", "next", "before")
_STAMP_MASK: Final = 0xFFFF_FFFF


class Arrival(NamedTuple):
    """Blocks of one part that are absent, in columns; no key comes twice."""

    keys: Sequence[bytes]
    parents: Sequence[bytes]
    indexes: Sequence[int]
    slots: Sequence[int]
    groups: Sequence[int]
    runs: Sequence[int]
    index_bytes: int
    first_clock: int
    overwrite: bool


class Arrivals:
    """Makes many blocks visible."""

    def __init__(
        self, ground: Ground, retention: Retention, history: History, store: Store
    ) -> None:
        self._rows = ground.rows
        self._parts = ground.parts
        self._clock = ground.clock
        self._counters = ground.counters
        self._retention = retention
        self._history = history
        self._store = store

    def add(self, namespace: Namespace, arrival: Arrival) -> None:
        """Make the blocks visible, and link those that continue one another or one that is here.

        No block of the namespace may wait for one of them: orphans join one at a time.
        """
        rows = self._rows.take_many(len(arrival.keys))
        chosen: list[int] = rows.tolist()
        self._fill(namespace, arrival, rows)
        key_of, parent_of, root = self._rows.key, self._rows.parent, namespace.root
        for row, key, parent in zip(chosen, arrival.keys, arrival.parents, strict=True):
            key_of[row] = key
            # One object for the key before the first block of all chains; see `Store.shared`.
            parent_of[row] = root if parent == root else parent
        namespace.rows.update(zip(arrival.keys, chosen, strict=True))
        namespace.sums.add_many(arrival.keys, arrival.slots, arrival.groups)
        self._weigh(namespace, arrival)
        self._history.forget(namespace, arrival.keys)
        self._link(namespace, arrival, rows, chosen)
        self._retention.links.arrived(namespace, chosen)
        if namespace.mortal:
            for row in chosen:
                self._store.watch(namespace, row)

    def _fill(self, namespace: Namespace, arrival: Arrival, rows: NDArray[np.int64]) -> None:
        table, now_ms = self._rows, self._clock.now_ms
        for name in _ZEROS:
            getattr(table, "all_" + name)[rows] = 0
        for name in _NOTHINGS:
            getattr(table, "all_" + name)[rows] = NOTHING
        table.all_space[rows] = namespace.number
        table.all_index[rows] = arrival.indexes
        table.all_slot[rows] = arrival.slots
        table.all_stamp[rows] = self._clock.stamp & _STAMP_MASK
        table.all_used_ms[rows] = table.all_stored_ms[rows] = now_ms
        table.all_flags[rows] = LIVE | OVERWRITE if arrival.overwrite else LIVE
        table.all_group[rows] = np.array(arrival.groups, np.uint64)
        table.all_clock[rows] = np.arange(
            arrival.first_clock, arrival.first_clock + len(rows), dtype=np.uint64
        )
        runs = np.array(arrival.runs)
        table.all_run[rows] = runs
        self._parts.runs.all_newer[runs] = rows  # their owner
        self._parts.runs.all_older[runs] = NOTHING  # no next part

    def _weigh(self, namespace: Namespace, arrival: Arrival) -> None:
        sizes = self._parts.runs.all_size[np.array(arrival.runs)]
        namespace.used_bytes += int(sizes.sum()) * GRANULE_BYTES
        self._store.index_bytes += arrival.index_bytes
        self._store.blocks += len(arrival.keys)

    def _link(
        self, namespace: Namespace, arrival: Arrival, rows: NDArray[np.int64], chosen: list[int]
    ) -> None:
        """Cut the blocks into chains, each the continuation of one block or of none."""
        keys, parents, indexes = arrival.keys, arrival.parents, arrival.indexes
        per_segment = namespace.blocks_per_segment
        heads = [
            not index % per_segment or parent != before or index != last + 1
            for index, parent, before, last in zip(
                indexes, parents, (b"", *keys[:-1]), (-2, *indexes[:-1]), strict=True
            )
        ]
        starts = [at for at, is_head in enumerate(heads) if is_head]
        if len(starts) < len(keys):
            self._chain(rows, np.array(heads), keys, chosen)
        names = np.frombuffer(b"".join(keys), "<u8")[:: limits.KEY_BYTES // 8].tolist()
        if len(starts) == len(keys) and not any(index % per_segment for index in indexes):
            self._meet_singles(namespace, rows, chosen, names)
            return
        for start, end in zip(starts, (*starts[1:], len(keys)), strict=True):
            begins = not indexes[start] % per_segment
            if not begins:
                self._begin(namespace, chosen[start])
            self._meet(namespace, chosen[start:end], names[start:end], begins=begins)

    def _chain(
        self,
        rows: NDArray[np.int64],
        heads: NDArray[np.bool_],
        keys: Sequence[bytes],
        chosen: list[int],
    ) -> None:
        """Link every block that is no head of a chain to the one before it in the batch."""
        table = self._rows
        later = ~heads[1:]
        below, above = rows[1:][later], rows[:-1][later]
        table.all_above[below] = above
        table.all_child[above] = below
        table.all_hot[above] = 1
        parent_of = table.parent
        for at in np.flatnonzero(later).tolist():
            parent_of[chosen[at + 1]] = keys[at]

    def _begin(self, namespace: Namespace, row: int) -> None:
        """Link the head of a chain to what it continues in its segment, if that is here."""
        table = self._rows
        above = namespace.rows.get(table.parent[row])
        if above is not None and table.index[above] == table.index[row] - 1:
            self._store.join(row, above)
            self._retention.touch(above)
        else:
            namespace.orphans.setdefault(table.parent[row], {})[row] = None

    def _meet_singles(
        self, namespace: Namespace, rows: NDArray[np.int64], chosen: list[int], names: list[int]
    ) -> None:
        """Tell the policy of blocks that begin a segment each and that nothing continues yet."""
        self._rows.all_flags[rows] |= KNOWN | REACHABLE | CANDIDATE
        store, insert = self._retention.policy.store, self._retention.policy.insert
        index = self._rows.index
        now_ms, number = self._clock.now_ms, namespace.number
        for row, name in zip(chosen, names, strict=True):
            store(now_ms, number, NOTHING, (row,), (name,))
            insert(row, index[row] + 1)

    def _meet(
        self, namespace: Namespace, chain: list[int], names: list[int], *, begins: bool
    ) -> None:
        """Tell the policy of a chain if lookups can find it; its last block may be evicted."""
        flags, above = self._rows.flags, self._rows.above[chain[0]]
        if begins or (above != NOTHING and flags[above] & REACHABLE):
            known = above if above != NOTHING and flags[above] & KNOWN else NOTHING
            for row in chain:
                flags[row] |= KNOWN | REACHABLE
            policy = self._retention.policy
            policy.store(self._clock.now_ms, namespace.number, known, chain, names)
            if not self._rows.hot[chain[-1]]:
                flags[chain[-1]] |= CANDIDATE
                policy.insert(chain[-1], self._rows.index[chain[-1]] + 1)
        else:
            self._retention.settle(chain[-1])
