"""Start: what the segment files hold after whatever happened to the process that wrote them.

Of a file that was closed only the index is read. The file that was being written has no index: it
is read record by record, and a record counts if header and payload have their checksums. What
follows the last whole record is cut off. Nothing is ever searched for inside of payload, which
may look like anything.

Tombstones of cold records: what must not come back after a restart.

Each segment file has a file of tombstones beside it, which goes when the segment goes. A
tombstone is appended at the moment at which the engine lets the copy go, by a plain write of 16
bytes that a killed process leaves behind; `fsync` follows within milliseconds, against the loss
of power, and a delete is not answered before. A tombstone that cannot be written costs the whole
segment: a miss is better than a block that was deleted.
"""

from __future__ import annotations

import mmap
import os
import re
import struct
from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum.core.errors import ChecksumError
from kvorum.node.storage.files import write_all
from kvorum.node.storage.record_log import CRC_BYTES, RecordLog, read_log
from kvorum.node.tiers.cold.format import (
    IndexRows,
    Record,
    describe,
    header_length,
    pack_index,
    pack_trailer,
    read_header,
    read_rows,
    read_trailer,
    rows_of,
)
from kvorum.node.tiers.cold.io import (
    Disk,
    Place,
    Wanted,
    padded,
    read_exactly,
    read_records,
    scratch_buffer,
)
from kvorum.node.tiers.errors import ColdDiskError
from kvorum.node.tiers.settings import GRANULE_BYTES

_TOMBSTONE: Final = struct.Struct("<QI")  # sequence number, low 32 bits of the segment number
TOMBSTONE_BYTES: Final = _TOMBSTONE.size + CRC_BYTES
_OPEN_MAX: Final = 32
_NUMBER: Final = re.compile(r"0{4}[0-7][0-9a-f]{7}")  # a sequence has room for no more


class Graves:
    """The tombstone files of a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._open: OrderedDict[int, RecordLog] = OrderedDict()
        self._dirty: set[int] = set()

    @property
    def dirty(self) -> bool:
        """Whether a tombstone is not durable yet."""
        return bool(self._dirty)

    def path(self, segment: int) -> Path:
        """Return where the tombstones of a segment lie."""
        return self._folder / f"{segment:012x}.dead"

    def bury(self, segment: int, sequence: int) -> None:
        """Write a tombstone for a record of a segment.

        Raises:
            OSError: the kernel refuses, or took a part of it only.
        """
        self._log(segment).append((sequence, segment & 0xFFFFFFFF))
        self._dirty.add(segment)

    def take_dirty(self) -> list[Path]:
        """Return the files that have to be made durable; they count as such from now on."""
        found = [self.path(segment) for segment in self._dirty]
        self._dirty.clear()
        return found

    def read(self, segment: int) -> set[int]:
        """Return the sequences of a segment's dead records.

        Raises:
            ChecksumError: a tombstone is damaged, so that any record may be dead.
            OSError: the kernel refuses.
        """
        try:
            records = list(read_log(self.path(segment), _TOMBSTONE))
        except FileNotFoundError:
            return set()
        found = set()
        for record in records:
            if record is None:
                raise ChecksumError("a tombstone is damaged", field="cold_dir")
            sequence, owner = record
            if owner != segment & 0xFFFFFFFF:
                raise ChecksumError("a tombstone is another segment's", field="cold_dir")
            found.add(sequence)
        return found

    def remove_orphans(self, segments: Collection[int]) -> None:
        """Remove the tombstones of segments that are gone: their number may be used again."""
        for number in numbered(self._folder, ".dead"):
            if number not in segments:
                self.path(number).unlink()

    def forget(self, segment: int) -> None:
        """Close the file of a segment that goes."""
        self._dirty.discard(segment)
        if segment in self._open:
            self._open.pop(segment).close()

    def close(self) -> None:
        """Close all files."""
        while self._open:
            self._open.popitem()[1].close()

    def _log(self, segment: int) -> RecordLog:
        if segment not in self._open:
            self._open[segment] = RecordLog(self.path(segment), _TOMBSTONE)
            if len(self._open) > _OPEN_MAX:
                self._open.popitem(last=False)[1].close()
        self._open.move_to_end(segment)
        return self._open[segment]


def numbered(folder: Path, suffix: str) -> list[int]:
    """Return the numbers of the files that a store made; whatever else lies there is let be."""
    return [
        int(path.stem, 16)
        for path in folder.glob(f"*{suffix}")
        if _NUMBER.fullmatch(path.stem) and path.is_file() and not path.is_symlink()
    ]


@dataclass(slots=True)
class Found:
    """What a segment file holds.

    Attributes:
        number: the file.
        file_bytes: its length.
        grown_bytes: bytes that it gained by an index, or lost with a torn end.
        pieces: its records, in the order of the file.
        torn_bytes: bytes that were cut off.
        corrupt: records that were left out because their payload is wrong.
    """

    number: int
    file_bytes: int = 0
    grown_bytes: int = 0
    pieces: list[IndexRows] = field(default_factory=list)
    torn_bytes: int = 0
    corrupt: int = 0


def segment_numbers(folder: Path) -> list[int]:
    """Return the numbers of a folder's segment files, youngest first."""
    return sorted(numbered(folder, ".seg"), reverse=True)


def dead_sequences(disk: Disk, graves: Graves, numbers: list[int]) -> set[int]:
    """Return the sequences of all records that have a tombstone anywhere.

    Every record of a segment whose tombstones are damaged counts as dead, also where compaction
    had copied it to already.
    """
    dead: set[int] = set()
    for number in numbers:
        try:
            dead |= graves.read(number)
        except (ChecksumError, OSError):
            for piece in read_segment(disk, number).pieces:
                dead.update(piece.rows.handles)
    return dead


def read_segment(disk: Disk, number: int) -> Found:
    """Return the whole records of a segment; of one that was being written, cut the torn end off.

    A file that cannot be read at all has no records.
    """
    found = Found(number)
    try:
        fd = disk.open(number)
    except OSError:
        return found
    try:
        length = os.fstat(fd).st_size
        found.file_bytes = length
        try:
            found.pieces = _read_closed(fd, length)
        except (ChecksumError, ColdDiskError):
            _scan(disk, fd, found)
    except OSError:
        found.pieces = []
    finally:
        disk.release(fd)
        os.close(fd)
    return found


def _read_closed(fd: int, length: int) -> list[IndexRows]:
    if length < GRANULE_BYTES or length % GRANULE_BYTES:
        raise ChecksumError("the segment has no trailer", field="cold_dir")
    trailer = scratch_buffer()[:GRANULE_BYTES]
    read_exactly(fd, [trailer], length - GRANULE_BYTES)
    start, size, announced = read_trailer(trailer)
    if start % GRANULE_BYTES or start + padded(size) + GRANULE_BYTES != length:
        raise ChecksumError("the segment's trailer contradicts its length", field="cold_dir")
    if not size:
        return []
    data = memoryview(mmap.mmap(-1, padded(size)))
    read_exactly(fd, [data], start)
    return read_rows(data[:size], announced)


def _scan(disk: Disk, fd: int, found: Found) -> None:
    records: list[tuple[int, Record]] = []
    at, end = 0, found.file_bytes // GRANULE_BYTES * GRANULE_BYTES
    while at < end:
        try:
            record = _read_header_at(fd, at, end)
        except (ChecksumError, ColdDiskError):
            break
        size = record.granules * GRANULE_BYTES
        if at + size > end:
            break
        granule = at // GRANULE_BYTES
        if _is_whole(disk, Place(found.number, granule, record.granules), record):
            records.append((granule, record))
        else:
            found.corrupt += 1
        at += size
    found.torn_bytes = found.file_bytes - at
    found.pieces = rows_of(records)
    _close(disk, found, at, records)


def _read_header_at(fd: int, at: int, end: int) -> Record:
    data = scratch_buffer()[:GRANULE_BYTES]
    read_exactly(fd, [data], at)
    size = padded(header_length(data))
    if size > GRANULE_BYTES:
        data = scratch_buffer()[: min(size, end - at)]
        read_exactly(fd, [data], at)
    return read_header(data)


def _is_whole(disk: Disk, place: Place, record: Record) -> bool:
    total = sum(map(padded, record.part_bytes))
    memory = memoryview(mmap.mmap(-1, max(total, GRANULE_BYTES)))
    targets, start = [], 0
    for size in record.part_bytes:
        targets.append(memory[start : start + size])
        start += padded(size)
    return read_records(disk, [Wanted(place, record, targets)]) == [None]


def _close(disk: Disk, found: Found, end: int, records: list[tuple[int, Record]]) -> None:
    """Cut a scanned file after its last record and give it an index, so that it is read once."""
    try:
        fd = disk.open(found.number, is_writer=True)
    except OSError:
        return  # it is scanned again at the next start
    before = found.file_bytes
    try:
        os.ftruncate(fd, end)
        headers = [
            (granule, describe(record.block, record.sequence)[1]) for granule, record in records
        ]
        found.file_bytes = write_footer(disk, fd, end, headers)
    except OSError:
        found.file_bytes = os.fstat(fd).st_size
    finally:
        found.grown_bytes = found.file_bytes - before
        os.close(fd)


def write_footer(disk: Disk, fd: int, end: int, headers: list[tuple[int, bytes]]) -> int:
    """Write the index of a segment whose records end at byte `end`; return the file's length.

    Raises:
        OSError: the kernel refuses.
    """
    index = pack_index(headers)
    size = padded(len(index))
    memory = memoryview(mmap.mmap(-1, size + GRANULE_BYTES))
    memory[: len(index)] = index
    memory[size:] = pack_trailer(end, index, len(headers))
    write_all(fd, [memory], end)
    disk.sync(fd)
    return end + size + GRANULE_BYTES
