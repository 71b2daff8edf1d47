"""Places: where each payload of a node lies on its disk, in 37 bytes each. Pure.

The rows of a part stand behind one another in no order; a payload's name is found by a search for
its bytes. So a million payloads are four thousand objects, and what a checkpoint holds is taken in
without looking at a single one.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from kvorum.core.errors import ChecksumError
from kvorum.node.strong.payload import GRANULE_BYTES, PayloadId

PARTS: Final = 4_096
"""Parts of the index, by the first 12 bits of the write id."""

_NAME: Final = struct.Struct(">16sH")
_PLACE: Final = struct.Struct(">IIHQ")  # segment, granule, granules, deadline
_ROW: Final = struct.Struct(_NAME.format + _PLACE.format[1:] + "B")  # and whether it is marked
_ROW_BYTES: Final = _ROW.size
_MARK: Final = _ROW_BYTES - 1


class Extent(NamedTuple):
    """Room in a segment file; extents sort by when they were reserved.

    Attributes:
        segment: number of the file.
        granule: where it begins, in granules of 4 KiB.
        granules: how long it is.
    """

    segment: int
    granule: int
    granules: int

    @property
    def offset(self) -> int:
        """Where it begins in its file, in bytes."""
        return self.granule * GRANULE_BYTES

    @property
    def room_bytes(self) -> int:
        """What it takes of the disk."""
        return self.granules * GRANULE_BYTES


class IndexEntry(NamedTuple):
    """Where a payload lies, and until when, by the log's clock, a commit may name it."""

    extent: Extent
    deadline_ms: int


class PayloadIndex:
    """See the module."""

    def __init__(self) -> None:
        self._parts = [bytearray() for _ in range(PARTS)]
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def find(self, payload_id: PayloadId) -> IndexEntry | None:
        """Return where a payload lies, or None."""
        part, at = self._seek(payload_id)
        return None if at < 0 else _place(part, at)

    def put(self, payload_id: PayloadId, place: IndexEntry) -> IndexEntry | None:
        """Note where a payload lies; return where it lay before."""
        part, at = self._seek(payload_id)
        row = _NAME.pack(*payload_id) + _PLACE.pack(*place.extent, place.deadline_ms) + b"\0"
        if at < 0:
            part += row
            self._count += 1
            return None
        before = _place(part, at)
        part[at : at + _ROW_BYTES] = row
        return before

    def remove(self, payload_id: PayloadId) -> IndexEntry | None:
        """Forget a payload; return where it lay."""
        part, at = self._seek(payload_id)
        if at < 0:
            return None
        before, last = _place(part, at), part[-_ROW_BYTES:]
        del part[-_ROW_BYTES:]
        if at < len(part):
            part[at : at + _ROW_BYTES] = last
        self._count -= 1
        return before

    # ------------------------------------------------------------ what nothing names

    def mark(self, payload_id: PayloadId) -> None:
        """Note that something names a payload."""
        part, at = self._seek(payload_id)
        if at >= 0:
            part[at + _MARK] = 1

    def filled(self) -> list[int]:
        """Return the numbers of the parts that have any payloads."""
        return [number for number, part in enumerate(self._parts) if part]

    def unmarked(self, number: int, clock_ms: int) -> tuple[int, list[PayloadId]]:
        """Clear the marks of one part.

        Returns:
            How many payloads it has, and those without a mark whose deadline has passed.
        """
        part = self._parts[number]
        marks = part[_MARK::_ROW_BYTES]
        part[_MARK::_ROW_BYTES] = bytes(len(marks))
        found, row = [], marks.find(0)
        while row >= 0:
            at = row * _ROW_BYTES
            if _place(part, at).deadline_ms < clock_ms:
                found.append(_name(part, at))
            row = marks.find(0, row + 1)
        return len(marks), found

    # ------------------------------------------------------------ all of them

    def ids(self) -> Iterator[PayloadId]:
        """Yield the name of every payload, a part at once; what changes meanwhile may be missed."""
        for part in self._parts:
            yield from [_name(part, at) for at in range(0, len(part), _ROW_BYTES)]

    def rooms(self) -> dict[int, list[int]]:
        """Return the payloads and the granules of each segment file."""
        found: dict[int, list[int]] = {}
        for part in self._parts:
            for _, _, segment, _, granules, _, _ in _ROW.iter_unpack(part):
                room = found.setdefault(segment, [0, 0])
                room[0] += 1
                room[1] += granules
        return found

    def drop(self, segments: Collection[int]) -> None:
        """Forget all payloads of some segment files."""
        for payload_id in list(self.ids()) if segments else ():
            place = self.find(payload_id)
            if place is not None and place.extent.segment in segments:
                self.remove(payload_id)

    def encoded(self) -> Iterator[tuple[int, bytes]]:
        """Yield number and rows of each part that has any, as it is then; safe in any thread."""
        for number, part in enumerate(self._parts):
            if part:
                yield number, bytes(part)

    def load(self, number: int, data: bytes) -> None:
        """Take a part back that `encoded` yielded.

        Raises:
            ChecksumError: it is no such thing.
        """
        if len(data) % _ROW_BYTES:
            raise ChecksumError("a part of the payloads' index is cut off", field="payload")
        self._count += (len(data) - len(self._parts[number])) // _ROW_BYTES
        self._parts[number] = bytearray(data)

    def _seek(self, payload_id: PayloadId) -> tuple[bytearray, int]:
        name = _NAME.pack(*payload_id)
        part = self._parts[name[0] << 4 | name[1] >> 4]
        at = part.find(name)
        while at > 0 and at % _ROW_BYTES:  # other bytes that happen to be the same
            at = part.find(name, at + 1)
        return part, at


def _name(part: bytearray, at: int) -> PayloadId:
    return PayloadId._make(_NAME.unpack_from(part, at))


def _place(part: bytearray, at: int) -> IndexEntry:
    segment, granule, granules, deadline_ms = _PLACE.unpack_from(part, at + _NAME.size)
    return IndexEntry(Extent(segment, granule, granules), deadline_ms)
