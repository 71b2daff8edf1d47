"""Crash recovery of segment files, and the tombstones that keep dropped records dead.

For a closed file only the index is read. A file without an index is scanned record by record with
all checksums verified, and truncated after the last complete record. The scan never searches within
payload, which could imitate a header.
"""

from __future__ import annotations

import mmap
import os
import re
import stat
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
    header_length,
    pack_index,
    pack_record,
    pack_trailer,
    padded,
    read_header,
    read_rows,
    read_trailer,
    rows_of,
)
from kvorum.node.tiers.cold.io import (
    ReadRequest,
    RecordLocation,
    SegmentDirectory,
    read_exactly,
    read_records,
    scratch_buffer,
)
from kvorum.node.tiers.errors import ColdDiskError
from kvorum.node.tiers.settings import GRANULE_BYTES

_TOMBSTONE: Final = struct.Struct("<QI")  # sequence number, low 32 bits of the segment number
TOMBSTONE_BYTES: Final = _TOMBSTONE.size + CRC_BYTES
_OPEN_MAX: Final = 32
# a sequence number holds 31 bits of segment number
_NUMBER: Final = re.compile(r"0{4}[0-7][0-9a-f]{7}")


class SegmentTombstones:
    """One tombstone file per segment, removed together with it.

    A tombstone is one 16-byte write made when the copy is dropped, so it survives a process crash.
    The sync follows within milliseconds, and deletes are not acknowledged before it.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._open: OrderedDict[int, RecordLog] = OrderedDict()
        self._dirty: set[int] = set()

    @property
    def dirty(self) -> bool:
        """Whether a tombstone is not durable yet."""
        return bool(self._dirty)

    def path(self, segment: int) -> Path:
        """Return the path of a segment's tombstone file."""
        return self._directory / f"{segment:012x}.dead"

    def append_tombstone(self, segment: int, sequence: int) -> None:
        """Append a tombstone; raise `OSError` on a failed or short write."""
        self._log(segment).append((sequence, segment & 0xFFFFFFFF))
        self._dirty.add(segment)

    def take_dirty(self) -> list[Path]:
        """Return the files that need a sync, and mark them clean."""
        found = [self.path(segment) for segment in self._dirty]
        self._dirty.clear()
        return found

    def read(self, segment: int) -> set[int]:
        """Return the sequence numbers of a segment's dead records.

        Raises:
            ChecksumError: a tombstone is corrupt, so any record may be dead.
            OSError: the file cannot be read.
        """
        try:
            records = list(read_log(self.path(segment), _TOMBSTONE))
        except FileNotFoundError:
            return set()
        found = set()
        for record in records:
            if record is None:
                raise ChecksumError(f"corrupt tombstone in segment {segment}", field="cold_dir")
            sequence, owner = record
            if owner != segment & 0xFFFFFFFF:
                raise ChecksumError(
                    f"tombstone segment mismatch: expected {segment}, got {owner}", field="cold_dir"
                )
            found.add(sequence)
        return found

    def remove_orphans(self, segments: Collection[int]) -> None:
        """Remove the tombstone files of absent segments, whose numbers may be reused."""
        for number in file_numbers(self._directory, ".dead"):
            if number not in segments:
                self.path(number).unlink()

    def forget(self, segment: int) -> None:
        """Close the tombstone file of a removed segment."""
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


def file_numbers(directory: Path, suffix: str) -> list[int]:
    """Return the numbers of the store's files with `suffix`, ignoring foreign files."""
    return [
        int(path.stem, 16)
        for path in directory.glob(f"*{suffix}")
        if _NUMBER.fullmatch(path.stem) and stat.S_ISREG(path.lstat().st_mode)
    ]


@dataclass(slots=True)
class RecoveredSegment:
    """The recovered contents of a segment file.

    Attributes:
        grown_bytes: size change from adding an index or truncating a torn tail.
        pieces: its records in file order.
        torn_bytes: bytes truncated.
        corrupt: records skipped because their payload is corrupt.
    """

    number: int
    file_bytes: int = 0
    grown_bytes: int = 0
    pieces: list[IndexRows] = field(default_factory=list)
    torn_bytes: int = 0
    corrupt: int = 0


def segment_numbers(directory: Path) -> list[int]:
    """Return the segment numbers in a directory, newest first."""
    return sorted(file_numbers(directory, ".seg"), reverse=True)


def dead_sequences(
    disk: SegmentDirectory, tombstones: SegmentTombstones, numbers: list[int]
) -> set[int]:
    """Return the sequence numbers of all records with a tombstone in any segment.

    If a tombstone file is unreadable, all records of its segment count as dead, including copies
    made by compaction.
    """
    dead: set[int] = set()
    for number in numbers:
        try:
            dead |= tombstones.read(number)
        except (ChecksumError, OSError):
            for piece in read_segment(disk, number).pieces:
                dead.update(piece.rows.handles)
    return dead


def read_segment(disk: SegmentDirectory, number: int) -> RecoveredSegment:
    """Return a segment's intact records, repairing an unclosed file; none if it is unreadable."""
    found = RecoveredSegment(number)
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
        raise ChecksumError("segment has no trailer", field="cold_dir")
    trailer = scratch_buffer()[:GRANULE_BYTES]
    read_exactly(fd, [trailer], length - GRANULE_BYTES)
    start, size, expected_crc = read_trailer(trailer)
    if start % GRANULE_BYTES or start + padded(size) + GRANULE_BYTES != length:
        raise ChecksumError(
            f"segment trailer does not match the file length of {length} bytes", field="cold_dir"
        )
    if not size:
        return []
    data = memoryview(mmap.mmap(-1, padded(size)))
    read_exactly(fd, [data], start)
    return read_rows(data[:size], expected_crc)


def _scan(disk: SegmentDirectory, fd: int, found: RecoveredSegment) -> None:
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
        if _is_intact(disk, RecordLocation(found.number, granule, record.granules), record):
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


def _is_intact(disk: SegmentDirectory, place: RecordLocation, record: Record) -> bool:
    total = sum(map(padded, record.part_bytes))
    memory = memoryview(mmap.mmap(-1, max(total, GRANULE_BYTES)))
    targets, start = [], 0
    for size in record.part_bytes:
        targets.append(memory[start : start + size])
        start += padded(size)
    return read_records(disk, [ReadRequest(place, record, targets)]) == [None]


def _close(
    disk: SegmentDirectory, found: RecoveredSegment, end: int, records: list[tuple[int, Record]]
) -> None:
    """Truncate a scanned file and append an index, so that it is scanned only once."""
    try:
        fd = disk.open(found.number, is_writer=True)
    except OSError:
        return  # it is scanned again at the next start
    before = found.file_bytes
    try:
        os.ftruncate(fd, end)
        headers = [
            (granule, pack_record(record.block, record.sequence)[1]) for granule, record in records
        ]
        found.file_bytes = write_footer(disk, fd, end, headers)
    except OSError:
        found.file_bytes = os.fstat(fd).st_size
    finally:
        found.grown_bytes = found.file_bytes - before
        os.close(fd)


def write_footer(
    disk: SegmentDirectory, fd: int, end: int, headers: list[tuple[int, bytes]]
) -> int:
    """Write and sync the index and trailer at byte `end`; return the file's length."""
    index = pack_index(headers)
    size = padded(len(index))
    memory = memoryview(mmap.mmap(-1, size + GRANULE_BYTES))
    memory[: len(index)] = index
    memory[size:] = pack_trailer(end, index, len(headers))
    write_all(fd, [memory], end)
    disk.sync(fd)
    return end + size + GRANULE_BYTES
