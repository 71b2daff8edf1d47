"""Opens a drive's directory and recovers its segment files. All functions block.

For a closed file only the index is read. A file without an index is scanned record by record with
all checksums verified, and truncated after the last complete record. The scan never searches within
payload, which could imitate a header.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import re
import stat
import weakref
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum.core.errors import ChecksumError
from kvorum.node.tiers.cold.segments.format import (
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
from kvorum.node.tiers.cold.segments.io import (
    LOCK_FILE,
    RecordLocation,
    SegmentDirectory,
    erase_records,
    hole_bytes,
    read_exactly,
    scratch_buffer,
    write_exactly,
)
from kvorum.node.tiers.cold.segments.reader import ReadRequest, read_records
from kvorum.node.tiers.cold.segments.removals import ERASED, TOMBSTONE_BYTES, read_tombstones
from kvorum.node.tiers.cold.segments.threads import report_progress
from kvorum.node.tiers.errors import EXHAUSTED_ERRNOS, ColdDiskError, DirectoryInUseError
from kvorum.node.tiers.settings import GRANULE_BYTES
from kvorum.system.files import sync_path

# a sequence number holds 31 bits of segment number
_NUMBER: Final = re.compile(r"0{4}[0-7][0-9a-f]{7}")


class DirectoryLock:
    """Creates and locks a directory until `release`, or until it is garbage collected.

    Raises:
        DirectoryInUseError: another process holds the lock.
        OSError: the directory is unusable.
    """

    def __init__(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self.release = weakref.finalize(self, _close_lock, fd)
        self.release.atexit = False
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            self.release()
            if not isinstance(error, BlockingIOError):
                raise
            raise DirectoryInUseError(
                f"cannot use the cold tier directory {directory}: {error.strerror}",
                field="cold_dir",
                hint="it must not be in use by another node",
            ) from error


def _close_lock(fd: int) -> None:
    with contextlib.suppress(OSError):  # the descriptor is closed even then
        os.close(fd)


@dataclass(slots=True)
class ExistingSegment:
    """What is known of a segment file before its index is read.

    Attributes:
        length_bytes: with its tombstone file.
        dead: the records that its tombstones drop, also their copies in other files.
        erased: those of them whose payload is erased.
        is_lost: whether its tombstones are unreadable, so that all its records are dead.
    """

    number: int
    length_bytes: int
    hole_bytes: int
    modified_ms: int
    dead: list[int] = field(default_factory=list)
    erased: set[int] = field(default_factory=set)
    is_lost: bool = False


def existing_segments(disk: SegmentDirectory) -> list[ExistingSegment]:
    """List the segments with their tombstones."""
    numbers = _file_numbers(disk.directory, ".seg")
    for orphan in _file_numbers(disk.directory, ".dead") - numbers:  # its number may be reused
        disk.tombstone_path(orphan).unlink()
    return [_existing(disk, number) for number in sorted(numbers, reverse=True)]


def has_segments(directory: Path) -> bool:
    """Return whether a directory exists and has segments."""
    try:
        return bool(_file_numbers(directory, ".seg"))
    except (FileNotFoundError, NotADirectoryError):
        return False


def remove_segments(disk: SegmentDirectory) -> int:
    """Durably remove all segments; return how many there were."""
    numbers = _file_numbers(disk.directory, ".seg")
    for number in numbers:
        disk.unlink(number)
    sync_path(disk.directory)
    return len(numbers)


def _file_numbers(directory: Path, suffix: str) -> set[int]:
    """Return the numbers of the store's files with `suffix`, ignoring foreign files."""
    numbers = set()
    for path in directory.iterdir():  # `glob` would hide an I/O error
        is_own = path.suffix == suffix and _NUMBER.fullmatch(path.stem)
        if is_own and stat.S_ISREG(path.lstat().st_mode):
            numbers.add(int(path.stem, 16))
        report_progress()
    return numbers


def _existing(disk: SegmentDirectory, number: int) -> ExistingSegment:
    report_progress()
    status = disk.path(number).stat()
    modified_ms = status.st_mtime_ns // 1_000_000
    found = ExistingSegment(number, status.st_size, hole_bytes(status), modified_ms)
    try:
        found.dead = read_tombstones(disk, number)
    except (ChecksumError, OSError):
        found.is_lost = True
        for piece in read_segment(disk, number).pieces:
            found.dead += piece.rows.handles
        return found
    found.length_bytes += len(found.dead) * TOMBSTONE_BYTES
    marks = [at for at, sequence in enumerate(found.dead) if sequence == ERASED]
    found.erased = set(found.dead[: max(marks, default=0)])
    return found


@dataclass(slots=True)
class RecoveredSegment:
    """The recovered contents of a segment file.

    Attributes:
        grown_bytes: size change from adding an index or truncating a torn tail.
        pieces: its records in file order.
        torn_bytes: bytes truncated.
        corrupt: the records that were skipped because their payload is corrupt or erased.
        error: why the file is unreadable.
    """

    number: int
    file_bytes: int = 0
    grown_bytes: int = 0
    pieces: list[IndexRows] = field(default_factory=list)
    torn_bytes: int = 0
    corrupt: dict[int, RecordLocation] = field(default_factory=dict)
    error: OSError | None = None


def read_segment(disk: SegmentDirectory, number: int) -> RecoveredSegment:
    """Return a segment's intact records, repairing an unclosed file; none if it is unreadable."""
    found = RecoveredSegment(number)
    try:
        _recover(disk, found)
    except OSError as error:
        found.pieces = []
        found.error = error
    return found


def _recover(disk: SegmentDirectory, found: RecoveredSegment) -> None:
    fd = disk.open(found.number)
    try:
        found.file_bytes = os.fstat(fd).st_size
        try:
            found.pieces = _read_closed(fd, found.file_bytes)
        except (ChecksumError, ColdDiskError):
            _scan(disk, fd, found)
        disk.release(fd)
    finally:
        os.close(fd)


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
        place = RecordLocation(found.number, at // GRANULE_BYTES, record.granules)
        if _is_intact(disk, place, record):
            records.append((place.granule, record))
        else:
            found.corrupt[record.sequence] = place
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
    (outcome,) = read_records(disk, [ReadRequest(place, record, targets)])
    if isinstance(outcome, OSError) and outcome.errno in EXHAUSTED_ERRNOS:
        raise outcome
    return outcome is None


def _close(
    disk: SegmentDirectory, found: RecoveredSegment, end: int, records: list[tuple[int, Record]]
) -> None:
    """Truncate a scanned file and append an index, so that it is scanned only once."""
    before = found.file_bytes
    headers = [
        (granule, pack_record(record.block, record.sequence, record.recoded)[1])
        for granule, record in records
    ]
    try:
        # The index omits these, so they could not be found again.
        erase_records(disk, found.number, list(found.corrupt.values()))
        with disk.writing(found.number) as fd:
            os.ftruncate(fd, end)
            found.file_bytes = write_footer(disk, fd, end, headers)
    except OSError:  # it is scanned again at the next start
        found.file_bytes = disk.path(found.number).stat().st_size
    found.grown_bytes = found.file_bytes - before


def write_footer(
    disk: SegmentDirectory, fd: int, end: int, headers: list[tuple[int, bytes]]
) -> int:
    """Write and sync the index and trailer at byte `end`; return the file's length."""
    index = pack_index(headers)
    size = padded(len(index))
    memory = memoryview(mmap.mmap(-1, size + GRANULE_BYTES))
    memory[: len(index)] = index
    memory[size:] = pack_trailer(end, index, len(headers))
    write_exactly(fd, [memory], end)
    disk.sync(fd)
    return end + size + GRANULE_BYTES
