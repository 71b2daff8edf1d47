"""Makes a directory behave like a disk that another program has filled to the last byte."""

import contextlib
import errno
import os
import threading
from pathlib import Path

_PAGE_BYTES = 4_096


class FullDisk:
    """From `fill` on, the files below a directory can grow only by what others there release.

    Attributes:
        is_greedy: whether the other program also takes all that is left after each write.
    """

    def __init__(self, directory, monkeypatch):
        self.is_greedy = False
        self._directory = directory
        self._limit_bytes = None
        self._lock = threading.Lock()
        # Buffered files are written in C, so their sync reports the lack of space.
        for name in ("write", "pwritev", "posix_fallocate", "fsync"):
            monkeypatch.setattr(os, name, self._limited(getattr(os, name)))
        monkeypatch.setattr(os, "statvfs", self._measured(os.statvfs))

    def fill(self):
        with self._lock:
            self._limit_bytes = self.used_bytes()

    def free(self):
        self._limit_bytes = None

    def used_bytes(self):
        total = 0
        for path in self._directory.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                pages = -(-status.st_size // _PAGE_BYTES)  # without the file system's own blocks
                total += min(status.st_blocks * 512, pages * _PAGE_BYTES) * path.is_file()
        return total

    def _is_limited(self, path):
        return self._limit_bytes is not None and Path(path).is_relative_to(self._directory)

    def _limited(self, real):
        def call(fd, *args):
            path = Path(f"/proc/self/fd/{fd}").readlink()
            if not self._is_limited(path):
                return real(fd, *args)
            with self._lock:
                size_bytes, limit_bytes = os.fstat(fd).st_size, self._limit_bytes
                result = real(fd, *args)
                used_bytes = self.used_bytes()
                has_grown = os.fstat(fd).st_size > size_bytes
                if used_bytes > limit_bytes and (has_grown or path.suffix == ".new"):
                    os.ftruncate(fd, size_bytes if has_grown else 0)
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                if self.is_greedy and has_grown:
                    self._limit_bytes = used_bytes
                return result

        return call

    def _measured(self, real):
        def statvfs(path):
            found, limit_bytes = real(path), self._limit_bytes
            if not self._is_limited(path):
                return found
            free = max(limit_bytes - self.used_bytes(), 0) // found.f_frsize
            return os.statvfs_result((*found[:3], free, free, *found[5:]))

        return statvfs
