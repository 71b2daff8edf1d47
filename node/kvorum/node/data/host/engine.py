"""The engine of a host node, and the record of its blocks' changes for the directory."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, islice
from typing import Final

import numpy as np

from kvorum.node.data.host.outbox import has_versions
from kvorum.node.data.leased_engine import LeasedEngine
from kvorum.node.data.restore_filter import ANY_CLOCK
from kvorum.node.engine.events.base import (
    Event,
    Miss,
    NamespaceId,
    Records,
    Replicate,
    cached_by_records,
)
from kvorum.node.engine.events.blocks import (
    BeginReadBatch,
    BeginWriteBatch,
    Lookup,
    Stat,
    Touch,
)
from kvorum.node.engine.events.cluster import DropOlder, PinMark, SetMirroredSlots, StampPins
from kvorum.node.engine.events.load import AddTally
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import LIVE
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.ipc.host_messages import (
    ListLocations,
    LocationChanges,
    LocationPage,
    TakeLocations,
)
from kvorum.placement.hosts.changes import Action, HostChange, lease_s
from kvorum.placement.hosts.directory import IDS_MAX, location_ids

CHANGES_MAX: Final = 1 << 18
"""Ids, and overwrites, that wait for the control process."""
_PAGE_ROWS: Final = IDS_MAX // 2
DISCARD_BLOCKS: Final = 1_024
_COPY_DELAY_MS_MAX: Final = 60_000
"""Longer than the default lease of a holder that has missed a delete, plus a copy from it."""


@dataclass(frozen=True, slots=True)
class ApplyHostChange(Event[list[bytes]]):
    """Apply a delete, an overwrite or an unpin from the logs. Reply: the removed blocks' keys."""

    change: HostChange


@dataclass(frozen=True, slots=True)
class DiscardBlocks(Event[int]):
    """Drop a namespace's `DISCARD_BLOCKS` earliest blocks. Reply: how many it still has."""

    namespace: NamespaceId


class HostEngine(LeasedEngine):
    """Serves and stores only host namespaces, each under its own lease.

    `lease_until_ms` is the end of the default lease.
    """

    leased_events = (Lookup, BeginReadBatch, BeginWriteBatch, Stat, Touch, StampPins)

    def __init__(self, settings: EngineSettings) -> None:
        super().__init__(settings)
        self._granted_ms: Mapping[NamespaceId, int] = {}  # `host_lease_ms` at the last renewal
        # A holder that does not know its lag still serves only under a lease.
        self._state.tombstones.watermark_ttl_ms = _COPY_DELAY_MS_MAX
        self._handlers |= {
            AddTally: self._add_tally,
            ApplyHostChange: self._apply_change,
            DiscardBlocks: self._discard_blocks,
            DropOlder: self._drop_older,
            ListLocations: self._list_locations,
        }

    def _until_ms(self, name: NamespaceId) -> float:
        namespace = self._state.namespaces.find(name)
        if namespace is None:
            return self.lease_until_ms
        policy = namespace.record.policy
        if not policy.on_hosts:  # its deletes are not logged
            return 0
        # A longer lease starts with the next renewal, or it could revive one that has ended.
        lease_ms = min(policy.host_lease_ms, self._granted_ms.get(name, 0))
        return self.lease_until_ms + 1000 * (lease_s(lease_ms) - lease_s())

    def _set_lease(self, event: SetMirroredSlots) -> None:
        super()._set_lease(event)
        self._granted_ms = _leases_ms(self.namespaces())

    def _add_tally(self, event: AddTally) -> None:
        # An edge counts the tokens that it finds, but the holder of a remote hit does not.
        remote_blocks = event.tally.edge_blocks
        self._lookups.add_tally(AddTally(event.namespace, replace(event.tally, edge_blocks=0)))
        self._count("remote_hit_blocks", remote_blocks)
        if (record := self.namespace(event.namespace)) is not None:
            self._count("remote_hit_tokens", remote_blocks * record.fingerprint.block_tokens)

    def _drop_older(self, event: DropOlder) -> bool:
        if event.clock != ANY_CLOCK:
            return self._catch_up.drop_older(event)
        # A restore has found a deleted block. One with that key in the index was stored since.
        store = self._state.store
        orphans = list(store.orphans_of(self._state.namespaces.get(event.namespace), event.key))
        for row in orphans:
            store.drop(row, Miss.INVALIDATED)
        return bool(orphans)

    def _apply_change(self, event: ApplyHostChange) -> list[bytes]:
        change, state = event.change, self._state
        namespace = state.namespaces.find(NamespaceId(*change.name))
        if namespace is None:
            return []
        # A wrong clock must neither hold up a change nor spread to this host.
        clock = change.clock if change.clock <= self._clock.limit else self._clock.tick()
        self._clock.advance_past(clock)
        if change.action is Action.UNPIN and not change.keys:
            state.pins.release_until(namespace, clock)
        keys, removed = change.split_keys(), []
        # Timestamps still reject old pins and old blocks.
        if change.action is Action.DELETE:
            state.tombstones.record(namespace, keys, change.slot, clock)
            state.pins.delete(namespace, ((key, change.slot) for key in keys), clock)
        for key in keys:
            if change.action is Action.UNPIN:
                self._unpin(namespace, PinMark(key, change.slot, clock, pinned=False))
                continue
            if change.action is not Action.DELETE:
                state.tombstones.record_overwrite(namespace, key, change.slot, clock)
            removed += self._remove(namespace, key, change)
        return removed

    def _unpin(self, namespace: Namespace, mark: PinMark) -> None:
        pins = self._state.pins
        # A pin from before the clock was set back would outrank all unpins until its time comes.
        if pins.held_at(namespace, mark.key) > self._clock.limit:
            pins.unpin(namespace, mark.key, mark.slot, self._clock.tick())
        else:
            pins.merge_unpin(namespace, mark)

    def _remove(self, namespace: Namespace, key: bytes, change: HostChange) -> list[bytes]:
        store, is_delete = self._state.store, change.action is Action.DELETE
        rows = list(store.orphans_of(namespace, key)) if is_delete else []
        if key in namespace.rows:
            rows.append(namespace.rows[key])
        removed = []
        for row in rows:
            _, clock, is_overwrite = store.rank(row)
            if change.removes(clock, is_overwrite=is_overwrite):
                blocks = store.subtree_keys(row)
                if is_delete and self._state.rows.pins[row]:
                    self._state.pins.delete(namespace, blocks, self._clock.tick())
                store.drop(row, Miss.INVALIDATED)
                removed += [name for name, _ in blocks]
        return removed

    def _discard_blocks(self, event: DiscardBlocks) -> int:
        namespace = self._state.namespaces.find(event.namespace)
        if namespace is None:
            return 0
        for key in list(islice(namespace.rows, DISCARD_BLOCKS)):
            if key in namespace.rows:  # otherwise it was dropped with its ancestor
                self._state.store.drop(namespace.rows[key], Miss.INVALIDATED)
        return len(namespace.rows)

    def _list_locations(self, event: ListLocations) -> LocationPage:
        table, end = self._state.rows, event.start + _PAGE_ROWS
        rows = (np.flatnonzero(table.all_flags[event.start : end] & LIVE) + event.start).tolist()
        ids: list[int] = []
        for number, run in groupby(rows, table.ns_id.__getitem__):
            if (namespace := self._state.namespaces.with_number(number)) is not None:
                ids += _ids(namespace, [table.key[row] for row in run])
        return LocationPage(ids, end if end < len(table.flags) else None)


class LocationLog:
    """Collects what `TakeLocations` returns."""

    def __init__(self, engine: HostEngine) -> None:
        self._engine = engine
        self._is_present: dict[int, bool] = {}
        self._overwrites: deque[Replicate] = deque(maxlen=CHANGES_MAX)
        self._has_overflowed = False
        self._changed = asyncio.Event()
        engine.watch_keys(self._record)

    def add_overwrite(self, effect: Replicate) -> None:
        """Record a client's overwrite, unless an engine stored the same prompt's KV again."""
        record = self._engine.namespace(effect.namespace)
        if record is not None and has_versions(record):
            self._overwrites.append(effect)
            self._changed.set()

    async def take(self, _: TakeLocations) -> LocationChanges:
        """Handle `TakeLocations`."""
        await self._changed.wait()
        found = LocationChanges([], [], list(self._overwrites), self._has_overflowed)
        for block_id in list(islice(self._is_present, IDS_MAX)):
            is_present = self._is_present.pop(block_id)
            (found.added if is_present else found.removed).append(block_id)
        self._overwrites.clear()
        self._has_overflowed = False
        if not self._is_present:
            self._changed.clear()
        return found

    def _record(self, namespace: Namespace, keys: Sequence[bytes], is_present: bool) -> None:
        if len(self._is_present) > CHANGES_MAX:
            self._is_present.clear()
            self._has_overflowed = True
        self._is_present.update(dict.fromkeys(_ids(namespace, keys), is_present))
        self._changed.set()


def _ids(namespace: Namespace, keys: Sequence[bytes]) -> list[int]:
    return location_ids(*namespace.record.id, namespace.record.created, keys)


@cached_by_records
def _leases_ms(records: Records) -> Mapping[NamespaceId, int]:
    return {one.id: one.policy.host_lease_ms for one in records if not one.deleted}
