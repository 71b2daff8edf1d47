"""Reading and writing the files of the cold tier past the page cache.

Everything here blocks and runs in the tier's threads; the system calls release the GIL. Where the
file system takes `O_DIRECT`, bytes move between file and arena without a copy and without a page
of cache; where it does not, what was written or read is dropped from the cache at once.

One record between arena and file, or between two files: what the tier's threads carry out.

The threads in which the tier reads and writes, so that the loop never waits for a disk.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Protocol, TypeVar

import numpy as np

from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.node.engine.events import ReplicaBlock
from kvorum.node.storage.files import read_all, sync_path, write_all
from kvorum.node.tiers.cold.format import Record, read_header
from kvorum.node.tiers.errors import ColdDiskError, disk_error
from kvorum.node.tiers.settings import GRANULE_BYTES

SCRATCH_BYTES: Final = 1 << 20
_DIRECT: Final = getattr(os, "O_DIRECT", 0)
_MEMORY_ALIGNMENT: Final = 512
"""Where memory for direct I/O may begin; blocks of the arena do, but not at pages."""
_CHECK_BYTES: Final = 1 << 20
_local: Final = threading.local()
T = TypeVar("T")


def padded(size: int) -> int:
    """Return `size` rounded up to whole granules."""
    return -(-size // GRANULE_BYTES) * GRANULE_BYTES


def takes_direct(folder: Path) -> bool:
    """Return whether the folder's file system takes `O_DIRECT`; tries it with a file.

    The memory begins where blocks of the arena may: not every disk takes that.
    """
    if not _DIRECT:
        return False
    path = folder / "direct.probe"
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | _DIRECT, 0o600)
    except OSError:
        return False
    try:
        memory = memoryview(mmap.mmap(-1, 2 * GRANULE_BYTES))[_MEMORY_ALIGNMENT:][:GRANULE_BYTES]
        return os.pwritev(fd, [memory], 0) == GRANULE_BYTES
    except OSError:
        return False
    finally:
        os.close(fd)
        path.unlink()


class Disk:
    """Opens the files of one folder.

    Args:
        folder: where they lie.
        is_direct: whether to bypass the page cache; see `takes_direct`.
    """

    def __init__(self, folder: Path, *, is_direct: bool) -> None:
        self.folder = folder
        self.is_direct = is_direct
        self._flags = os.O_CLOEXEC | (_DIRECT if is_direct else 0)

    def path(self, number: int) -> Path:
        """Return where segment `number` lies."""
        return self.folder / f"{number:012x}.seg"

    def open(self, number: int, *, is_writer: bool = False) -> int:
        """Open a segment file; a writer makes it, and the name survives a crash from then on.

        Raises:
            OSError: the kernel refuses.
        """
        if not is_writer:
            return os.open(self.path(number), os.O_RDONLY | self._flags)
        fd = os.open(self.path(number), os.O_RDWR | os.O_CREAT | self._flags, 0o600)
        try:
            sync_path(self.folder)
        except OSError:
            os.close(fd)
            raise
        return fd

    def sync(self, fd: int) -> None:
        """Make what was written durable, and keep it out of the page cache."""
        os.fdatasync(fd)
        self.release(fd)

    def release(self, fd: int) -> None:
        """Drop the file from the page cache if it goes there at all."""
        if not self.is_direct:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def read_exactly(fd: int, views: Sequence[memoryview], offset: int) -> None:
    """Fill `views` from a segment file, raising `ColdDiskError` if it is truncated."""
    try:
        read_all(fd, views, offset)
    except EOFError as error:
        raise ColdDiskError(f"truncated segment file: {error}", field="cold_dir") from error


def is_aligned(view: memoryview) -> bool:
    """Return whether direct I/O can start at the view's first byte."""
    address: int = np.frombuffer(view, np.uint8).__array_interface__["data"][0]
    return address % _MEMORY_ALIGNMENT == 0


def copy(target: memoryview, source: memoryview) -> None:
    """Copy bytes without the GIL."""
    np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(source, np.uint8))


class FrameCheck:
    """Compares the CRC-32C of a part's frames with the announced ones, piece by piece."""

    def __init__(self, sizes: Sequence[int], checksums: Sequence[int]) -> None:
        self._sizes = sizes
        self._checksums = checksums
        self._frame = 0
        self._seen = 0
        self._value = 0

    def feed(self, data: memoryview) -> None:
        """Take the next bytes of the part.

        Raises:
            ChecksumError: a frame is not what was announced.
        """
        while data.nbytes:
            piece = data[: min(self._sizes[self._frame] - self._seen, _CHECK_BYTES)]
            self._value = crc32c(piece, self._value)
            self._seen += piece.nbytes
            data = data[piece.nbytes :]
            if piece.nbytes == _CHECK_BYTES:
                time.sleep(0)  # the checksum holds the GIL: let the loop have it in between
            self._close_full()

    def finish(self) -> None:
        """Check that all frames were seen.

        Raises:
            ChecksumError: some were not, or an empty frame has a checksum that no bytes have.
        """
        self._close_full()
        if self._frame != len(self._sizes):
            raise ChecksumError("a part of a record is cut off", field="cold_dir")

    def _close_full(self) -> None:
        while self._frame < len(self._sizes) and self._seen == self._sizes[self._frame]:
            if self._value != self._checksums[self._frame]:
                raise ChecksumError(
                    f"frame {self._frame} has another CRC-32C than announced", field="payload"
                )
            self._frame, self._seen, self._value = self._frame + 1, 0, 0


def check_part(data: memoryview, sizes: Sequence[int], checksums: Sequence[int]) -> None:
    """Check every frame of a part.

    Raises:
        ChecksumError: a frame is not what was announced.
    """
    check = FrameCheck(sizes, checksums)
    check.feed(data)
    check.finish()


class Gatherer:
    """Collects bytes for one file in order and writes them in few calls.

    Args:
        fd: the file, open for writing.
        offset: where the first byte goes, a multiple of the granule.
        scratch: aligned memory for what has to be copied; whole granules.

    Attributes:
        offset: where the next byte goes, once all that is collected was written.
    """

    def __init__(self, fd: int, offset: int, scratch: memoryview) -> None:
        self._fd = fd
        self.offset = offset
        self._start = offset
        self._scratch = scratch
        self._used = 0
        self._run = 0
        self._views: list[memoryview] = []

    def put(self, data: memoryview) -> None:
        """Take bytes by copy."""
        while data.nbytes:
            room = self._scratch[self._used : self._used + data.nbytes]
            copy(room, data[: room.nbytes])
            self._take(room)
            data = data[room.nbytes :]

    def pad(self) -> None:
        """Fill the granule up with zeros."""
        missing = -self.offset % GRANULE_BYTES
        if missing:
            self.put(memoryview(bytes(missing)))

    def lend(self, data: memoryview) -> None:
        """Take a part without a copy as far as it is aligned; it must stay as it is until `flush`.

        The last granule is copied: what stands behind the part in memory is nobody's to write.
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
        """Write what is collected."""
        self._end_run()
        write_all(self._fd, self._views, self._start)
        self._views, self._used, self._run, self._start = [], 0, 0, self.offset

    def rewind(self, offset: int) -> None:
        """Take back what was collected from `offset` on; nothing of it stays in the file.

        Bytes left behind a file's end could be taken for a record at the next start, and payload
        may look like anything.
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
        """Make one view of what was copied in a row: direct I/O takes no odd pieces."""
        if self._run < self._used:
            self._views.append(self._scratch[self._run : self._used])
            self._run = self._used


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


class Threads:
    """A few threads; callers bound what waits for them.

    Args:
        count: threads.
    """

    def __init__(self, count: int) -> None:
        self._pool = ThreadPoolExecutor(count, thread_name_prefix="cold")

    async def run(self, call: Callable[..., T], *args: object) -> T:
        """Return what `call` returns. Once begun it ends, whatever becomes of the caller."""
        return await asyncio.get_running_loop().run_in_executor(self._pool, call, *args)

    async def close(self) -> None:
        """Wait for what is running, and end the threads."""
        await asyncio.to_thread(self._pool.shutdown, wait=True)
