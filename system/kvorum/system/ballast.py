"""Disk space that is set aside, so that a delete can be recorded after others have filled the disk.

The file's length is its only state, and a lock guards it. So threads and processes can share one.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, TypeVar

NAME: Final = "ballast"
FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_PAGE_BYTES: Final = 4_096
_DISK_SHARES: Final = 4
"""A ballast grows to at most one such share of the space that is left."""
_T = TypeVar("_T")


class Ballast:
    """A file of up to `target_bytes` without content, which `refill` creates. Methods block."""

    def __init__(self, folder: Path, target_bytes: int) -> None:
        self.target_bytes = target_bytes
        self._path = folder / NAME
        self._peak_bytes = 0

    @property
    def size_bytes(self) -> int:
        """The space that it holds."""
        try:
            return self._path.stat().st_size
        except OSError:  # it was deleted to make room, or there never was any
            return 0

    def with_room(
        self, write: Callable[[], _T], size_bytes: int = 0, *, can_wait: bool = False
    ) -> _T:
        """Make a call that can be repeated, and release space for it while the disk is full.

        It releases as little as it can, because another program may take the rest.

        Args:
            write: raises `OSError`, and then leaves nothing behind.
            size_bytes: what it is known to need.
            can_wait: no delete depends on it, so it leaves half of the ballast for those.
        """
        step_bytes = max(size_bytes, _PAGE_BYTES)
        kept_bytes = self.target_bytes // 2 if can_wait else 0
        while True:
            try:
                return write()
            except OSError as error:
                if error.errno not in FULL_ERRNOS or not self._release(step_bytes, kept_bytes):
                    raise
            step_bytes *= 2

    def refill(self) -> None:
        """Take back what was released, and approach `target_bytes` if there is room to spare."""
        size_bytes = self.size_bytes
        self._peak_bytes = max(self._peak_bytes, size_bytes)
        if size_bytes == _whole_pages(self.target_bytes):
            return
        with contextlib.suppress(OSError), self._locked(os.O_CREAT) as fd:  # all works without it
            size_bytes = os.fstat(fd).st_size
            room_bytes = size_bytes + shutil.disk_usage(self._path.parent).free
            wanted_bytes = max(self._peak_bytes, room_bytes // _DISK_SHARES)
            wanted_bytes = _whole_pages(min(wanted_bytes, room_bytes, self.target_bytes))
            if wanted_bytes > size_bytes:
                os.posix_fallocate(fd, size_bytes, wanted_bytes - size_bytes)
            elif wanted_bytes < size_bytes:
                os.ftruncate(fd, wanted_bytes)

    def _release(self, step_bytes: int, kept_bytes: int) -> bool:
        """Return space to the file system; False if none is left above `kept_bytes`."""
        with contextlib.suppress(OSError), self._locked(0) as fd:
            size_bytes = os.fstat(fd).st_size
            self._peak_bytes = max(self._peak_bytes, size_bytes)
            if size_bytes > kept_bytes:
                os.ftruncate(fd, max(_whole_pages(size_bytes - step_bytes), kept_bytes))
                return True
        return False

    @contextlib.contextmanager
    def _locked(self, flags: int) -> Iterator[int]:
        fd = os.open(self._path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield fd
        finally:
            os.close(fd)


def _whole_pages(size_bytes: int) -> int:
    return size_bytes // _PAGE_BYTES * _PAGE_BYTES
