"""The in-memory index of payload locations on disk, at 37 bytes per payload. Pure.

Each partition is a bytearray of unordered rows, searched by the bytes of the payload ID. A million
payloads therefore take about 4,000 objects, and a checkpoint loads without parsing rows.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from kvorum.core.errors import ChecksumError
from kvorum.node.member.strong.payload import GRANULE_BYTES, PayloadId

PARTS: Final = 4_096
"""Number of partitions, selected by the first 12 bits of the write ID."""

_NAME: Final = struct.Struct(">16sH")
_PLACE: Final = struct.Struct(">IIHQ")  # segment, granule, granules, deadline
_ROW: Final = struct.Struct(_NAME.format + _PLACE.format[1:] + "B")  # plus the GC mark
_ROW_BYTES: Final = _ROW.size
_MARK: Final = _ROW_BYTES - 1


class Extent(NamedTuple):
    """A range in a segment file, in 4 KiB granules. Extents sort in reservation order."""

    segment: int
    granule: int
    granules: int

    @property
    def offset(self) -> int:
        """Byte offset in the segment file."""
        return self.granule * GRANULE_BYTES

    @property
    def disk_bytes(self) -> int:
        """Size on disk."""
        return self.granules * GRANULE_BYTES


class IndexEntry(NamedTuple):
    """A payload's location, and the latest log time at which a commit may reference it."""

    extent: Extent
    deadline_ms: int


class PayloadIndex:
    """Maps payload IDs to extents."""

    def __init__(self) -> None:
        self._parts = [bytearray() for _ in range(PARTS)]
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def find(self, payload_id: PayloadId) -> IndexEntry | None:
        """Return a payload's entry, or None."""
        part, at = self._seek(payload_id)
        return None if at < 0 else _entry(part, at)

    def put(self, payload_id: PayloadId, entry: IndexEntry) -> IndexEntry | None:
        """Set a payload's entry and return the previous one."""
        part, at = self._seek(payload_id)
        row = _NAME.pack(*payload_id) + _PLACE.pack(*entry.extent, entry.deadline_ms) + b"\0"
        if at < 0:
            part += row
            self._count += 1
            return None
        before = _entry(part, at)
        part[at : at + _ROW_BYTES] = row
        return before

    def remove(self, payload_id: PayloadId) -> IndexEntry | None:
        """Remove a payload and return its entry."""
        part, at = self._seek(payload_id)
        if at < 0:
            return None
        before, last = _entry(part, at), part[-_ROW_BYTES:]
        del part[-_ROW_BYTES:]
        if at < len(part):
            part[at : at + _ROW_BYTES] = last
        self._count -= 1
        return before

    # Mark and sweep

    def mark(self, payload_id: PayloadId) -> bool:
        """Mark a payload as referenced, and return whether it exists."""
        part, at = self._seek(payload_id)
        if at >= 0:
            part[at + _MARK] = 1
        return at >= 0

    def nonempty_partitions(self) -> list[int]:
        """Return the numbers of the non-empty partitions."""
        return [number for number, part in enumerate(self._parts) if part]

    def unmarked(self, number: int, clock_ms: int) -> tuple[int, list[PayloadId]]:
        """Clear the marks of one partition.

        Returns:
            Its number of payloads, and the unmarked ones whose deadline has passed.
        """
        part = self._parts[number]
        marks = part[_MARK::_ROW_BYTES]
        part[_MARK::_ROW_BYTES] = bytes(len(marks))
        found, row = [], marks.find(0)
        while row >= 0:
            at = row * _ROW_BYTES
            if _entry(part, at).deadline_ms < clock_ms:
                found.append(_name(part, at))
            row = marks.find(0, row + 1)
        return len(marks), found

    # Bulk operations

    def ids(self) -> Iterator[PayloadId]:
        """Yield every payload ID, one partition at a time. Concurrent changes may be missed."""
        for part in self._parts:
            yield from [_name(part, at) for at in range(0, len(part), _ROW_BYTES)]

    def segment_usage(self) -> dict[int, list[int]]:
        """Return [payloads, granules] for each segment."""
        found: dict[int, list[int]] = {}
        for part in self._parts:
            for _, _, segment, _, granules, _, _ in _ROW.iter_unpack(part):
                room = found.setdefault(segment, [0, 0])
                room[0] += 1
                room[1] += granules
        return found

    def drop(self, segments: Collection[int]) -> None:
        """Remove all payloads in the given segments."""
        for payload_id in list(self.ids()) if segments else ():
            entry = self.find(payload_id)
            if entry is not None and entry.extent.segment in segments:
                self.remove(payload_id)

    def encoded(self) -> Iterator[tuple[int, bytes]]:
        """Yield the number and a copy of each non-empty partition. Thread-safe."""
        for number, part in enumerate(self._parts):
            if part:
                yield number, bytes(part)

    def load(self, number: int, data: bytes) -> None:
        """Restore a partition that `encoded` yielded."""
        if len(data) % _ROW_BYTES:
            raise ChecksumError(
                f"payload index partition {number} is truncated at {len(data)} bytes",
                field="payload",
            )
        self._count += (len(data) - len(self._parts[number])) // _ROW_BYTES
        self._parts[number] = bytearray(data)

    def _seek(self, payload_id: PayloadId) -> tuple[bytearray, int]:
        name = _NAME.pack(*payload_id)
        part = self._parts[name[0] << 4 | name[1] >> 4]
        at = part.find(name)
        while at > 0 and at % _ROW_BYTES:  # the match is not at the start of a row
            at = part.find(name, at + 1)
        return part, at


def _name(part: bytearray, at: int) -> PayloadId:
    return PayloadId._make(_NAME.unpack_from(part, at))


def _entry(part: bytearray, at: int) -> IndexEntry:
    segment, granule, granules, deadline_ms = _PLACE.unpack_from(part, at + _NAME.size)
    return IndexEntry(Extent(segment, granule, granules), deadline_ms)
