"""Append-only segment files that hold a node's payloads. All I/O here is blocking.

A record is reserved, written, and durable once `commit` returns; records in one commit share a
sync. Freeing a record punches a hole, and an empty segment is deleted. After a crash, `recover`
finds every record that was reported durable and no incomplete one.

A full disk raises `ArenaFullError` and any other I/O error `PayloadDiskError`.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import hashlib
import os
import re
import struct
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.core import error_fields
from kvorum.core.checksum import FrameSums, crc32c
from kvorum.core.errors import ArenaFullError, ChecksumError, OverloadedError, UnavailableError
from kvorum.node.member.strong.payload import (
    GRANULE_BYTES,
    Payload,
    RecordHeader,
    decode_header,
    encode_header,
    header_length,
)
from kvorum.node.member.strong.store.index import Extent
from kvorum.node.runtime.storage.payload_paths import SUFFIX, segment_path
from kvorum.system.ballast import Ballast
from kvorum.system.files import NO_SPACE_ERRNOS, errno_name, read_all, sync_path, write_all

_KEEP_SIZE: Final = 1  # from linux/falloc.h
_PUNCH_HOLE: Final = 2

_fallocate: Final = ctypes.CDLL(None, use_errno=True).fallocate

SEGMENT_GRANULES: Final = (256 << 20) // GRANULE_BYTES
"""Target size of a segment. A record that does not fit starts the next one."""
STEP_GRANULES: Final = (8 << 20) // GRANULE_BYTES
"""Preallocation step."""

_NO_DESCRIPTOR_ERRNOS: Final = (errno.EMFILE, errno.ENFILE)
_OLDER: Final = re.compile(r"[0-9a-f]{32}\.[0-9]+")
_HEAD: Final = struct.Struct("<4sIQI")  # magic, number, salt, CRC-32C
_MAGIC: Final = b"KVPS"
_SEAL: Final = struct.Struct("<QII")
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


class PayloadDiskError(UnavailableError):
    """The payload store's disk failed. The node stages no payloads until it restarts."""


@contextmanager
def disk_errors(action: str) -> Iterator[None]:
    """Convert `OSError` to a typed error."""
    try:
        yield
    except OSError as error:
        code = errno_name(error)
        if error.errno in NO_SPACE_ERRNOS:
            raise ArenaFullError(
                f"cannot {action}: {code}",
                field=error_fields.STATE_DIR,
                hint="free space on the disk of state_dir",
            ) from error
        if error.errno in _NO_DESCRIPTOR_ERRNOS:  # only an open fails so, before any write
            raise OverloadedError(
                f"cannot {action}: {code}",
                hint="raise the node's limit on open files",
                retry_after_s=0.1,
            ) from error
        raise PayloadDiskError(f"cannot {action}: {code}", field=error_fields.STATE_DIR) from error


def read_at(fd: int, size: int, offset: int) -> bytearray:
    """Read exactly `size` bytes."""
    data = bytearray(size)
    try:
        with disk_errors("read a payload"):
            read_all(fd, [memoryview(data)], offset)
    except EOFError as error:
        raise ChecksumError(f"payload is truncated: {error}", field="payload") from error
    return data


def punch_hole(fd: int, offset: int, size: int) -> None:
    """Deallocate a range of a file, which then reads as zeros."""
    if _fallocate(fd, _PUNCH_HOLE | _KEEP_SIZE, offset, size):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


WriteError = PayloadDiskError | ArenaFullError | OverloadedError


class CompletedPayload(NamedTuple):
    """A fully received payload that is waiting for its commit.

    Attributes:
        payload: its metadata, including the digest.
        offset: size of the record header.
        data: the whole payload, if it is not written yet.
        extent: its location, if it is written.
        fd: the descriptor used for the writes, which must also be synced so that write errors are
            seen. `commit` closes it.
        frees_space: see `Segments.reserve`.
    """

    payload: Payload
    offset: int
    data: memoryview | None = None
    extent: Extent | None = None
    fd: int = -1
    frees_space: bool = False


class CommitResult(NamedTuple):
    """A record's extent, if it got one, and its error, or None if it is durable."""

    extent: Extent | None
    error: WriteError | None


class Segments:
    """The segment files in one directory, which is created if needed and locked.

    Attributes:
        ballast: space for the writes that free more than they take.

    Raises:
        PayloadDiskError: the directory is unusable or locked by another process.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ballast = Ballast(path, 0)
        self._lock = threading.Lock()
        self._salts: dict[int, int] = {}
        self._live: Counter[int] = Counter()  # records per segment, including reserved ones
        self._unindexed: set[Extent] = set()
        self._active = 0
        self._next = 1
        self._end = self._allocated = 0  # of the active file, in granules
        self._batch = 0
        self._running: set[int] = set()
        with disk_errors("open the payload directory"):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._fd)
            raise PayloadDiskError(
                f"{path} is in use by another process", field=error_fields.STATE_DIR
            ) from error
        try:
            with disk_errors("open the payload directory"):
                sync_path(path.parent)  # or a power loss could lose the whole directory
                _check_folder(path)
        except BaseException:
            os.close(self._fd)
            raise

    def close(self) -> None:
        """Release preallocated space and unlock the directory."""
        try:
            with self._lock:
                self._close_active()
        finally:
            os.close(self._fd)

    # Space

    def reserve(self, size_bytes: int, *, frees_space: bool = False) -> Extent:
        """Reserve space for a record; `free` releases it.

        If it `frees_space`, by replacing a larger one, it may use the ballast.

        Raises:
            ArenaFullError: the disk is full.
            PayloadDiskError: the disk failed.
        """
        reserve = partial(self._reserve, -(-size_bytes // GRANULE_BYTES))
        with disk_errors("reserve space for a payload"):
            return self.ballast.with_room(reserve, size_bytes) if frees_space else reserve()

    def _reserve(self, granules: int) -> Extent:
        with self._lock:
            if not self._active or (self._end > 1 and self._end + granules > SEGMENT_GRANULES):
                self._close_active()
                self._create_segment()
            end = self._end + granules
            if end > self._allocated:
                self._allocate(end)
            extent = Extent(self._active, self._end, granules)
            self._end = end
            self._live[self._active] += 1
            self._unindexed.add(extent)
        return extent

    def mark_indexed(self, extents: Iterable[Extent]) -> None:
        """Record that the index now contains these extents; see `position`."""
        with self._lock:
            self._unindexed.difference_update(extents)

    def position(self) -> tuple[Extent, int]:
        """Return the first record that the index may lack, and the last batch number."""
        with self._lock:
            end = Extent(self._active or self._next, self._end or 1, 0)
            return min(self._unindexed, default=end), self._batch

    def free(self, extents: Collection[Extent]) -> None:
        """Deallocate records. This is not synced, so a crash may restore them."""
        for number, group in groupby(sorted(extents), lambda extent: extent.segment):
            removed = list(group)
            with self._lock, disk_errors("remove payloads"):
                self._unindexed.difference_update(removed)
                self._live[number] -= len(removed)
                if not self._live[number] and number != self._active:
                    self._unlink(number)
                    continue
            # Without a descriptor, the space is freed later, together with the segment.
            with (
                suppress(OverloadedError),
                self.opened(number) as fd,
                disk_errors("remove payloads"),
            ):
                for extent in removed:
                    # Splitting an extent of the file system can need space.
                    self.ballast.with_room(
                        partial(punch_hole, fd, extent.offset, extent.disk_bytes)
                    )
        self.ballast.refill()

    def _close_active(self) -> None:
        """Close the active segment, trimming it or deleting it if it is empty."""
        number, self._active = self._active, 0
        if number and self._live[number]:
            with suppress(FileNotFoundError):  # deleted externally; reads will report it
                os.truncate(self.segment_path(number), self._end * GRANULE_BYTES)
        elif number:
            self._unlink(number)
        self._end = self._allocated = 0

    def _create_segment(self) -> None:
        """Create the next segment atomically and durably."""
        number, salt = self._next, int.from_bytes(os.urandom(8), "little")
        head = _HEAD.pack(_MAGIC, number, salt, 0)[:-4]
        temporary = self.path / "next"
        with temporary.open("wb") as file:
            file.write(head + crc32c(head).to_bytes(4, "little"))
            file.truncate(GRANULE_BYTES)
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(self.segment_path(number))
        os.fsync(self._fd)
        self._salts[number] = salt
        self._active, self._next = number, number + 1
        self._end = self._allocated = 1

    def _allocate(self, end: int) -> None:
        with self.opened(self._active) as fd:
            start = self._allocated * GRANULE_BYTES
            wanted = max(end, self._allocated + STEP_GRANULES)
            try:
                os.posix_fallocate(fd, start, wanted * GRANULE_BYTES - start)
            except OSError:  # nearly full: allocate only what is needed
                wanted = end
                os.posix_fallocate(fd, start, wanted * GRANULE_BYTES - start)
            self._allocated = wanted

    def _unlink(self, number: int) -> None:
        self.segment_path(number).unlink(missing_ok=True)
        self._salts.pop(number, None)
        del self._live[number]

    # Writing and reading

    def segment_path(self, number: int) -> Path:
        """Return a segment's path."""
        return segment_path(self.path, number)

    @contextmanager
    def opened(self, number: int) -> Iterator[int]:
        """Open a segment for the duration of the context.

        Raises:
            ChecksumError: the file is missing.
            PayloadDiskError: the disk failed.
        """
        fd = self.open(number)
        try:
            yield fd
        finally:
            os.close(fd)

    def open(self, number: int) -> int:
        """Open a segment and return its descriptor. Raises like `opened`."""
        with disk_errors("open a payload segment"):
            try:
                return os.open(self.segment_path(number), os.O_RDWR | os.O_CLOEXEC)
            except FileNotFoundError as error:
                raise ChecksumError(
                    f"payload segment {number} is missing", field="payload"
                ) from error

    def commit(self, records: Sequence[CompletedPayload]) -> list[CommitResult]:
        """Make records durable. Those not written yet share one sync per segment."""
        with self._lock:
            self._batch += 1
            batch, durable = self._batch, min(self._running, default=self._batch) - 1
            self._running.add(batch)
        files: dict[int, int] = {}  # descriptors by segment
        fds = {record.fd for record in records if record.extent is not None}
        try:
            outcomes = [self._write(record, batch, durable, files) for record in records]
            synced = {fd: _sync(fd) for fd in (*files.values(), *fds)}
        finally:
            for fd in (*files.values(), *fds):
                os.close(fd)
        for at, (record, (extent, error)) in enumerate(zip(records, outcomes, strict=True)):
            if extent is not None and error is None:
                fd = files[extent.segment] if record.extent is None else record.fd
                outcomes[at] = CommitResult(extent, synced[fd])
        if not any(error for _, error in outcomes):  # a failed batch must never count as durable
            with self._lock:
                self._running.discard(batch)
        return outcomes

    def _write(
        self, record: CompletedPayload, batch: int, durable: int, files: dict[int, int]
    ) -> CommitResult:
        """Write a record's header, and its payload if that is not written yet."""
        extent, fd, pieces = record.extent, record.fd, []
        try:
            if extent is None:
                size_bytes = record.offset + record.payload.size_bytes
                extent = self.reserve(size_bytes, frees_space=record.frees_space)
                if extent.segment not in files:
                    files[extent.segment] = self.open(extent.segment)
                fd, pieces = files[extent.segment], [record.data or memoryview(b"")]
            head = encode_header(record.payload, self.seal(fd, extent), batch, durable)
            with disk_errors("write a payload"):
                write_all(fd, [memoryview(head), *pieces], extent.offset)
        except (PayloadDiskError, ArenaFullError, OverloadedError) as error:
            return CommitResult(extent, error)
        return CommitResult(extent, None)

    def read_header(self, fd: int, extent: Extent) -> RecordHeader:
        """Read a record's header from an open segment.

        Raises:
            ChecksumError: it is corrupt.
            PayloadDiskError: the disk failed.
        """
        with disk_errors("read a payload"):
            data = os.pread(fd, GRANULE_BYTES, extent.offset)
            if (size := header_length(data)) > GRANULE_BYTES:
                data = os.pread(fd, size, extent.offset)
        return decode_header(data, self.seal(fd, extent))

    def seal(self, fd: int, extent: Extent) -> int:
        """Return the seed of a record header's CRC. Raises like `read_header`."""
        salt = self._salts.get(extent.segment)
        if salt is None:
            salt = self._salts[extent.segment] = _read_salt(fd, extent.segment)
        return crc32c(_SEAL.pack(salt, extent.segment, extent.granule))

    # Startup

    def numbers(self) -> list[int]:
        """Return all segment numbers, oldest first."""
        with disk_errors("read the payload directory"):
            names = [Path(entry.name) for entry in os.scandir(self.path)]
        return sorted(int(name.stem, 16) for name in names if name.suffix == SUFFIX)

    def resume(self, live: Mapping[int, int], batch: int) -> None:
        """Resume after recovery with these record counts and last batch; delete empty segments."""
        self._live.update(live)
        self._batch = batch
        numbers = self.numbers()
        self._next = max([*numbers, *live, self._next - 1]) + 1
        with disk_errors("remove payloads"):
            for number in numbers:
                if not self._live[number]:
                    self._unlink(number)


def _check_folder(path: Path) -> None:
    if any(_OLDER.fullmatch(entry.name) for entry in path.iterdir()):
        raise PayloadDiskError(
            f"{path} holds payloads in an unsupported older format: move it aside, one node at a "
            "time, and each node will refetch its payloads from the other zones",
            field=error_fields.STATE_DIR,
        )
    probe = path / "probe"
    fd = os.open(probe, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        punch_hole(fd, 0, GRANULE_BYTES)
    except OSError as error:
        raise PayloadDiskError(
            f"the file system of {path} does not support hole punching; use ext4, XFS, Btrfs or "
            "tmpfs",
            field=error_fields.STATE_DIR,
        ) from error
    finally:
        os.close(fd)
        probe.unlink()


def _sync(fd: int) -> WriteError | None:
    try:
        with disk_errors("sync payloads"):
            os.fdatasync(fd)
    except (PayloadDiskError, ArenaFullError, OverloadedError) as error:
        return error
    return None


def _read_salt(fd: int, number: int) -> int:
    with disk_errors("read a payload"):
        head = os.pread(fd, _HEAD.size, 0)
    if len(head) == _HEAD.size:
        magic, found, salt, checksum = _HEAD.unpack(head)
        if (magic, found, checksum) == (_MAGIC, number, crc32c(head[:-4])):
            return int(salt)
    raise ChecksumError(f"the header of payload segment {number} is corrupt", field="payload")


class PayloadVerifier:
    """Verifies a streamed payload's frame checksums and, if `hashed`, its SHA-256 digest."""

    def __init__(self, payload: Payload, *, hashed: bool = True) -> None:
        self._payload = payload
        self._digest = hashlib.sha256() if hashed else None
        self._sums = FrameSums(payload.frame_sizes)

    def read(self, fd: int, offset: int, size: int) -> memoryview:
        """Read and verify the next chunk from a file."""
        data = memoryview(read_at(fd, size, offset))
        self.feed(data)
        return data

    def feed(self, data: memoryview) -> None:
        """Verify the next chunk.

        Raises:
            ChecksumError: a completed frame has the wrong CRC-32C, or there are excess bytes.
        """
        if self._digest is not None:
            self._digest.update(data)
        self._sums.update(data)
        self._sums.verify(self._payload.frame_crc32c)

    def finish(self) -> bytes:
        """Return the digest, or raise `ChecksumError` if it is wrong or bytes are missing."""
        digest = b"" if self._digest is None else self._digest.digest()
        if not self._sums.complete or self._payload.digest not in (b"", digest):
            raise ChecksumError("payload is incomplete or has the wrong digest", field="payload")
        return digest
