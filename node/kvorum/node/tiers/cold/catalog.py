"""In-memory index of the segment files, and their retention under the disk quota.

A record costs one dict entry and eight array bytes here; the engine holds its other metadata.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.node.storage.files import errno_name
from kvorum.node.tiers.cold.io import RecordLocation, SegmentDirectory
from kvorum.node.tiers.cold.recovery import TOMBSTONE_BYTES, SegmentTombstones
from kvorum.node.tiers.errors import ColdSpaceError, disk_error
from kvorum.node.tiers.settings import GRANULE_BYTES, SegmentSettings

LOCK_FILE: Final = "lock"
_BITS: Final = 32
_MASK: Final = (1 << _BITS) - 1


@dataclass(slots=True, eq=False)
class Segment:
    """One segment file.

    Attributes:
        number: its file name; higher is newer.
        file_bytes: its size, including its tombstone file.
        granules: size of all its records.
        live_granules: size of its live records.
        used_ms: when it was closed, or last spared because its blocks were in use.
        sequences: its records, including dead ones.
        closed: whether it is no longer appended to.
        pending: whether it may hold records from before the restart that are not restored yet.
    """

    number: int
    file_bytes: int = 0
    granules: int = 0
    live_granules: int = 0
    used_ms: int = 0
    closed: bool = False
    pending: bool = False
    sequences: array[int] = field(default_factory=lambda: array("Q"))

    @property
    def live_ratio(self) -> float:
        """Live share of the file's bytes."""
        return self.live_granules * GRANULE_BYTES / max(self.file_bytes, 1)


class Catalog:
    """All segments and the location of each live record; does no I/O."""

    def __init__(self) -> None:
        self.segments: dict[int, Segment] = {}
        self.file_bytes = 0
        self.live_bytes = 0
        self._locations: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._locations)

    def __contains__(self, sequence: int) -> bool:
        return sequence in self._locations

    def open(self, number: int, now_ms: int) -> Segment:
        """Add a new segment."""
        segment = self.segments[number] = Segment(number, used_ms=now_ms)
        return segment

    def grow(self, segment: Segment, size: int) -> None:
        """Adjust a segment's file size by `size` bytes, which may be negative."""
        segment.file_bytes += size
        self.file_bytes += size

    def place(self, sequence: int, place: RecordLocation) -> None:
        """Set a record's location; any previous copy becomes dead."""
        self.remove(sequence)
        segment = self.segments[place.segment]
        segment.sequences.append(sequence)
        segment.granules += place.granules
        segment.live_granules += place.granules
        self.live_bytes += place.granules * GRANULE_BYTES
        self._locations[sequence] = (
            place.segment << 2 * _BITS | place.granule << _BITS | place.granules
        )

    def restore(
        self,
        segment: Segment,
        sequences: Sequence[int],
        starts: Sequence[int],
        granules: Sequence[int],
    ) -> None:
        """Add many records found at startup; none may be in the catalog yet."""
        segment.sequences.extend(sequences)
        total = sum(granules)
        segment.granules += total
        segment.live_granules += total
        self.live_bytes += total * GRANULE_BYTES
        base = segment.number << 2 * _BITS
        self._locations.update(
            (sequence, base | start << _BITS | size)
            for sequence, start, size in zip(sequences, starts, granules, strict=True)
        )

    def find(self, sequence: int) -> RecordLocation | None:
        """Return a live record's location."""
        packed = self._locations.get(sequence)
        if packed is None:
            return None
        return RecordLocation(packed >> 2 * _BITS, packed >> _BITS & _MASK, packed & _MASK)

    def remove(self, sequence: int) -> RecordLocation | None:
        """Mark a record as dead and return its location."""
        place = self.find(sequence)
        if place is None:
            return None
        del self._locations[sequence]
        self.segments[place.segment].live_granules -= place.granules
        self.live_bytes -= place.granules * GRANULE_BYTES
        return place

    def live(self, segment: Segment) -> list[int]:
        """Return the live records of a segment, oldest first."""
        places, number = self._locations, segment.number
        return [one for one in segment.sequences if places.get(one, 0) >> 2 * _BITS == number]

    def close(self, segment: Segment) -> list[int]:
        """Remove a segment and return its live records."""
        lost = self.live(segment)
        for sequence in lost:
            self.remove(sequence)
        del self.segments[segment.number]
        self.file_bytes -= segment.file_bytes
        return lost

    def closed(self) -> Iterator[Segment]:
        """Yield the closed segments."""
        return (one for one in self.segments.values() if one.closed)

    def least_valuable(self, exclude: int = 0) -> Segment | None:
        """Return the closed segment to evict first: an empty one, else the oldest."""
        return min(
            (one for one in self.closed() if one.number != exclude),
            key=lambda one: (one.pending or one.live_granules > 0, one.used_ms, one.number),
            default=None,
        )

    def sparsest(self, below: float) -> Segment | None:
        """Return the closed segment with the smallest live share, if that is below `below`."""
        known = (one for one in self.closed() if not one.pending)
        found = min(known, key=lambda one: one.live_ratio, default=None)
        return found if found is not None and found.live_ratio < below else None


@dataclass(slots=True)
class SegmentCounters:
    """Record and byte counts since startup."""

    written_records: int = 0
    written_bytes: int = 0
    device_bytes: int = 0
    read_records: int = 0
    read_bytes: int = 0
    dropped_records: int = 0
    lost_records: int = 0
    corrupt_records: int = 0
    compacted_records: int = 0
    restored_records: int = 0
    refused_records: int = 0
    torn_bytes: int = 0
    space_errors: int = 0
    disk_errors: int = 0


class SegmentRetention:
    """Deletes records and segment files, and enforces the quota. Used on the event loop only.

    `on_lost` receives the records that disappear without a `drop`.

    Attributes:
        on_displaced: receives instead those that are removed to make room.
        on_failed: called with the reason if dropped records may remain on the drive.
        close_file: closes the descriptor of a removed file.
        disk: replaced at startup, once direct I/O support is known.
        writing_to: number of the active file; 0 for none.
        compacting: number of the file being compacted; 0 for none. It is not evicted, because the
            copies may lack its tombstones.
        dead: records that must not be restored; empty once no segment is pending.
        active_lost: whether the active file must be removed after the current batch.
        unlinked: whether files were removed since the directory was last synced.
    """

    def __init__(
        self,
        settings: SegmentSettings,
        now_ms: Callable[[], int],
        on_lost: Callable[[Sequence[int]], None],
    ) -> None:
        self.catalog = Catalog()
        self.tombstones = SegmentTombstones(settings.directory)
        self.counters = SegmentCounters()
        self.disk = SegmentDirectory(settings.directory, is_direct=False)
        self.writing_to = 0
        self.compacting = 0
        self.dead: set[int] = set()
        self.active_lost = False
        self.unlinked = False
        self._settings = settings
        self._now_ms = now_ms
        self._on_lost = self.on_displaced = on_lost
        self.on_failed: Callable[[str], None] = lambda _: None
        self.close_file: Callable[[int], None] = os.close

    def drop(self, sequence: int) -> None:
        """Delete a record, writing its tombstone before returning."""
        place = self.catalog.remove(sequence)
        if place is None:
            return
        self.counters.dropped_records += 1
        if self.dead:
            self.dead.add(sequence)
        self.append_tombstone(place.segment, sequence)
        self.remove_if_empty(place.segment)

    def drop_unreadable(self, sequence: int) -> None:
        """Delete an unreadable record and report it to `on_lost`."""
        if sequence in self.catalog:
            self.drop(sequence)
            self._on_lost([sequence])

    def append_tombstone(self, number: int, sequence: int) -> None:
        """Write a tombstone; on failure remove the segment, so the record cannot reappear."""
        segment = self.catalog.segments.get(number)
        if segment is None:
            return
        try:
            self.tombstones.append_tombstone(number, sequence)
            self.catalog.grow(segment, TOMBSTONE_BYTES)
        except OSError as error:
            self.count_error(disk_error(error, "write a tombstone"))
            self.remove_segment(number)

    def remove_if_empty(self, number: int) -> None:
        """Remove a closed segment that has no live record."""
        segment = self.catalog.segments.get(number)
        if segment is None or not segment.closed or segment.pending or segment.live_granules:
            return
        if number != self.compacting:
            self.remove_segment(number)

    def remove_segment(self, number: int, *, is_displaced: bool = False) -> None:
        """Remove a segment and report its live records to `on_lost` or `on_displaced`."""
        segment = self.catalog.segments.get(number)
        if segment is None:
            return
        self._unlink(number)
        if number == self.writing_to:
            self.active_lost = True
            return
        lost = self.catalog.close(segment)
        self.tombstones.forget(number)
        if lost:
            self.counters.lost_records += len(lost)
            (self.on_displaced if is_displaced else self._on_lost)(lost)

    def make_room(self, size: int) -> None:
        """Evict segments until `size` more bytes fit the quota, or raise `ColdSpaceError`."""
        while self.catalog.file_bytes + size > self._settings.bytes_max:
            if not self.evict():
                raise ColdSpaceError(
                    f"cold tier is full: {self.catalog.file_bytes} bytes in use, {size} more "
                    "requested",
                    field="cold_max",
                    limit=f"{self._settings.bytes_max} bytes",
                )

    def evict(self) -> bool:
        """Remove the least valuable segment; return whether there was one."""
        victim = self.catalog.least_valuable(exclude=self.compacting)
        if victim is not None:
            self.remove_segment(victim.number, is_displaced=True)
        return victim is not None

    def open_segment(self, number: int) -> Segment:
        """Register a new active segment."""
        self.writing_to = number
        return self.catalog.open(number, self._now_ms())

    def close_segment(self, segment: Segment) -> None:
        """Mark the active segment as closed."""
        self.writing_to = 0
        segment.closed, segment.used_ms = True, self._now_ms()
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
        else:
            self.counters.disk_errors += 1

    def _unlink(self, number: int) -> None:
        path = self.disk.path(number)
        try:
            try:
                fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            except OSError:  # missing, or no descriptor is free
                # If the lock file is gone too, the drive was unmounted and still has the segment.
                (self.disk.directory / LOCK_FILE).stat()
                path.unlink(missing_ok=True)
            else:
                try:
                    path.unlink()
                finally:
                    self.close_file(fd)
            self.tombstones.path(number).unlink(missing_ok=True)  # not before the segment
            self.unlinked = True
        except OSError as error:
            self.count_error(disk_error(error, "remove a segment"))
            self.on_failed(f"cannot remove a segment: {errno_name(error)}")
