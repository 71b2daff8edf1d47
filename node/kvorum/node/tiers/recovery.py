"""Start: what the segment files hold after whatever happened to the process that wrote them.

Of a file that was closed only the index is read. The file that was being written has no index: it
is read record by record, and a record counts if header and payload have their checksums. What
follows the last whole record is cut off. Nothing is ever searched for inside of payload, which
may look like anything.
"""

from __future__ import annotations

import mmap
import os
from dataclasses import dataclass, field
from pathlib import Path

from kvorum.core.errors import ChecksumError
from kvorum.node.storage.files import write_all
from kvorum.node.tiers.errors import ColdDiskError
from kvorum.node.tiers.files import Disk, padded, read_exactly
from kvorum.node.tiers.footers import pack_index, pack_trailer, read_trailer
from kvorum.node.tiers.graves import Graves, numbered
from kvorum.node.tiers.indexrows import IndexRows, read_rows, rows_of
from kvorum.node.tiers.records import Record, describe, header_length, read_header
from kvorum.node.tiers.settings import GRANULE_BYTES
from kvorum.node.tiers.transfers import Place, Wanted, read_records, scratch_buffer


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
