"""Handles the events that switch the eviction policy and warm the arena."""

from __future__ import annotations

from itertools import islice
from typing import Final

import numpy as np

from kvorum.core.config.tuning import canonical_eviction
from kvorum.core.structures.columns import take
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.load import ListPopular, MakeRoom, SetEviction
from kvorum.node.engine.eviction.registry import POLICIES
from kvorum.node.engine.eviction.switch import PolicySwitch
from kvorum.node.engine.index.table import COLD, LIVE, NO_ROW, REACHABLE
from kvorum.node.engine.memory.allocator import granule_bytes
from kvorum.node.engine.state import State

_SWITCH_ROWS: Final = 256
_WARMABLE: Final = LIVE | COLD | REACHABLE
_HITS_MIN: Final = 2
_POPULARITY_HALF_LIFE_MS: Final = 86_400_000
_VICTIMS_MAX: Final = 64


class EvictionSwitcher:
    """Handles `SetEviction`, and advances the switch on every tick.

    Attributes:
        active: name of the policy that chooses victims.
        wanted: name of the policy that will do so when the switch is complete.
    """

    def __init__(self, state: State) -> None:
        self.active = self.wanted = self._own = canonical_eviction(state.settings.eviction)
        self._retention = state.retention
        self._rows = state.rows
        self._switch: PolicySwitch | None = None

    def set(self, event: SetEviction) -> None:
        """Start a switch, and abandon an unfinished one."""
        name, retention = canonical_eviction(event.name) or self._own, self._retention
        if name == self.wanted:
            return
        new = POLICIES[name]()
        old = retention.policy if self._switch is None else self._switch.old
        self.wanted, self._switch = name, None
        if name != self.active:
            self._switch = PolicySwitch(old, new, self._rows, retention.links.anchors)
        retention.set_policy(old if self._switch is None else self._switch)

    def step(self) -> None:
        """Copy some rows, and activate the new policy after the last."""
        if self._switch is not None and self._switch.step(_SWITCH_ROWS):
            self._retention.set_policy(self._switch.new)
            self.active, self._switch = self.wanted, None


class WarmingHandler:
    """Handles `ListPopular` and `MakeRoom`.

    A block's *popularity* is its number of lookups, halved for each day since its last use. A
    lookup counts for the whole prefix, so a block is at least as popular as its descendants.
    """

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._retention = state.retention
        self._quotas = state.reservations.quotas
        self._clock = state.clock

    def list_popular(self, event: ListPopular) -> list[tuple[NamespaceId, bytes]]:
        """Return the most popular cold blocks, prefixes first."""
        table = self._rows
        is_cold = table.all_flags & _WARMABLE == _WARMABLE
        rows = np.flatnonzero(is_cold & (table.all_hits >= _HITS_MIN))
        days = (self._clock.now_ms - table.all_used_ms[rows]) / _POPULARITY_HALF_LIFE_MS
        popularity = table.all_hits[rows] * np.exp2(-days)
        if len(rows) > event.blocks_max:
            best = np.argpartition(-popularity, event.blocks_max)[: event.blocks_max]
            rows, popularity = rows[best], popularity[best]
        found: dict[int, None] = {}
        for row in rows[np.lexsort((table.all_index[rows], -popularity))].tolist():
            prefix = [one for one in table.ancestry(row) if table.flags[one] & COLD]
            found.update(dict.fromkeys(reversed(prefix)))
            if len(found) >= event.blocks_max:
                break
        return [
            (self._namespaces.numbered(table.ns_id[row]).record.id, table.key[row])
            for row in islice(found, event.blocks_max)
        ]

    def make_room(self, event: MakeRoom) -> int:
        """Evict less popular blocks until a cold block fits; return its size, or 0."""
        table, allocator = self._rows, self._parts.allocator
        namespace = self._namespaces.find(event.namespace)
        row = None if namespace is None else self._store.find(namespace, event.key)
        if namespace is None or row is None or not table.flags[row] & COLD:
            return 0
        if (parent_row := table.parent_row[row]) != NO_ROW and table.flags[parent_row] & COLD:
            return 0
        lengths = take(self._parts.runs.length, self._parts.runs_of(table.run[row]))
        need = sum(map(granule_bytes, lengths))
        if not all(quota.has_room(need) for quota in self._quotas.of(namespace)):
            return 0
        popularity = self._popularity(row)
        victims = islice(self._retention.victims(None), _VICTIMS_MAX)
        while not allocator.fits(need):
            victim = next(victims, None)
            if victim is None or victim == parent_row or self._popularity(victim) >= popularity:
                return 0
            self._store.evict(victim)
        return need

    def _popularity(self, row: int) -> float:
        days = (self._clock.now_ms - self._rows.used_ms[row]) / _POPULARITY_HALF_LIFE_MS
        return float(self._rows.hits[row] * 2**-days)
