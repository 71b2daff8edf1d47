"""The engine of a host node, and the record of its blocks' changes for the directory."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from itertools import groupby, islice
from typing import Final

import numpy as np

from kvorum.core.fingerprint import KEYED_ADAPTER
from kvorum.node.data.edge_engine import LeasedEngine
from kvorum.node.data.tombstone_log import decode_page, namespace_digest
from kvorum.node.engine import EngineSettings
from kvorum.node.engine.events import (
    BeginReadBatch,
    BeginWriteBatch,
    Effect,
    Lookup,
    Pin,
    PinMark,
    Replicate,
    Stat,
    Touch,
)
from kvorum.node.engine.events.cluster import DropOlder
from kvorum.node.engine.events.load import AddTally
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import LIVE
from kvorum.node.ipc.host_messages import (
    HOST_POLL_S,
    ApplyUnpins,
    ListLocations,
    LocationChanges,
    LocationPage,
    TakeLocations,
)
from kvorum.node.runtime import wait_for_event
from kvorum.placement.directory import IDS_MAX, location_ids

CHANGES_MAX: Final = 1 << 18
"""Ids, and overwrites, that wait for the control process."""
_PAGE_ROWS: Final = IDS_MAX // 2
_COPY_DELAY_MS_MAX: Final = 60_000
"""Longer than the lease of a host that has missed a delete, plus a copy from it."""


class HostEngine(LeasedEngine):
    """Also rejects stores without a lease: their timestamps and overwrites need the members."""

    leased_events = (Lookup, BeginReadBatch, BeginWriteBatch, Stat, Touch, Pin)

    def __init__(self, settings: EngineSettings) -> None:
        super().__init__(settings)
        # A host sees all deletes of the cluster, whose watermarks would soon reject any old block.
        self._state.tombstones.watermark_ttl_ms = _COPY_DELAY_MS_MAX
        self._handlers |= {
            AddTally: self._add_tally,
            ApplyUnpins: self._apply_unpins,
            DropOlder: self._drop_older,
            ListLocations: self._list_locations,
        }

    def _add_tally(self, event: AddTally) -> None:
        self._lookups.add_tally(event)
        self._count("remote_hit_blocks", event.tally.edge_blocks)

    def _drop_older(self, event: DropOlder) -> bool:
        """Another host may still offer the old block."""
        namespace = self._state.namespaces.get(event.namespace)
        if event.clock <= self._clock.limit:
            self._state.tombstones.record_overwrite(namespace, event.key, event.clock)
        return self._catch_up.drop_older(event)

    def _apply_unpins(self, event: ApplyUnpins) -> None:
        namespaces = {namespace_digest(one.record): one for one in self._state.namespaces.live()}
        unpins, _ = decode_page(event.records)
        for space, (key, slot, clock, _) in unpins:
            if space in namespaces and clock <= self._clock.limit:
                self._clock.advance_past(clock)
                mark = PinMark(key, slot, clock, pinned=False)
                self._state.pins.merge_unpin(namespaces[space], mark)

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

    def apply_effect(self, effect: Effect) -> None:
        """Record a client's overwrite, unless an engine stored the same prompt's KV again."""
        if not isinstance(effect, Replicate) or not effect.overwrite:
            return
        record = self._engine.namespace(effect.namespace)
        if record is not None and not record.fingerprint.adapter.startswith(KEYED_ADAPTER):
            self._overwrites.append(effect)
            self._changed.set()

    async def take(self, _: TakeLocations) -> LocationChanges:
        """Handle `TakeLocations`."""
        await wait_for_event(self._changed, HOST_POLL_S)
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
