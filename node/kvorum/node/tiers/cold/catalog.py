"""What is known in memory of the segment files: which records live where, and what may go.

Pure. A record costs one entry of a dictionary and eight bytes of an array; everything else about
it is the engine's to know.

Which segment files stay: tombstones, room within the quota, and what the disk refuses.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.node.tiers.cold.io import Disk, Place
from kvorum.node.tiers.cold.recovery import TOMBSTONE_BYTES, Graves
from kvorum.node.tiers.errors import ColdSpaceError, disk_error
from kvorum.node.tiers.settings import GRANULE_BYTES, SegmentSettings

_BITS: Final = 32
_MASK: Final = (1 << _BITS) - 1


@dataclass(slots=True, eq=False)
class Segment:
    """One segment file.

    Attributes:
        number: its name; higher is younger.
        file_bytes: its length, with its tombstones.
        granules: granules of all its records.
        live_granules: granules of those that are live.
        used_ms: when a record of it was last read, or when it was begun.
        sequences: its records, dead ones included.
        closed: whether nothing is appended any more.
        pending: whether it may hold records of an earlier process that nobody took yet.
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
    """All segments and the places of all live records.

    Attributes:
        segments: the segments by number.
        file_bytes: bytes of all files together.
        live_bytes: bytes of all live records together.
    """

    def __init__(self) -> None:
        self.segments: dict[int, Segment] = {}
        self.file_bytes = 0
        self.live_bytes = 0
        self._places: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, sequence: int) -> bool:
        return sequence in self._places

    def open(self, number: int, now_ms: int) -> Segment:
        """Take a new segment in."""
        segment = self.segments[number] = Segment(number, used_ms=now_ms)
        return segment

    def grow(self, segment: Segment, size: int) -> None:
        """Count bytes that a segment's files gained, or with a negative size lost."""
        segment.file_bytes += size
        self.file_bytes += size

    def place(self, sequence: int, place: Place) -> None:
        """Say where a record lies now; wherever it lay before, it is dead there."""
        self.remove(sequence)
        segment = self.segments[place.segment]
        segment.sequences.append(sequence)
        segment.granules += place.granules
        segment.live_granules += place.granules
        self.live_bytes += place.granules * GRANULE_BYTES
        self._places[sequence] = (
            place.segment << 2 * _BITS | place.granule << _BITS | place.granules
        )

    def restore(
        self,
        segment: Segment,
        sequences: Sequence[int],
        starts: Sequence[int],
        granules: Sequence[int],
    ) -> None:
        """Take in records of an earlier process, which are not known yet; `place` in short."""
        segment.sequences.extend(sequences)
        total = sum(granules)
        segment.granules += total
        segment.live_granules += total
        self.live_bytes += total * GRANULE_BYTES
        base = segment.number << 2 * _BITS
        self._places.update(
            (sequence, base | start << _BITS | size)
            for sequence, start, size in zip(sequences, starts, granules, strict=True)
        )

    def find(self, sequence: int) -> Place | None:
        """Return where a live record lies."""
        packed = self._places.get(sequence)
        if packed is None:
            return None
        return Place(packed >> 2 * _BITS, packed >> _BITS & _MASK, packed & _MASK)

    def remove(self, sequence: int) -> Place | None:
        """Count a record as dead; return where it lies."""
        place = self.find(sequence)
        if place is None:
            return None
        del self._places[sequence]
        self.segments[place.segment].live_granules -= place.granules
        self.live_bytes -= place.granules * GRANULE_BYTES
        return place

    def live(self, segment: Segment) -> list[int]:
        """Return the live records of a segment, oldest first."""
        places, number = self._places, segment.number
        return [one for one in segment.sequences if places.get(one, 0) >> 2 * _BITS == number]

    def close(self, segment: Segment) -> list[int]:
        """Forget a segment; return the records that were live in it."""
        lost = self.live(segment)
        for sequence in lost:
            self.remove(sequence)
        del self.segments[segment.number]
        self.file_bytes -= segment.file_bytes
        return lost

    def closed(self) -> Iterator[Segment]:
        """Yield the segments that nothing is appended to."""
        return (one for one in self.segments.values() if one.closed)

    def least_valuable(self, besides: int = 0) -> Segment | None:
        """Return the closed segment that should go first, `besides` left out.

        One without live records, else the one that was not read for longest; of those the oldest.
        """
        return min(
            (one for one in self.closed() if one.number != besides),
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
    """What happened since the start; bytes and records."""

    written_records: int = 0
    written_bytes: int = 0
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


class Shelf:
    """The segment files of a folder, and what makes one of them go. The loop's alone.

    Args:
        settings: bounds.
        now_ms: the time, in milliseconds.
        on_lost: hears of records that went without having been dropped.

    Attributes:
        catalog: what lies where.
        graves: the tombstones.
        counters: what happened since the start.
        disk: opens the files; replaced once it is known how they can be opened.
        writing_to: number of the file that is being written, 0 for none.
        compacting: number of the file that is being compacted, 0 for none; it stays until then,
            because a copy may lack the tombstone that the file beside it has.
        dead: records of earlier processes that must not be offered; empty once none is pending.
        doomed: whether the file that is being written has to go after the batch under way.
        unlinked: whether files were removed since the folder was last made durable.
    """

    def __init__(
        self,
        settings: SegmentSettings,
        now_ms: Callable[[], int],
        on_lost: Callable[[Sequence[int]], None],
    ) -> None:
        self.catalog = Catalog()
        self.graves = Graves(settings.folder)
        self.counters = SegmentCounters()
        self.disk = Disk(settings.folder, is_direct=False)
        self.writing_to = 0
        self.compacting = 0
        self.dead: set[int] = set()
        self.doomed = False
        self.unlinked = False
        self._settings = settings
        self._now_ms = now_ms
        self._on_lost = on_lost

    def drop(self, sequence: int) -> None:
        """Let a record go for ever: a tombstone is written before this returns."""
        place = self.catalog.remove(sequence)
        if place is None:
            return
        self.counters.dropped_records += 1
        if self.dead:
            self.dead.add(sequence)
        self.bury(place.segment, sequence)
        self.remove_if_empty(place.segment)

    def give_up(self, sequence: int) -> None:
        """Drop a record that the disk lost, and say so to whoever counts on it."""
        if sequence in self.catalog:
            self.drop(sequence)
            self._on_lost([sequence])

    def bury(self, number: int, sequence: int) -> None:
        """Write a tombstone. If that fails the segment goes: nothing deleted may come back."""
        segment = self.catalog.segments.get(number)
        if segment is None:
            return
        try:
            self.graves.bury(number, sequence)
            self.catalog.grow(segment, TOMBSTONE_BYTES)
        except OSError as error:
            self.count(disk_error(error, "write a tombstone"))
            self.lose(number)

    def remove_if_empty(self, number: int) -> None:
        """Remove a closed segment that has no live record."""
        segment = self.catalog.segments.get(number)
        if segment is None or not segment.closed or segment.pending or segment.live_granules:
            return
        if number != self.compacting:
            self.lose(number)

    def lose(self, number: int) -> None:
        """Remove a segment with all that lives in it."""
        segment = self.catalog.segments.get(number)
        if segment is None:
            return
        self._unlink(number)
        if number == self.writing_to:
            self.doomed = True
            return
        lost = self.catalog.close(segment)
        self.graves.forget(number)
        if lost:
            self.counters.lost_records += len(lost)
            self._on_lost(lost)

    def make_room(self, size: int) -> None:
        """Remove segments until `size` more bytes are within the quota.

        Raises:
            ColdSpaceError: what is left may not go.
        """
        while self.catalog.file_bytes + size > self._settings.bytes_max:
            if not self.evict():
                raise ColdSpaceError(
                    "the cold tier is full",
                    field="cold_max",
                    limit=f"{self._settings.bytes_max} bytes",
                )

    def evict(self) -> bool:
        """Remove the least valuable segment; return whether there was one."""
        victim = self.catalog.least_valuable(besides=self.compacting)
        if victim is not None:
            self.lose(victim.number)
        return victim is not None

    def open_segment(self, number: int) -> Segment:
        """Take note of a new file that is being written."""
        self.writing_to = number
        return self.catalog.open(number, self._now_ms())

    def close_segment(self, segment: Segment) -> None:
        """Take note that nothing is appended to a segment any more."""
        self.writing_to = 0
        segment.closed = True
        if self.doomed:
            self.doomed = False
            self.lose(segment.number)
        else:
            self.remove_if_empty(segment.number)

    def count(self, error: KvorumError) -> None:
        """Count a failure of the disk."""
        if isinstance(error, ColdSpaceError):
            self.counters.space_errors += 1
        else:
            self.counters.disk_errors += 1

    def _unlink(self, number: int) -> None:
        for path in (self.disk.path(number), self.graves.path(number)):  # in this order
            try:
                path.unlink(missing_ok=True)
                self.unlinked = True
            except OSError as error:
                self.count(disk_error(error, "remove a segment"))
                return
