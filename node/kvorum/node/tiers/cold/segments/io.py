"""Blocking segment file I/O that bypasses the page cache. It runs in a drive's `IoThreads`.

With `O_DIRECT`, bytes move between file and arena without a copy. Without it, files are dropped
from the page cache after each use.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import mmap
import os
import threading
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import numpy as np

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError
from kvorum.node.tiers.cold.segments.format import Record, header_length, padded
from kvorum.node.tiers.cold.segments.threads import report_progress, transfer
from kvorum.node.tiers.errors import ColdDiskError, disk_error
from kvorum.node.tiers.parts import check_part, copy, verify_sums
from kvorum.node.tiers.settings import GRANULE_BYTES
from kvorum.system.ballast import Ballast
from kvorum.system.files import NO_SPACE_ERRNOS, punch_hole, read_all, sync_path, write_all

if TYPE_CHECKING:
    from kvorum.offload import Offloader

SCRATCH_BYTES: Final = 1 << 20
_DIRECT: Final = getattr(os, "O_DIRECT", 0)
_MEMORY_ALIGNMENT: Final = 512
"""Alignment of direct I/O buffers: arena blocks are 512-byte aligned, not page aligned."""
_local: Final = threading.local()
LOCK_FILE: Final = "lock"
_PROBE_FILE: Final = "direct.probe"
_STAT_BLOCK_BYTES: Final = 512
_SYNC_BYTES: Final = 1 << 20
"""A sync may take as long as a transfer of this size."""


def supports_direct_io(directory: Path) -> bool:
    """Probe whether `O_DIRECT` works in a directory with arena-aligned memory."""
    try:
        SegmentDirectory(directory, is_direct=True).probe(GRANULE_BYTES)
    except OSError as error:
        if error.errno in NO_SPACE_ERRNOS | {errno.EINVAL, errno.EOPNOTSUPP, errno.EFAULT}:
            return False
        raise
    return bool(_DIRECT)


class SegmentDirectory:
    """The files of one directory, opened with `O_DIRECT` if `is_direct`. Methods raise `OSError`.

    No segment stays open between calls, so a drive that has failed can be unmounted.

    Attributes:
        ballast: space for the removal of records from a full drive.
    """

    def __init__(self, directory: Path, *, is_direct: bool, ballast_bytes: int = 0) -> None:
        self.ballast = Ballast(directory, ballast_bytes)
        self.directory = directory
        self.is_direct = is_direct

    @property
    def _flags(self) -> int:
        return os.O_CLOEXEC | (_DIRECT if self.is_direct else 0)

    def path(self, number: int) -> Path:
        """Return the path of a segment."""
        return self.directory / f"{number:012x}.seg"

    def tombstone_path(self, number: int) -> Path:
        """Return the path of a segment's tombstone file."""
        return self.directory / f"{number:012x}.dead"

    def check_present(self) -> None:
        """Raise if the drive was unmounted, which may leave an empty directory of the same name."""
        (self.directory / LOCK_FILE).stat()

    def create(self, number: int) -> None:
        """Durably create an empty segment."""
        self.check_present()
        os.close(os.open(self.path(number), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        sync_path(self.directory)

    def open(self, number: int) -> int:
        """Open a segment for reading."""
        return os.open(self.path(number), os.O_RDONLY | self._flags)

    @contextlib.contextmanager
    def writing(self, number: int) -> Iterator[int]:
        """Open a segment for reading and writing."""
        fd = os.open(self.path(number), os.O_RDWR | self._flags)
        try:
            yield fd
        finally:
            os.close(fd)

    def truncate(self, number: int, length_bytes: int) -> None:
        """Durably shorten a segment."""
        with self.writing(number) as fd:
            os.ftruncate(fd, length_bytes)
            self.sync(fd)

    def unlink(self, number: int) -> None:
        """Remove a segment, and only then its tombstones."""
        self.path(number).unlink(missing_ok=True)
        self.tombstone_path(number).unlink(missing_ok=True)
        report_progress()

    def sync(self, fd: int) -> None:
        """Sync a file and drop it from the page cache."""
        with transfer(_SYNC_BYTES):
            os.fdatasync(fd)
        self.release(fd)

    def release(self, fd: int) -> None:
        """Drop a buffered file from the page cache."""
        if not self.is_direct:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def measure(self) -> tuple[int, int]:
        """Return the file system's size and free bytes; raise if it is absent or read-only."""
        self.check_present()
        self.ballast.refill()  # first, so that its space does not count as free
        usage = os.statvfs(self.directory)
        if usage.f_flag & os.ST_RDONLY:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        # As in `df`, blocks that are reserved for root are neither used nor free.
        blocks = usage.f_blocks - usage.f_bfree + usage.f_bavail
        return blocks * usage.f_frsize, usage.f_bavail * usage.f_frsize

    def probe(self, size_bytes: int) -> None:
        """Write, sync, read and remove a file of whole granules."""
        path = self.directory / _PROBE_FILE
        memory = memoryview(mmap.mmap(-1, _MEMORY_ALIGNMENT + size_bytes))[_MEMORY_ALIGNMENT:]
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | self._flags, 0o600)
            try:
                write_exactly(fd, [memory], 0)
                self.sync(fd)
                os.preadv(fd, [memory], 0)
            finally:
                os.close(fd)
        finally:
            path.unlink(missing_ok=True)


def write_exactly(fd: int, views: Sequence[memoryview], offset: int) -> None:
    """Write `views` to a segment file."""
    with transfer(sum(view.nbytes for view in views)):
        write_all(fd, views, offset)


def read_exactly(fd: int, views: Sequence[memoryview], offset: int) -> None:
    """Fill `views` from a segment file, raising `ColdDiskError` if it is truncated."""
    try:
        with transfer(sum(view.nbytes for view in views)):
            read_all(fd, views, offset)
    except EOFError as error:
        raise ColdDiskError(f"truncated segment file: {error}", field="cold_dir") from error


def is_aligned(view: memoryview) -> bool:
    """Return whether direct I/O can start at the view's first byte."""
    address: int = np.frombuffer(view, np.uint8).__array_interface__["data"][0]
    return address % _MEMORY_ALIGNMENT == 0


def decode(data: memoryview, raw: memoryview, offloader: Offloader | None) -> None:
    """See `warm_codec.decode`, which is imported only now because the codecs take memory."""
    importlib.import_module("kvorum.node.tiers.warm_codec").decode(data, raw, offloader)


class AlignedWriter:
    """Buffers sequential writes to a file and issues them in few aligned calls.

    `offset`, the position of the next byte, starts on a granule. `scratch` is aligned memory of
    whole granules for the data that must be copied.
    """

    def __init__(self, fd: int, offset: int, scratch: memoryview) -> None:
        self._fd = fd
        self.offset = offset
        self._start = offset
        self._scratch = scratch
        self._used = 0
        self._run = 0
        self._views: list[memoryview] = []

    @property
    def buffered_bytes(self) -> int:
        """What `flush` would write."""
        return self.offset - self._start

    def put(self, data: memoryview) -> None:
        """Append a copy of `data`."""
        while data.nbytes:
            room = self._scratch[self._used : self._used + data.nbytes]
            copy(room, data[: room.nbytes])
            self._take(room)
            data = data[room.nbytes :]

    def pad(self) -> None:
        """Pad with zeros to the next granule."""
        missing = -self.offset % GRANULE_BYTES
        if missing:
            self.put(memoryview(bytes(missing)))

    def put_zero_copy(self, data: memoryview) -> None:
        """Append a part, without copying if it is aligned; it must not change until `flush`.

        A partial last granule is copied, because the memory after the part belongs to other blocks.
        """
        whole = data.nbytes // GRANULE_BYTES * GRANULE_BYTES
        if whole and is_aligned(data):
            self._end_run()
            self._views.append(data[:whole])
            self.offset += whole
            data = data[whole:]
        self.put(data)
        self.pad()

    def flush(self) -> None:
        """Write the buffered data."""
        self._end_run()
        write_exactly(self._fd, self._views, self._start)
        self._views, self._used, self._run, self._start = [], 0, 0, self.offset

    def rewind(self, offset: int) -> None:
        """Discard everything from `offset` on and truncate the file.

        Recovery could mistake leftover payload for a record.
        """
        self.pad()
        self.flush()
        os.ftruncate(self._fd, offset)
        self.offset = self._start = offset

    def _take(self, room: memoryview) -> None:
        self._used += room.nbytes
        self.offset += room.nbytes
        if self._used == self._scratch.nbytes:
            self.flush()

    def _end_run(self) -> None:
        """Emit consecutive copies as one view, because direct I/O needs aligned buffers."""
        if self._run < self._used:
            self._views.append(self._scratch[self._run : self._used])
            self._run = self._used


class RecordLocation(NamedTuple):
    """Location of a record: segment number, first granule and length in granules."""

    segment: int
    granule: int
    granules: int


class PayloadSource(Protocol):
    """Supplies the payload of a record being written."""

    @property
    def unverified(self) -> Sequence[memoryview]:
        """The parts, unless `feed` verifies them. Another thread does so beside `feed`."""

    def feed(self, record: Record, target: AlignedWriter) -> None:
        """Append the payload; each part starts on a granule unless it is inline.

        Raises:
            ChecksumError: the payload is corrupt.
            ColdStoreError: it cannot be read.
            OSError: the write fails.
        """


class MemorySource:
    """Payload in memory, one view per part; it must not change until the write ends."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        self.unverified = self._parts = parts

    def feed(self, record: Record, target: AlignedWriter) -> None:
        """See `PayloadSource`."""
        sizes = tuple([data.nbytes for data in self._parts])
        if sizes != record.part_bytes:  # a scan of the file would not find the next record
            raise ChecksumError(
                f"part size mismatch: expected {record.part_bytes}, got {sizes}", field="cold_dir"
            )
        put = target.put if record.is_inline else target.put_zero_copy
        for data in self._parts:
            put(data)


class DecodingSource:
    """Payload in memory that the warm tier has compressed, for an uncompressed record."""

    unverified = ()

    def __init__(self, parts: Sequence[memoryview], offloader: Offloader | None = None) -> None:
        self._parts = parts
        self._offloader = offloader

    def feed(self, record: Record, target: AlignedWriter) -> None:
        """See `PayloadSource`."""
        for data, (sizes, sums) in zip(self._parts, record.frames, strict=True):
            raw = np.empty(sum(sizes), np.uint8).data
            decode(data, raw, self._offloader)
            check_part(raw, sizes, sums, self._offloader)
            target.put(raw)
            if not record.is_inline:
                target.pad()


class FileSource:
    """Payload of the same record in another segment file."""

    unverified = ()

    def __init__(self, disk: SegmentDirectory, place: RecordLocation) -> None:
        self._disk = disk
        self._place = place

    def feed(self, record: Record, target: AlignedWriter) -> None:
        """See `PayloadSource`."""
        try:
            fd = self._disk.open(self._place.segment)
        except OSError as error:
            raise disk_error(error, "read a record") from error
        try:
            self._copy(fd, record, target)
        finally:
            self._disk.release(fd)
            os.close(fd)

    def _copy(self, fd: int, record: Record, target: AlignedWriter) -> None:
        base = self._place.granule * GRANULE_BYTES
        scratch = scratch_buffer()
        parts = zip(record.offsets, record.part_bytes, record.frames, strict=True)
        for offset, size, (sizes, sums) in parts:
            actual = FrameSums(sizes)
            first = offset // GRANULE_BYTES * GRANULE_BYTES
            skip = offset - first
            for at in range(0, padded(skip + size), SCRATCH_BYTES):
                run = scratch[: min(SCRATCH_BYTES, padded(skip + size) - at)]
                _read_run(fd, run, base + first + at)
                data = run[max(skip - at, 0) : min(run.nbytes, skip + size - at)]
                actual.update(data)
                target.put(data)
            verify_sums(actual, sums)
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


def erase_records(disk: SegmentDirectory, number: int, places: Sequence[RecordLocation]) -> int:
    """Durably erase the payload of records; return the bytes of all holes in their file."""
    with disk.writing(number) as fd:
        before = os.fstat(fd)
        for place in places:
            disk.ballast.with_room(partial(_erase, fd, place))
        with contextlib.suppress(PermissionError):  # only the file's owner may set its times
            os.utime(fd, ns=(before.st_atime_ns, before.st_mtime_ns))  # they order the evictions
        disk.sync(fd)
        return hole_bytes(os.fstat(fd))


def hole_bytes(status: os.stat_result) -> int:
    """Return how much of a file's length occupies no space."""
    return max(status.st_size - status.st_blocks * _STAT_BLOCK_BYTES, 0)


def _erase(fd: int, place: RecordLocation) -> None:
    start = place.granule * GRANULE_BYTES
    end = start + place.granules * GRANULE_BYTES
    first = scratch_buffer()[:GRANULE_BYTES]
    try:
        read_exactly(fd, [first], start)
        header_bytes = header_length(first)
    except (ChecksumError, ColdDiskError):  # a corrupt header is of no use
        header_bytes = 0
    if place.granules == 1:
        first[header_bytes:] = bytes(first[header_bytes:].nbytes)
        write_exactly(fd, [first], start)
        return
    start += padded(header_bytes)
    if start < end and not punch_hole(fd, start, end - start):
        zeros = memoryview(mmap.mmap(-1, SCRATCH_BYTES))
        for offset in range(start, end, SCRATCH_BYTES):
            write_exactly(fd, [zeros[: end - offset]], offset)
