"""Timestamps of pins and unpins, so that nodes can exchange them in any order.

A block's latest pin or unpin is its *mark*. The later mark wins, and an unpin wins a tie. A node
lists the pins that it holds and the unpins that it remembers. A peer's pin of an absent block waits
for the block's copy and is not listed, so a pin ends with the last copy of its block.

A pin with a TTL expires as an unpin with the pin's own timestamp. That ends the same pin on a peer,
but not a renewal that this node missed.

Unpins are bounded in number. Discarding one raises a watermark. A peer's pin at or below it is
ignored, unless that peer has applied all unpins up to the watermark; see docs/design/deletes.md.
"""

from __future__ import annotations

import heapq
import itertools
import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple

from kvorum.core.structures.fair_record import FairRecord, HighWaterMarks
from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events.base import Event, NamespaceId, NamespaceRecord
from kvorum.node.engine.events.cluster import PINS_MAX, PinMark, PinPage
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import DISPLACED, REACHABLE
from kvorum.node.engine.index.tombstones import Tombstones
from kvorum.node.engine.index.watermarks import Watermarks
from kvorum.node.engine.memory.quotas import Quota

WAITING_MAX: Final = 8_192
"""Pins that wait for their block."""
WAITING_MS: Final = 600_000
"""How long a pin waits. A peer that still holds it sends it again."""
_SLACK: Final = 64


class MarkState(IntEnum):
    """The state of a `SavedMark`. The numbers are stored, and the higher one wins a tie."""

    PINNED = 1
    UNPINNED = 2
    DISCARDED = 3
    """A pin whose block was dropped, or an unpin that is no longer remembered."""


class SavedMark(NamedTuple):
    """A mark as it is kept across a restart. A pin ends at Unix time `ends_ms`; 0 for never."""

    key: bytes
    slot: int
    clock: int
    state: int
    ends_ms: int

    def supersedes(self, other: SavedMark) -> bool:
        """Whether this mark wins over another of the same block."""
        return (self.clock, self.state) > (other.clock, other.state)


@dataclass(frozen=True, slots=True)
class TakePinChanges(Event["list[tuple[NamespaceRecord, list[SavedMark]]]"]):
    """Return the marks that changed since the last such event. The first starts the recording."""


@dataclass(frozen=True, slots=True)
class RestorePins(Event["tuple[bytes, ...]"]):
    """Apply this node's marks from before a restart; return those keys that are now pinned."""

    namespace: NamespaceId
    created: int
    marks: Sequence[SavedMark]


class _Mark(NamedTuple):
    serial: int
    key: bytes
    slot: int
    clock: int
    pinned: bool
    ends_ms: int  # 0 for never


class _Waiting(NamedTuple):
    """A peer's pin of an absent block. It is discarded at `waits_until_ms`."""

    clock: int
    ends_ms: int
    waits_until_ms: int


@dataclass(slots=True)
class _Marks:
    """One namespace's marks. `log` has them in the order of change, among superseded ones."""

    by_key: dict[bytes, _Mark] = field(default_factory=dict)
    log: list[_Mark] = field(default_factory=list)


class PinTable:
    """The marks of all namespaces. Keeps the pins in `Retention` in step with them."""

    def __init__(
        self, context: EngineContext, retention: Retention, tombstones: Tombstones, unpins_max: int
    ) -> None:
        self._namespaces = context.namespaces
        self._rows = context.rows
        self._parts = context.parts
        self._clock = context.clock
        self._counters = context.counters
        self._retention = retention
        self._tombstones = tombstones
        self._marks: dict[int, _Marks] = {}
        self._unpins = FairRecord[int, bytes, _Mark](unpins_max)
        self._waiting = FairRecord[int, bytes, _Waiting](WAITING_MAX)
        self._forgotten = Watermarks()
        self._released = HighWaterMarks[int]()
        self._expiries: list[tuple[int, int, _Mark]] = []  # heap, with superseded marks
        self._expiries_max = _SLACK
        self._serials = itertools.count(1)
        self._changes: defaultdict[int, dict[bytes, SavedMark]] | None = None
        self.listeners: list[Callable[[], None]] = []
        retention.on_unpin = lambda row: self._remove(self._rows.ns_id[row], self._rows.key[row])

    def end_of(self, ttl_ms: int) -> int:
        """Return when a pin with this TTL ends; 0 for never."""
        return self._clock.now_ms + ttl_ms if ttl_ms else 0

    def pin(self, rows: Collection[int], hlc: int, ends_ms: int) -> None:
        """Pin reachable blocks at `hlc` until `ends_ms`, whether or not they fit."""
        self._retention.pin(rows)
        table = self._rows
        for row in rows:
            number, key, slot = table.ns_id[row], table.key[row], table.slot[row]
            self._set(number, key, slot, hlc, pinned=True, ends_ms=ends_ms)
            for one in table.ancestry(row):  # a restart keeps only what has a cold copy
                table.flags[one] &= ~DISPLACED

    def expire(self, count_max: int) -> int:
        """Handle at most `count_max` expiries that are due; return how many."""
        count, now_ms = 0, self._clock.now_ms
        while count < count_max and self._expiries and self._expiries[0][0] <= now_ms:
            _, number, mark = heapq.heappop(self._expiries)
            count += 1
            if self._find(number, mark.key) is mark:
                self.unpin(self._namespaces.numbered(number), mark.key, mark.slot, mark.clock)
        return count

    def unpin(self, namespace: Namespace, key: bytes, slot: int, hlc: int) -> None:
        """Unpin a block at `hlc`, even if it is absent here: a peer may hold its pin."""
        if (row := namespace.rows.get(key)) is not None:
            self._retention.unpin(row)
        self._set(namespace.number, key, slot, hlc, pinned=False)

    def delete(self, namespace: Namespace, blocks: Iterable[tuple[bytes, int]], hlc: int) -> None:
        """Unpin the (key, slot) pairs that were deleted at `hlc`. Call it before dropping them."""
        marked = (self._marks.get(namespace.number) or _Marks()).by_key
        waiting = self._waiting.partitions.get(namespace.number, ())
        for key, slot in [one for one in blocks if one[0] in marked or one[0] in waiting]:
            if 0 < self._pinned_at(namespace, key) <= hlc:
                self.unpin(namespace, key, slot, hlc)

    def merge_unpin(self, namespace: Namespace, mark: PinMark) -> None:
        """Apply a peer's unpin unless a later mark is known."""
        if pinned_at := self._pinned_at(namespace, mark.key):
            is_new = mark.clock >= pinned_at
        else:  # without the watermark, nodes would keep returning discarded unpins to each other
            known = self._find(namespace.number, mark.key)
            forgotten = self._forgotten.get(namespace.number, mark.slot)
            is_new = mark.clock > (forgotten if known is None else known.clock)
        if is_new:
            self.unpin(namespace, mark.key, mark.slot, mark.clock)

    def release_until(self, namespace: Namespace, hlc: int) -> None:
        """Drop the pins up to `hlc`, because this node has missed unpins whose keys are unknown.

        It records no unpin, so a peer can send those that are valid again.
        """
        self._released.raise_to(namespace.number, hlc)
        marks = self._marks.get(namespace.number) or _Marks()
        for mark in [one for one in marks.by_key.values() if one.pinned and one.clock <= hlc]:
            self._retention.unpin(namespace.rows[mark.key])

    def merge_pin(self, namespace: Namespace, mark: PinMark, current_hlc: int = 0) -> bool:
        """Apply a peer's pin unless it is stale; return whether it waits for a copy that fits.

        The peer has applied all unpins before `current_hlc`.
        """
        if (known := self._find(namespace.number, mark.key)) is not None:
            if mark.clock <= known.clock:
                return False
        elif max(mark.clock, current_hlc) <= self._forgotten.get(namespace.number, mark.slot):
            return False
        if mark.clock <= self.unpinned_at(namespace, mark.key):
            return False
        pin = _Waiting(mark.clock, self.end_of(mark.ttl_ms), self._clock.now_ms + WAITING_MS)
        if (later := self._find_waiting(namespace, mark.key)) and later.clock > mark.clock:
            pin = later._replace(waits_until_ms=pin.waits_until_ms)
        row = namespace.rows.get(mark.key)
        if row is not None and self._rows.flags[row] & REACHABLE:
            self._pin_if_room(row, pin)
            return False
        self._waiting.put(namespace.number, mark.key, pin)
        return 0 < mark.size_bytes <= self._retention.pinnable_bytes

    def restore(self, namespace: Namespace, saved: SavedMark) -> bool:
        """Apply a saved mark unless a later one is known; return whether its block is pinned.

        The pin of an absent block is discarded. Watermarks do not apply to a saved pin, because
        any unpin that this node received would have replaced it. Nor does the pin limit, because
        the disk has the block already.
        """
        key, slot, hlc, state, ends_ms = saved
        self._clock.advance_past(hlc)
        row = namespace.rows.get(key)
        if state != MarkState.PINNED or 0 < ends_ms <= self._clock.now_ms:
            self.merge_unpin(namespace, PinMark(key, slot, hlc, pinned=False))
        elif row is not None and self._rows.flags[row] & REACHABLE:
            known = self._find(namespace.number, key)
            ended = max(self.unpinned_at(namespace, key), self._released.get(namespace.number))
            if hlc > max(0 if known is None else known.clock, ended):
                self.pin((row,), hlc, ends_ms)
        known = self._find(namespace.number, key)
        self._record_change(namespace.number, known or saved)
        return known is not None and known.pinned

    def take_changes(self) -> list[tuple[NamespaceRecord, list[SavedMark]]]:
        """See `TakePinChanges`. Deleted namespaces are left out."""
        changes: dict[int, dict[bytes, SavedMark]] = self._changes or {}
        self._changes = defaultdict(dict)
        return [
            (namespace.record, list(marks.values()))
            for number, marks in changes.items()
            if (namespace := self._namespaces.with_number(number)) is not None
        ]

    def _record_change(self, number: int, mark: _Mark | SavedMark) -> None:
        """Record a block's mark, or that the block no longer has it."""
        if self._changes is None:
            return
        state = MarkState.DISCARDED
        if (known := self._find(number, mark.key)) is not None:
            state = MarkState.PINNED if known.pinned else MarkState.UNPINNED
        saved = SavedMark(mark.key, mark.slot, mark.clock, state, mark.ends_ms)
        self._changes[number][mark.key] = saved
        for listener in self.listeners:
            listener()

    def arrived(self, namespace: Namespace, row: int) -> None:
        """Apply the pins that wait for a new copy, or for the orphans that it made reachable."""
        if not self._waiting or not self._rows.flags[row] & REACHABLE:
            return
        reached = [row]
        for one in reached:  # breadth-first: the list grows during iteration
            reached.extend(self._rows.children(one))
            if pin := self._find_waiting(namespace, self._rows.key[one]):
                self._pin_if_room(one, pin)

    def held_at(self, namespace: Namespace, key: bytes) -> int:
        """Return the timestamp of a present block's own pin; 0 if there is none."""
        known = self._find(namespace.number, key)
        return known.clock if known is not None and known.pinned else 0

    def left_s(self, namespace: Namespace, key: bytes) -> float:
        """Return the time until a block's own pin ends, which may be infinite; 0 without one."""
        known = self._find(namespace.number, key)
        if known is None or not known.pinned:
            return 0.0
        return max(known.ends_ms - self._clock.now_ms, 1) / 1000 if known.ends_ms else math.inf

    def waiting_at(self, namespace: Namespace, key: bytes) -> int:
        """Return the timestamp of the pin that waits for a block; 0 if there is none."""
        pin = self._find_waiting(namespace, key)
        return 0 if pin is None else pin.clock

    def _find_waiting(self, namespace: Namespace, key: bytes) -> _Waiting | None:
        pin = self._waiting.get(namespace.number, key)
        return pin if pin is not None and self._clock.now_ms < pin.waits_until_ms else None

    def unpinned_at(self, namespace: Namespace, key: bytes) -> int:
        """Return the timestamp of a block's latest unpin or delete; 0 if there is none."""
        known = self._find(namespace.number, key)
        unpinned = 0 if known is None or known.pinned else known.clock
        return max(unpinned, self._tombstones.latest(namespace, key))

    def room_in(self, quota: Quota) -> int:
        """Return what can still be pinned under a quota. Pins count even if only on disk."""
        return quota.limit_bytes - sum(map(self._full_bytes, quota.namespaces))

    def fits_in(self, quota: Quota, more_bytes: int) -> bool:
        """Compare with `room_in`, which visits every mark, unless all of the node's pins fit."""
        if self._retention.pinned_full_bytes + more_bytes <= quota.limit_bytes:
            return True
        return more_bytes <= max(self.room_in(quota), 0)

    def _full_bytes(self, namespace: Namespace) -> int:
        marks = self._marks.get(namespace.number) or _Marks()
        rows = (namespace.rows[mark.key] for mark in marks.by_key.values() if mark.pinned)
        return sum(self._parts.full_bytes(self._rows.run[row]) for row in rows)

    def version(self, namespace: Namespace) -> tuple[int, ...]:
        """Return numbers that change with a namespace's marks; none if it has no mark."""
        marks = self._marks.get(namespace.number)
        return () if marks is None else (marks.log[-1].serial, len(marks.by_key))

    def last_serials(self) -> dict[int, int]:
        """Return the serial of the last change of each namespace that has marks, by its number."""
        return {number: marks.log[-1].serial for number, marks in self._marks.items()}

    def page(self, namespace: Namespace, slots: Collection[int], after: int) -> PinPage:
        """Return the marks in `slots` among the next `PINS_MAX` changes after serial `after`."""
        marks = self._marks.get(namespace.number) or _Marks()
        start = bisect_right(marks.log, after, key=lambda mark: mark.serial)
        changes = marks.log[start : start + PINS_MAX]
        slots = frozenset(slots if changes else ())
        found = tuple(
            self._export(namespace, mark)
            for mark in changes
            if mark.slot in slots and marks.by_key.get(mark.key) is mark
        )
        last = changes[-1].serial if changes else after
        return PinPage(found, last, more=len(changes) == PINS_MAX)

    def _export(self, namespace: Namespace, mark: _Mark) -> PinMark:
        hlc = mark.clock
        if hlc > self._clock.limit:  # made while the local clock was ahead; peers would ignore it
            hlc = self._clock.tick()
            self._set(
                namespace.number, mark.key, mark.slot, hlc, pinned=mark.pinned, ends_ms=mark.ends_ms
            )
        run = self._rows.run[namespace.rows[mark.key]] if mark.pinned else None
        size_bytes = 0 if run is None else self._parts.full_bytes(run)
        ttl_ms = max(mark.ends_ms - self._clock.now_ms, 1) if mark.ends_ms else 0
        return PinMark(mark.key, mark.slot, hlc, mark.pinned, size_bytes, ttl_ms)

    def _pin_if_room(self, row: int, pin: _Waiting) -> None:
        if self._retention.has_pin_room(*self._retention.unprotected((row,))):
            self.pin((row,), pin.clock, pin.ends_ms)
        else:
            self._counters.replica_pins_refused += 1

    def _pinned_at(self, namespace: Namespace, key: bytes) -> int:
        return self.held_at(namespace, key) or self.waiting_at(namespace, key)

    def _find(self, number: int, key: bytes) -> _Mark | None:
        marks = self._marks.get(number)
        return None if marks is None else marks.by_key.get(key)

    def _set(
        self, number: int, key: bytes, slot: int, hlc: int, *, pinned: bool, ends_ms: int = 0
    ) -> None:
        self._waiting.pop(number, key)
        self._remove(number, key)
        marks = self._marks.get(number) or self._marks.setdefault(number, _Marks())
        mark = marks.by_key[key] = _Mark(next(self._serials), key, slot, hlc, pinned, ends_ms)
        marks.log.append(mark)
        self._record_change(number, mark)
        if ends_ms:
            self._schedule(number, mark)
        if not pinned and (displaced := self._unpins.put(number, key, mark)):
            self._forget(*displaced)

    def _schedule(self, number: int, mark: _Mark) -> None:
        heapq.heappush(self._expiries, (mark.ends_ms, number, mark))
        if len(self._expiries) > self._expiries_max:  # renewals would grow it without a limit
            self._expiries = [x for x in self._expiries if self._find(x[1], x[2].key) is x[2]]
            heapq.heapify(self._expiries)
            self._expiries_max = len(self._expiries) * 3 // 2 + _SLACK

    def _forget(self, number: int, key: bytes, mark: _Mark) -> None:
        self._forgotten.add(number, mark.slot, min(mark.clock, self._clock.limit))
        self._remove(number, key)

    def forget_slots(self, slots: Collection[int]) -> None:
        """Discard the unpins and watermarks of slots that another shard has taken over.

        Otherwise a watermark would reject the older pins of a slot that migrates back.
        """
        for number, key, mark in list(self._unpins.items()):
            if mark.slot in slots:
                self._remove(number, key)
        self._forgotten.clear(slots)

    def _remove(self, number: int, key: bytes) -> None:
        marks = self._marks.get(number)
        if marks is None or (mark := marks.by_key.pop(key, None)) is None:
            return
        self._record_change(number, mark)
        self._unpins.pop(number, key)
        if not marks.by_key:
            del self._marks[number]
        elif len(marks.log) > len(marks.by_key) * 5 // 4 + _SLACK:
            marks.log = list(marks.by_key.values())  # in the order of change, too
