"""In-memory index of the segment files.

A record costs one dict entry and eight array bytes here; the engine holds its other metadata.
"""

from __future__ import annotations

from array import array
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.node.tiers.cold.segments.io import RecordLocation
from kvorum.node.tiers.settings import GRANULE_BYTES

_BITS: Final = 32
_MASK: Final = (1 << _BITS) - 1


@dataclass(slots=True, eq=False)
class Segment:
    """One segment file.

    Attributes:
        number: its file name; higher is newer.
        file_bytes: the space that it and its tombstone file occupy.
        hole_bytes: the space that erased records have released.
        granules: size of all its records.
        live_granules: size of its live records.
        used_ms: when it was closed, or last spared because its blocks were in use.
        sequences: its records, including dead ones.
        closed: whether it is no longer appended to.
        pending: whether it may hold records from before the restart that are not restored yet.
    """

    number: int
    file_bytes: int = 0
    hole_bytes: int = 0
    granules: int = 0
    live_granules: int = 0
    used_ms: int = 0
    closed: bool = False
    pending: bool = False
    sequences: array[int] = field(default_factory=lambda: array("Q"))

    @property
    def live_ratio(self) -> float:
        """Live share of the file's length."""
        return self.live_granules * GRANULE_BYTES / max(self.file_bytes + self.hole_bytes, 1)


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

    def set_holes(self, segment: Segment, hole_bytes: int) -> None:
        """Record how much of a segment's length occupies no space."""
        # Some file systems count new data only once they have committed it.
        dead_bytes = segment.file_bytes + segment.hole_bytes - segment.live_granules * GRANULE_BYTES
        hole_bytes = min(hole_bytes, dead_bytes)
        self.grow(segment, segment.hole_bytes - hole_bytes)
        segment.hole_bytes = hole_bytes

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

    def remove_live(self, segment: Segment) -> list[int]:
        """Mark the live records of a segment as dead, and return them."""
        lost = self.live(segment)
        for sequence in lost:
            self.remove(sequence)
        return lost

    def close(self, segment: Segment) -> list[int]:
        """Remove a segment and return its live records."""
        lost = self.remove_live(segment)
        del self.segments[segment.number]
        self.file_bytes -= segment.file_bytes
        return lost

    def closed(self) -> Iterator[Segment]:
        """Yield the closed segments."""
        return (one for one in self.segments.values() if one.closed)

    def least_valuable(self, excluded: Container[int] = ()) -> Segment | None:
        """Return the closed segment to evict first: an empty one, else the oldest."""
        return min(
            (one for one in self.closed() if one.number not in excluded),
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
