"""Limits a tenant or namespace to the same share of the disk as its quota gives it of the arena.

At its limit, a new copy takes the place of the owner's least valuable ones. If the limit falls, or
a restart finds too much, each tick evicts a bounded number.

Only *tails* are evicted: copies that no other copy continues. They are ranked in a sample of the
owner's copies, so the cost depends neither on their number nor on the size of the table.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core.structures.columns import gather
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.store import BlockStore
from kvorum.node.engine.index.table import COLD, DISPLACED, HAS_COPY, LIVE, NO_ROW, REACHABLE
from kvorum.node.engine.memory.quotas import Quota, Quotas

_SAMPLE_ROWS: Final = 4_096
# A prime above any row count, so that its multiples visit every position once.
_STRIDE: Final = 2_654_435_761
_VICTIMS_SHIFT: Final = 4
_RANKING_STEPS: Final = 16
"""A ranking takes about as long as this many evictions."""
_ADMIT_STEPS_MAX: Final = 256
_RETRY_MS: Final = 100
_REGROWTH: Final = 1.25
"""How much a limit must grow before displaced blocks are written again; free space fluctuates."""
_WHOLE_DISK: Final = ("", "")
_AGES_PER_DOUBLING: Final = 8


@dataclass(slots=True)
class _Victims:
    """The next victims of one quota.

    Attributes:
        stack: the row, copy handle and time of last use of each; the last is evicted first.
        samples: the number of samples so far, so that each takes other rows.
        retry_at_ms: when to sample again after a sample had nothing to evict.
    """

    stack: list[tuple[int, int, int]] = field(default_factory=list)
    samples: int = 0
    retry_at_ms: int = 0


class DiskQuotas:
    """Evicts the cold copies that exceed a quota. Pinned and leased blocks stay."""

    def __init__(
        self, context: EngineContext, retention: Retention, store: BlockStore, quotas: Quotas
    ) -> None:
        self._rows = context.rows
        self._parts = context.parts
        self._namespaces = context.namespaces
        self._clock = context.clock
        self._leases = retention.leases
        self._store = store
        self._quotas = quotas
        self._victims: dict[tuple[str, str], _Victims] = {}
        self._lowest_limits: dict[tuple[str, str], int] = {}
        self._known_quotas: tuple[Quota, ...] | None = None  # as of the last `trim`
        self._known_capacity_bytes = 0
        self._steps_left = 0

    def admit(self, namespace: Namespace, rows: list[int]) -> Iterator[list[int]]:
        """Make room for the copies of blocks, and yield batches of those that may have one.

        The caller registers each batch before it takes the next.
        """
        size_bytes = self._parts.disk_bytes(gather(self._rows.run, rows))
        if not any(quota.disk_excess_bytes(size_bytes) for quota in self._quotas.of(namespace)):
            yield rows
            return
        for row in rows:
            if self._rows.flags[row] & LIVE and self._make_room(namespace, row):
                yield [row]

    def _make_room(self, namespace: Namespace, row: int) -> bool:
        """Make room for a block's copy; return whether it may have one."""
        table = self._rows
        for quota in self._quotas.of(namespace):
            size_bytes = self._parts.disk_bytes([table.run[row]])
            # Far above the limit, it is enough not to grow: the ticks evict the rest.
            need = min(quota.disk_excess_bytes(size_bytes), size_bytes)
            if not need or table.pins[row]:
                continue
            parent_row = namespace.rows.get(table.parent[row], NO_ROW)
            lacks_prefix = parent_row != NO_ROW and table.flags[parent_row] & DISPLACED
            is_useful = not lacks_prefix and size_bytes <= quota.disk_limit_bytes
            self._steps_left = _ADMIT_STEPS_MAX
            has_room = is_useful and self._evict(quota, need, parent_row)
            if not table.flags[row] & LIVE:  # dropped with a cold ancestor
                return False
            if not has_room:
                self._store.copies.mark_displaced(row)
                return False
        return True

    def trim(self, count_max: int) -> int:
        """Evict at most `count_max` copies that exceed a quota; return the steps taken."""
        capacity_bytes = self._quotas.disk_capacity_bytes
        quotas = self._quotas.all() if capacity_bytes else ()
        if quotas is not self._known_quotas or capacity_bytes != self._known_capacity_bytes:
            self._known_quotas, self._known_capacity_bytes = quotas, capacity_bytes
            self._rewrite_after_growth(quotas)
            for owner in self._victims.keys() - {quota.owner for quota in quotas}:
                del self._victims[owner]
        self._steps_left = count_max
        for quota in quotas:
            if need := quota.disk_excess_bytes(0):
                self._evict(quota, need, NO_ROW)
        return count_max - self._steps_left

    def _rewrite_after_growth(self, quotas: tuple[Quota, ...]) -> None:
        """Let displaced blocks be written again once the disk or a share of it has grown."""
        capacity_bytes = self._quotas.disk_capacity_bytes
        limits = {quota.owner: quota.disk_limit_bytes or capacity_bytes for quota in quotas}
        limits[_WHOLE_DISK] = capacity_bytes
        lowest = self._lowest_limits
        if any(
            limits.get(owner, capacity_bytes) > low * _REGROWTH for owner, low in lowest.items()
        ):
            flags = self._rows.all_flags
            flags[flags & DISPLACED > 0] ^= DISPLACED
            lowest = {}
        self._lowest_limits = {
            owner: min(limit, lowest.get(owner, limit)) for owner, limit in limits.items()
        }

    def _evict(self, quota: Quota, need: int, kept_row: int) -> bool:
        """Evict `need` bytes or until no step is left; return False if the victims run out."""
        table, copies = self._rows, self._store.copies
        victims = self._victims.setdefault(quota.owner, _Victims())
        while need > 0 and self._steps_left > 0:
            if not victims.stack:
                self._refill(quota, victims, kept_row)
            if not victims.stack:
                return False
            self._steps_left -= 1
            row, handle, used_ms = victims.stack.pop()
            is_current = copies.row(handle) == row and table.used_ms[row] <= used_ms
            if not is_current or row == kept_row or not self._is_evictable(row):
                continue
            parent_row = table.parent_row[row]
            if parent_row != NO_ROW:  # it is next, unless it was used later
                victims.stack.append((parent_row, copies.handle(parent_row), used_ms))
            need -= self._store.copies.disk_bytes(row)
            if table.flags[row] & COLD:
                self._store.drop(row, Miss.EVICTED)
            else:
                self._store.drop_copy(row)
                copies.mark_displaced(row)
        return True

    def _is_evictable(self, row: int) -> bool:
        table = self._rows
        if table.pins[row] or not self._leases.is_over(row):
            return False
        if table.flags[row] & COLD and table.holds[row]:  # it is being read or extended
            return False
        return not any(table.flags[child] & HAS_COPY for child in table.children(row))

    def _refill(self, quota: Quota, victims: _Victims, kept_row: int) -> None:
        """Queue the least valuable sixteenth of the tails in a new sample."""
        if self._clock.now_ms < victims.retry_at_ms:
            return
        self._steps_left -= _RANKING_STEPS
        victims.samples += 1
        tails = self._tails(_sample(quota, victims.samples))
        if not len(tails):
            victims.retry_at_ms = self._clock.now_ms + _RETRY_MS
        for row in self._ranked(tails):
            if row != kept_row and self._is_evictable(row):
                victims.stack.append((row, self._store.copies.handle(row), self._rows.used_ms[row]))
            if len(victims.stack) > len(tails) >> _VICTIMS_SHIFT:
                break
        victims.stack.reverse()

    def _tails(self, rows: NDArray[np.int64]) -> NDArray[np.int64]:
        """Narrow a sample to the rows that are likely to be evictable."""
        table = self._rows
        # The tree has no links between segments, so those are found by key.
        heads = rows[(table.all_parent_row[rows] == NO_ROW) & (table.all_index[rows] > 0)].tolist()
        pairs = zip(gather(table.ns_id, heads), gather(table.parent, heads), strict=True)
        continued = [
            self._namespaces.numbered(number).rows.get(key, NO_ROW) for number, key in pairs
        ]
        children = table.all_child[rows]
        rows = rows[(children == NO_ROW) | (table.all_flags[children] & HAS_COPY == 0)]
        rows = rows[(table.all_pins[rows] == 0) & self._leases.are_over(rows)]
        return rows[~np.isin(rows, continued)]

    def _ranked(self, rows: NDArray[np.int64]) -> list[int]:
        """Order rows by value: orphans first, then the longest unused, the oldest, the deepest."""
        table, now_ms = self._rows, self._clock.now_ms
        idle = _age_classes(now_ms - table.all_used_ms[rows])
        idle[table.all_hits[rows] > 0] -= _AGES_PER_DOUBLING  # a reused block stays twice as long
        # A restart gives all blocks the same time of use.
        age = _age_classes(now_ms - table.all_stored_ms[rows])
        depth = table.all_index[rows].astype(np.int64)
        order = np.lexsort((-depth, -age, -idle, table.all_flags[rows] & REACHABLE))
        ranked: list[int] = rows[order].tolist()
        return ranked


def _sample(quota: Quota, serial: int) -> NDArray[np.int64]:
    """Return about `_SAMPLE_ROWS` rows with a copy, taken evenly from the quota's namespaces."""
    total = sum(len(namespace.copied_rows) for namespace in quota.namespaces)
    samples = [np.empty(0, np.int64)]
    for namespace in quota.namespaces:
        if size := len(namespace.copied_rows):
            count = min(size * _SAMPLE_ROWS // total + 1, size)
            start = serial * count % size
            positions = np.arange(start, start + count) * _STRIDE % size
            samples.append(
                np.frombuffer(namespace.copied_rows, np.int32)[positions].astype(np.int64)
            )
    return np.concatenate(samples)


def _age_classes(ages_ms: NDArray[np.int64]) -> NDArray[np.int64]:
    """Round ages, so that a prompt's segments, which are stored head first, are equally old."""
    classes: NDArray[np.int64] = (np.log2(ages_ms + 1) * _AGES_PER_DOUBLING).astype(np.int64)
    return classes
