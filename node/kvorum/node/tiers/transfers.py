"""One record between arena and file, or between two files: what the tier's threads carry out."""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.node.engine.events import ReplicaBlock
from kvorum.node.tiers.errors import disk_error
from kvorum.node.tiers.files import (
    SCRATCH_BYTES,
    Disk,
    FrameCheck,
    Gatherer,
    check_part,
    copy,
    is_aligned,
    padded,
    read_exactly,
)
from kvorum.node.tiers.records import Record, read_header
from kvorum.node.tiers.settings import GRANULE_BYTES

_local: Final = threading.local()


@dataclass(frozen=True, slots=True)
class Place:
    """Where a record lies: the file's number, first granule and granules."""

    segment: int
    granule: int
    granules: int


class Source(Protocol):
    """Where the payload of a record comes from that is to be written."""

    def feed(self, record: Record, target: Gatherer) -> None:
        """Hand the payload over, part by part, each from a granule on unless it is inline.

        Raises:
            ChecksumError: it is not what the record announces.
            ColdStoreError: it cannot be read.
            OSError: the kernel refuses to write.
        """


class MemorySource:
    """Payload in memory: one view a part, the same until the write is done."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        self._parts = parts

    def feed(self, record: Record, target: Gatherer) -> None:
        """See `Source`."""
        block = record.block
        for data, sizes, sums in zip(
            self._parts, block.frame_sizes, block.frame_crc32c, strict=True
        ):
            check_part(data, sizes, sums)
            if record.is_inline:
                target.put(data)
            else:
                target.lend(data)


class FileSource:
    """Payload of the same record in another segment file."""

    def __init__(self, disk: Disk, place: Place) -> None:
        self._disk = disk
        self._place = place

    def feed(self, record: Record, target: Gatherer) -> None:
        """See `Source`."""
        try:
            fd = self._disk.open(self._place.segment)
        except OSError as error:
            raise disk_error(error, "read a record") from error
        try:
            self._copy(fd, record, target)
        finally:
            self._disk.release(fd)
            os.close(fd)

    def _copy(self, fd: int, record: Record, target: Gatherer) -> None:
        base = self._place.granule * GRANULE_BYTES
        block, scratch = record.block, scratch_buffer()
        parts = zip(
            record.offsets, record.part_bytes, block.frame_sizes, block.frame_crc32c, strict=True
        )
        for offset, size, sizes, sums in parts:
            check = FrameCheck(sizes, sums)
            first = offset // GRANULE_BYTES * GRANULE_BYTES
            skip = offset - first
            for at in range(0, padded(skip + size), SCRATCH_BYTES):
                run = scratch[: min(SCRATCH_BYTES, padded(skip + size) - at)]
                _read_run(fd, run, base + first + at)
                data = run[max(skip - at, 0) : min(run.nbytes, skip + size - at)]
                check.feed(data)
                target.put(data)
            check.finish()
            if not record.is_inline:
                target.pad()


def _read_run(fd: int, run: memoryview, offset: int) -> None:
    try:
        read_exactly(fd, [run], offset)
    except OSError as error:
        raise disk_error(error, "read a record") from error


def scratch_buffer() -> memoryview:
    """Return the thread's own aligned buffer of `SCRATCH_BYTES`."""
    found: memoryview | None = getattr(_local, "scratch", None)
    if found is None:
        found = _local.scratch = memoryview(mmap.mmap(-1, SCRATCH_BYTES))
    return found


class Wanted(NamedTuple):
    """A record to read: where it lies, what it must be, and one view a part to read it into."""

    place: Place
    expected: Record
    targets: Sequence[memoryview]


def read_records(disk: Disk, wanted: Sequence[Wanted]) -> list[KvorumError | OSError | None]:
    """Read records and check headers and payloads; return None or what is wrong for each.

    A `ChecksumError` if it is not the record that is expected or a bit of it is wrong, a
    `ColdDiskError` if the file ends before that, an `OSError` if the kernel refuses.
    """
    files: dict[int, int] = {}
    try:
        return [_try_read(disk, files, one) for one in wanted]
    finally:
        for fd in files.values():
            disk.release(fd)
            os.close(fd)


def _try_read(disk: Disk, files: dict[int, int], one: Wanted) -> KvorumError | OSError | None:
    number = one.place.segment
    try:
        if number not in files:
            files[number] = disk.open(number)
        found = _read(files[number], one.place, one.expected, one.targets)
        expected = one.expected
        is_same = found.sequence == expected.sequence
        if not is_same or _identity(found.block) != _identity(expected.block):
            raise ChecksumError("the file holds another record than expected", field="cold_dir")
        block = found.block
        for data, sizes, sums in zip(
            one.targets, block.frame_sizes, block.frame_crc32c, strict=True
        ):
            check_part(data, sizes, sums)
    except (KvorumError, OSError) as error:
        return error
    return None


def _identity(block: ReplicaBlock) -> tuple[object, ...]:
    """Return what names a block's bytes; its clock may have moved on since it was written."""
    codecs = block.codecs if any(block.codecs) else ()
    frames = (block.frame_sizes, block.frame_crc32c, codecs)
    return (block.namespace, block.fingerprint_digest, block.key, block.group, *frames)


def _read(fd: int, place: Place, expected: Record, targets: Sequence[memoryview]) -> Record:
    base = place.granule * GRANULE_BYTES
    header = scratch_buffer()[: padded(expected.header_bytes)]
    if expected.is_inline:
        read_exactly(fd, [header], base)
        for target, offset in zip(targets, expected.offsets, strict=True):
            copy(target, header[offset : offset + target.nbytes])
        return read_header(header)
    if _fits_one_read(expected, targets):
        _read_at_once(fd, base, header, targets)
        return read_header(header)
    read_exactly(fd, [header], base)
    found = read_header(header)
    for target, offset in zip(targets, expected.offsets, strict=True):
        _read_by_copy(fd, base + offset, target)
    return found


def _fits_one_read(expected: Record, targets: Sequence[memoryview]) -> bool:
    scratch = padded(expected.header_bytes) + GRANULE_BYTES * len(targets)
    return scratch <= SCRATCH_BYTES and all(map(is_aligned, targets))


def _read_at_once(fd: int, base: int, header: memoryview, targets: Sequence[memoryview]) -> None:
    """Read header and parts with one call; only the last granule of each part is copied."""
    scratch, used = scratch_buffer(), header.nbytes
    views, tails = [header], []
    for target in targets:
        whole = target.nbytes // GRANULE_BYTES * GRANULE_BYTES
        views.append(target[:whole])
        if whole < target.nbytes:
            tail = scratch[used : used + GRANULE_BYTES]
            used += GRANULE_BYTES
            views.append(tail)
            tails.append((target[whole:], tail))
    read_exactly(fd, views, base)
    for rest, tail in tails:
        copy(rest, tail[: rest.nbytes])


def _read_by_copy(fd: int, offset: int, target: memoryview) -> None:
    scratch = scratch_buffer()
    for at in range(0, target.nbytes, SCRATCH_BYTES):
        piece = target[at : at + SCRATCH_BYTES]
        run = scratch[: padded(piece.nbytes)]
        read_exactly(fd, [run], offset + at)
        copy(piece, run[: piece.nbytes])
