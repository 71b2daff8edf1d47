"""Implements `Disk` on a local directory, with one I/O thread per lane."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from kvorum.consensus.embedded.ports import (
    Append,
    DiskError,
    Done,
    Lane,
    Operation,
    ReadDone,
    Rename,
    Sync,
    SyncDirectory,
    Truncate,
    Unlink,
)
from kvorum.consensus.errors import DiskFailedError, DiskFullError
from kvorum.system import ballast
from kvorum.system.files import reserve, sync_path

_MODE: Final = 0o600
DESCRIPTOR_WAIT_S_MAX: Final = 300.0
"""Time without a free file descriptor after which the disk counts as failed."""
_DESCRIPTOR_POLL_S: Final = 0.05
_REFILL_S: Final = 1.0
_AHEAD_BYTES: Final = 256 << 10
"""Allocated beyond the end of the log, so that an idle group needs no new space for hours."""
_STAT_BLOCK_BYTES: Final = 512
_T = TypeVar("_T")


class LocalDisk:
    """One replica's directory, which is locked, and created if its parent exists.

    It sets `ballast_bytes` aside for the log and for recovery. A snapshot may borrow half.

    Raises:
        DiskFailedError: the directory is unusable or locked by another process.
    """

    def __init__(self, path: Path, loop: asyncio.AbstractEventLoop, ballast_bytes: int = 0) -> None:
        self._path = path
        self._loop = loop
        self._loop_thread = threading.get_ident()
        self._closed = False
        self._released = threading.Event()
        self._failures: dict[Lane, DiskError] = {}
        self._files: dict[str, int] = {}
        with _translated(path):
            if not path.is_dir():
                path.mkdir(mode=0o700)
                sync_path(path.parent)  # or a power loss could lose the whole directory
            self._folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(self._folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._folder)
            raise DiskFailedError(f"{path} is in use by another process", field="disk") from error
        self._ballast = ballast.Ballast(path, ballast_bytes)
        self._ballast.refill()
        self._refill_at_s = 0.0
        self._lanes = {
            lane: ThreadPoolExecutor(1, thread_name_prefix=f"kvorum-{lane.value}") for lane in Lane
        }

    def names(self) -> list[str]:
        """See `Disk`."""
        with _translated(self._path):
            files = {entry.name for entry in os.scandir(self._path) if entry.is_file()}
        return sorted(files - {ballast.NAME})

    def size(self, name: str) -> int:
        """See `Disk`."""
        with _translated(self._path / name):
            try:
                return (self._path / name).stat().st_size
            except FileNotFoundError:
                return 0

    def read(self, name: str, offset: int, size_bytes: int) -> bytes:
        """See `Disk`."""
        with _translated(self._path / name):
            file = self._open_file(name, os.O_RDONLY)
            try:
                return os.pread(file, size_bytes, offset)
            finally:
                os.close(file)

    def run(self, operations: Sequence[Operation]) -> None:
        """See `Disk`."""
        self._run(Lane.LOG, operations)

    def _run(self, lane: Lane, operations: Sequence[Operation]) -> None:
        for operation in operations:
            with _translated(self._path / getattr(operation, "name", "")):
                self._do(lane, operation)
        has_freed = any(isinstance(operation, Unlink) for operation in operations)
        if has_freed or time.monotonic() >= self._refill_at_s:
            self._refill_at_s = time.monotonic() + _REFILL_S
            self._ballast.refill()

    def _with_room(self, lane: Lane, call: Callable[..., _T], *arguments: object) -> _T:
        return self._ballast.with_room(partial(call, *arguments), can_wait=lane is not Lane.LOG)

    def _do(self, lane: Lane, operation: Operation) -> None:
        match operation:
            case Append(name, data):
                file, rest = self._with_room(lane, self._open, name), memoryview(data)
                if lane is Lane.LOG:
                    _allocate_ahead(file, rest.nbytes)
                while rest:
                    rest = rest[self._with_room(lane, os.write, file, rest) :]
            case Sync(name):
                os.fdatasync(self._open(name))
            case Truncate(name, size_bytes):
                os.ftruncate(self._open(name), size_bytes)
                os.fsync(self._open(name))
            case Rename(source, target):
                self._close_file(target)
                self._with_room(lane, (self._path / source).rename, self._path / target)
                if source in self._files:
                    self._files[target] = self._files.pop(source)
            case Unlink(name):
                self._close_file(name)
                (self._path / name).unlink(missing_ok=True)
            case SyncDirectory():
                os.fsync(self._folder)

    def _open(self, name: str) -> int:
        file = self._files.get(name)
        if file is None:
            flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
            file = self._files[name] = self._open_file(name, flags)
        return file

    def _open_file(self, name: str, flags: int) -> int:
        """Open a file. An I/O thread waits for a free descriptor, as an error stops the replica."""
        may_wait = threading.get_ident() != self._loop_thread
        deadline_s = time.monotonic() + (DESCRIPTOR_WAIT_S_MAX if may_wait else 0.0)
        while True:
            try:
                return os.open(self._path / name, flags, _MODE)
            except OSError as error:
                is_late = self._closed or time.monotonic() >= deadline_s
                if is_late or error.errno not in (errno.EMFILE, errno.ENFILE):
                    raise
            time.sleep(_DESCRIPTOR_POLL_S)

    def _close_file(self, name: str) -> None:
        file = self._files.pop(name, None)
        if file is not None:
            os.close(file)

    def submit(self, lane: Lane, operations: Sequence[Operation], done: Done) -> None:
        """See `Disk`."""

        def work() -> DiskError | None:
            if lane in self._failures:
                return self._failures[lane]
            try:
                self._run(lane, operations)
            except (DiskFullError, DiskFailedError) as error:
                if lane is Lane.LOG or isinstance(error, DiskFailedError):
                    self._failures[lane] = error
                return error
            return None

        self._submit(lane, work, done)

    def submit_read(
        self, lane: Lane, name: str, offset: int, size_bytes: int, done: ReadDone
    ) -> None:
        """See `Disk`."""

        def work() -> bytes | DiskError:
            try:
                return self.read(name, offset, size_bytes)
            except DiskFailedError as error:
                return error

        self._submit(lane, work, done)

    def _submit(self, lane: Lane, work: Callable[[], _T], done: Callable[[_T], None]) -> None:
        if self._closed:
            return

        def call() -> None:
            outcome = work()
            if not self._closed:
                self._loop.call_soon_threadsafe(self._deliver, done, outcome)

        self._lanes[lane].submit(call)

    def _deliver(self, done: Callable[[_T], None], outcome: _T) -> None:
        if not self._closed:
            done(outcome)

    def free_bytes(self) -> int:
        """See `Disk`."""
        with _translated(self._path):
            found = os.statvfs(self._path)
        return found.f_bavail * found.f_frsize + self._ballast.size_bytes

    def close(self) -> None:
        """Release the directory in the background once running operations finish."""
        if not self._closed:
            self._closed = True
            threading.Thread(target=self._finish, name="kvorum-close", daemon=True).start()

    def _finish(self) -> None:
        for lane in self._lanes.values():
            lane.shutdown(wait=True, cancel_futures=True)
        for file in self._files.values():
            os.close(file)
        self._files.clear()
        os.close(self._folder)
        self._released.set()

    def wait_released(self, timeout_s: float) -> bool:
        """Block until `close` has released the directory; return False on timeout."""
        return self._released.wait(timeout_s)


def _allocate_ahead(file: int, size_bytes: int) -> None:
    status = os.fstat(file)
    end = status.st_size + size_bytes
    if end > status.st_blocks * _STAT_BLOCK_BYTES:
        with suppress(OSError):  # the append then uses the ballast
            reserve(file, end + _AHEAD_BYTES)


@contextmanager
def _translated(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        kind = DiskFullError if error.errno in ballast.FULL_ERRNOS else DiskFailedError
        raise kind(f"{path}: {error.strerror or error}", field="disk") from error
