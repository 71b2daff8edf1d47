"""Decides which records and segment files leave a drive. Its threads then change the files.

A pinned record leaves only by `drop`, or because it is corrupt. No lack of space and no failed
write removes it, or its file.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvorum.core.errors import KvorumError
from kvorum.node.tiers.cold.segments.catalog import Catalog, Segment, SegmentCounters
from kvorum.node.tiers.cold.segments.io import RecordLocation, SegmentDirectory
from kvorum.node.tiers.cold.segments.pins import NO_PINS, Pins
from kvorum.node.tiers.cold.segments.removals import ERASED, TOMBSTONE_BYTES, Removals
from kvorum.node.tiers.cold.segments.space import SpaceLimit
from kvorum.node.tiers.cold.segments.threads import IoThreads
from kvorum.node.tiers.errors import (
    AbandonedError,
    ColdSpaceError,
    DriveUnavailableError,
    disk_error,
)
from kvorum.node.tiers.settings import GRANULE_BYTES, SegmentSettings


class Dropped(NamedTuple):
    """A dead record whose payload is still in its file."""

    place: RecordLocation
    since_s: float


@dataclass(frozen=True, slots=True)
class LossListener:
    """Learns of what a store cannot keep, or cannot remove.

    Attributes:
        on_lost: receives the handles of records that disappear without a `drop`.
        on_displaced: receives instead those that are removed to make room.
        on_failed: called if dropped records may remain on the drive.
        pins: the records that it must keep.
    """

    on_lost: Callable[[Sequence[int]], None]
    on_displaced: Callable[[Sequence[int]], None]
    on_failed: Callable[[OSError], None]
    pins: Pins = NO_PINS


class SegmentRetention:
    """Deletes records and segment files, and enforces the quota. Used on the event loop only.

    Attributes:
        unerased: the dead records of each segment that has any left to erase, oldest first.
        unerased_bytes: their size.
        writing_to: number of the active file; 0 for none.
        compacting: number of the file being compacted; 0 for none. It is not evicted, because the
            copies may lack its tombstones.
        dead: records that must not be restored; empty once no segment is pending.
        active_lost: whether the active file must be removed after the current batch.
        wake_eraser: set when `unerased` grows.
        wake_compactor: set when a segment may have become worth compacting.
    """

    def __init__(
        self,
        settings: SegmentSettings,
        now_ms: Callable[[], int],
        listener: LossListener,
        threads: IoThreads,
    ) -> None:
        self.catalog = Catalog()
        self.counters = SegmentCounters()
        self.disk = SegmentDirectory(
            settings.directory, is_direct=False, ballast_bytes=settings.ballast_bytes
        )
        self.pins = listener.pins
        self.space = SpaceLimit(settings)
        self.removals = Removals(self.disk, threads, self)
        self.unerased: dict[int, list[Dropped]] = {}
        self.unerased_bytes = 0
        self.writing_to = 0
        self.compacting = 0
        self.dead: set[int] = set()
        self.active_lost = False
        self.wake_eraser = asyncio.Event()
        self.wake_compactor = asyncio.Event()
        self._settings = settings
        self._now_ms = now_ms
        self._listener = listener

    @property
    def used_bytes(self) -> int:
        """The space that the drive's files occupy, including those about to be unlinked."""
        return self.catalog.file_bytes + self.removals.unlinking_bytes

    def drop(self, sequence: int) -> None:
        """Delete a record."""
        place = self.catalog.remove(sequence)
        if place is None:
            return
        self.counters.dropped_records += 1
        if self.dead:
            self.dead.add(sequence)
        self.discard(sequence, place)
        self.remove_if_empty(place.segment)

    def drop_unreadable(self, sequence: int) -> None:
        """Delete an unreadable record and report it to `on_lost`."""
        if sequence in self.catalog:
            self.counters.corrupt_records += 1
            self.drop(sequence)
            self._listener.on_lost([sequence])

    def discard(self, sequence: int, place: RecordLocation) -> None:
        """Queue the tombstone and the erasure of a record that is not in the catalog."""
        self._append_tombstone(place.segment, sequence)
        self.erase(place)
        self.wake_compactor.set()

    def erase(self, place: RecordLocation) -> None:
        """Queue the erasure of a dead record, or of an older copy of a live one."""
        if self._exists(place.segment):
            self.unerased.setdefault(place.segment, []).append(Dropped(place, time.monotonic()))
            self.unerased_bytes += place.granules * GRANULE_BYTES
            self.wake_eraser.set()

    def mark_erased(self, number: int, count: int, hole_bytes: int) -> None:
        """Record that the first `count` of a segment's `unerased` records are erased."""
        if not self._exists(number):
            return
        segment = self.catalog.segments[number]
        self.catalog.set_holes(segment, hole_bytes)
        self._dequeue(number, count)
        if number not in self.unerased and not segment.pending:
            self._append_tombstone(number, ERASED)

    def remove_if_empty(self, number: int) -> None:
        """Remove a closed segment that has no live record."""
        segment = self.catalog.segments.get(number)
        if segment is None or not segment.closed or segment.pending or segment.live_granules:
            return
        if number != self.compacting:
            self.remove_segment(number)

    def truncate(self, number: int, length_bytes: int) -> None:
        """Queue the removal of what a failed write has left in a segment."""
        if self._exists(number):
            self.removals.truncate(number, length_bytes)

    def pinned(self, sequences: Sequence[int]) -> Sequence[int]:
        """Return those of some records that may be pinned."""
        return sequences if self.pins.are_unknown() else self.pins.among(sequences)

    def has_pins(self, segment: Segment) -> bool:
        """Return whether a segment may hold a pinned record."""
        if not self.pins.exist():
            return False
        return self.pins.are_unknown() or bool(self.pins.among(self.catalog.live(segment)))

    def displace_unpinned(self, segment: Segment) -> None:
        """Evict the records of a segment that has to stay. Their erasure frees the space."""
        live = self.catalog.live(segment)
        pinned = set(self.pins.among(live))
        displaced = [sequence for sequence in live if sequence not in pinned]
        for sequence in displaced:
            self.drop(sequence)
        self._report_lost(displaced, is_displaced=True)

    def remove_segment(self, number: int, *, is_displaced: bool = False) -> None:
        """Remove a segment and report its live records to `on_lost` or `on_displaced`."""
        segment = self.catalog.segments.get(number)
        if segment is None:
            return
        self._dequeue(number)
        self.removals.unlink(number, segment.file_bytes)
        if number == self.writing_to:
            # It stays in the catalog until its batch ends, but no pin may count on its records.
            self.active_lost = True
            lost = self.catalog.remove_live(segment)
        else:
            lost = self.catalog.close(segment)
        self._report_lost(lost, is_displaced=is_displaced)

    def make_room(self, size: int) -> None:
        """Evict segments until `size` more bytes fit the quota, or raise `ColdSpaceError`."""
        bytes_max = self._settings.bytes_max - self._settings.ballast_bytes
        while self.catalog.file_bytes + size > bytes_max:
            if not self.evict():
                raise ColdSpaceError(
                    f"cold tier is full: {self.catalog.file_bytes} bytes in use, {size} more "
                    "requested",
                    field="cold_max",
                    limit=f"{self._settings.bytes_max} bytes",
                )

    def evict(self) -> bool:
        """Remove the least valuable segment without pins; return whether there was one."""
        excluded = {self.compacting}
        while (victim := self.catalog.least_valuable(excluded)) is not None:
            if not self.has_pins(victim):
                self.remove_segment(victim.number, is_displaced=True)
                return True
            excluded.add(victim.number)
        return False

    def give_up_segment(self, number: int, error: OSError) -> bool:
        """See `Fallbacks`."""
        self.count_error(disk_error(error, "remove a record"))
        segment = self.catalog.segments.get(number)
        if segment is not None and self.has_pins(segment):
            return False
        self.remove_segment(number)
        return True

    def give_up_drive(self, error: OSError) -> bool:
        """See `Fallbacks`. With pins, that is left to the drive's health checks."""
        self.count_error(disk_error(error, "remove a segment"))
        if self.pins.exist() and not isinstance(error, AbandonedError):
            return False
        self._listener.on_failed(error)
        return True

    def open_segment(self, number: int) -> Segment:
        """Register a new active segment."""
        self.writing_to = number
        return self.catalog.open(number, self._now_ms())

    def close_segment(self, segment: Segment) -> None:
        """Mark the active segment as closed."""
        self.writing_to = 0
        segment.closed, segment.used_ms = True, self._now_ms()
        self.wake_compactor.set()
        # After the clock was set back, older files would otherwise outlast all new ones.
        for older in self.catalog.segments.values():
            older.used_ms = min(older.used_ms, segment.used_ms)
        if self.active_lost:
            self.active_lost = False
            self.remove_segment(segment.number)
        else:
            self.remove_if_empty(segment.number)

    def count_error(self, error: KvorumError) -> None:
        """Count a disk error."""
        if isinstance(error, ColdSpaceError):
            self.counters.space_errors += 1
        elif not isinstance(error, DriveUnavailableError):
            self.counters.disk_errors += 1

    def _exists(self, number: int) -> bool:
        is_unlinked = self.active_lost and number == self.writing_to
        return number in self.catalog.segments and not is_unlinked

    def _append_tombstone(self, number: int, sequence: int) -> None:
        if self._exists(number):
            self.removals.append_tombstone(number, sequence)
            self.catalog.grow(self.catalog.segments[number], TOMBSTONE_BYTES)

    def _dequeue(self, number: int, count: int | None = None) -> None:
        """Remove a segment's first `count` records from `unerased`, or all."""
        queue = self.unerased.get(number, [])
        granules = sum(dropped.place.granules for dropped in queue[:count])
        self.unerased_bytes -= granules * GRANULE_BYTES
        del queue[:count]
        if not queue:
            self.unerased.pop(number, None)

    def _report_lost(self, lost: Sequence[int], *, is_displaced: bool) -> None:
        if lost:
            self.counters.lost_records += len(lost)
            (self._listener.on_displaced if is_displaced else self._listener.on_lost)(lost)
