"""Handles the exchange of pins between nodes, and their restore; see `index.pins`."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

import numpy as np

from kvorum.core import limits
from kvorum.core.validation import check_range
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.cluster import (
    PINS_MAX,
    FindSavedPins,
    GetPinRoom,
    ListChangedPins,
    ListPins,
    MergePins,
    PinMark,
    PinPage,
    PinResults,
    ReleasePins,
    SetPinDisk,
)
from kvorum.node.engine.events.load import GetPinnedBytes
from kvorum.node.engine.handlers.validation import check_keys
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.pins import RestorePins
from kvorum.node.engine.index.table import LIVE
from kvorum.node.engine.state import State

_ALL_SLOTS: Final = frozenset(range(limits.SLOTS))


class PinHandler:
    """Lists, merges and restores pins, and reports their size."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._pins = state.pins
        self._quotas = state.reservations.quotas
        self._clock = state.clock
        self._rows = state.rows
        self._parts = state.parts
        self._retention = state.retention

    def bytes_by_slot(self, _: GetPinnedBytes) -> tuple[dict[int, int], int]:
        """Divide the pinned bytes among the slots, as if a namespace's blocks had one size."""
        table, pinned_bytes = self._rows, self._retention.pinned_full_bytes
        if not pinned_bytes:
            return {}, self._retention.pin_limit_bytes
        rows = np.flatnonzero(table.all_pins)
        rows = rows[table.all_flags[rows] & LIVE != 0]
        found = np.unique(table.all_ns_id[rows], return_index=True, return_inverse=True)
        firsts, namespace_of_row = found[1:]
        sizes = np.array([self._parts.full_bytes(table.run[row]) for row in rows[firsts].tolist()])
        weights = np.bincount(table.all_slot[rows], sizes[namespace_of_row])
        slots = np.flatnonzero(weights)
        shares = np.rint(weights[slots] * pinned_bytes / weights.sum()).astype(np.int64)
        by_slot = dict(zip(slots.tolist(), shares.tolist(), strict=True))
        return by_slot, self._retention.pin_limit_bytes

    def set_disk(self, event: SetPinDisk) -> None:
        """Let the disk limit the pins."""
        self._retention.pin_disk_bytes = event.capacity_bytes

    def page(self, event: ListPins) -> PinPage:
        """Return the next pins and unpins."""
        namespace = self._namespaces.get(event.namespace)
        slots = _ALL_SLOTS if event.slots is None else event.slots
        return self._pins.page(namespace, slots, event.after)

    def changed(self, event: ListChangedPins) -> tuple[list[NamespaceId], int]:
        """Return the live namespaces whose marks have changed, and the last serial."""
        names, last = [], event.after
        for number, serial in self._pins.last_serials().items():
            if serial > event.after:
                last = max(last, serial)
                if (namespace := self._namespaces.with_number(number)) is not None:
                    names.append(namespace.record.id)
        return names, last

    def merge(self, event: MergePins) -> PinResults:
        """Apply a peer's pins and unpins."""
        namespace, found = self._namespaces.get(event.namespace), PinResults([], {})
        check_keys([mark.key for mark in event.marks], PINS_MAX)
        for mark in event.marks:
            check_range(mark.slot, 0, limits.SLOTS - 1, "marks.slot")
            check_range(mark.ttl_ms, 0, limits.PIN_TTL_MS_MAX, "marks.ttl_ms")
        if event.created != namespace.record.created:
            return found
        for at, mark in enumerate(event.marks):
            if not 0 < mark.clock <= self._clock.limit:
                continue  # the peer restamps it once its clock is corrected
            self._clock.observe(mark.clock)
            if not mark.pinned:
                self._pins.merge_unpin(namespace, mark)
            elif self._pins.merge_pin(namespace, mark, self._clock.ago(event.sender_lag_ms)):
                found.lacking.append(at)
            elif (unpinned := self._pins.unpinned_at(namespace, mark.key)) >= mark.clock:
                found.unpinned[at] = unpinned
            elif self._pins.held_at(namespace, mark.key) < mark.clock:
                namespace.has_refused_pins = True
        lacking = self._within_quotas(namespace, event.marks, found.lacking)
        if len(lacking) < len(found.lacking):
            namespace.has_refused_pins = True
        return found._replace(lacking=lacking)

    def find_saved(self, event: FindSavedPins) -> list[int]:
        """Return the positions of the held pins whose blocks and ancestors have cold copies."""
        namespace, table = self._namespaces.get(event.namespace), self._rows
        return [
            at
            for at, mark in enumerate(event.marks)
            if self._pins.held_at(namespace, mark.key) >= mark.clock > 0
            and table.is_written(namespace.rows[mark.key])
        ]

    def release(self, event: ReleasePins) -> None:
        """Unpin blocks here without a mark, so that a peer can send the same pins again."""
        if (namespace := self._namespaces.find(event.namespace)) is None:
            return
        for mark in event.marks:
            if self._pins.held_at(namespace, mark.key) == mark.clock > 0:
                self._retention.unpin(namespace.rows[mark.key])

    def restore(self, event: RestorePins) -> tuple[bytes, ...]:
        """Apply saved marks if they belong to this creation number of the namespace."""
        namespace = self._namespaces.find(event.namespace)
        if namespace is None or namespace.record.created != event.created:
            return ()
        return tuple(mark.key for mark in event.marks if self._pins.restore(namespace, mark))

    def room(self, event: GetPinRoom) -> int:
        """Return the bytes that can still be pinned."""
        quotas = self._quotas.of(self._namespaces.get(event.namespace))
        return max(min([self._retention.pinnable_bytes, *map(self._pins.room_in, quotas)]), 0)

    def _within_quotas(
        self, namespace: Namespace, marks: Sequence[PinMark], lacking: list[int]
    ) -> list[int]:
        """Return those of the `lacking` marks whose blocks fit in the quotas after evictions.

        The peer would send the others in every round, and each would be rejected.
        """
        for quota in self._quotas.of(namespace):
            if self._pins.fits_in(quota, sum(marks[at].size_bytes for at in lacking)):
                continue
            totals = list(accumulate(marks[at].size_bytes for at in lacking))
            lacking = lacking[: bisect_right(totals, self._pins.room_in(quota))]
        return lacking
