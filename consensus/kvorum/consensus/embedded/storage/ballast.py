"""Disk space that is set aside, so that a log can be written after others have filled the disk."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from pathlib import Path
from typing import Final

NAME: Final = "ballast"
_STEP_BYTES: Final = 256 << 10
_REFILL_S: Final = 1.0


class Ballast:
    """A file of up to `target_bytes` without content. Use it from one thread at a time.

    Attributes:
        size_bytes: the space that it holds.
    """

    def __init__(self, folder: Path, target_bytes: int) -> None:
        self._path = folder / NAME
        self._target_bytes = target_bytes
        self._refill_at_s = 0.0
        self.size_bytes = 0
        with contextlib.suppress(OSError):
            self.size_bytes = self._path.stat().st_size
        self.refill()

    def refill(self) -> None:
        """Restore the full size, if that leaves the disk with room to spare."""
        if self.size_bytes >= self._target_bytes or time.monotonic() < self._refill_at_s:
            return
        self._refill_at_s = time.monotonic() + _REFILL_S
        with contextlib.suppress(OSError):  # the log works without it
            if shutil.disk_usage(self._path.parent).free > 3 * self._target_bytes:
                with self._path.open("ab") as file:
                    os.posix_fallocate(file.fileno(), 0, self._target_bytes)
                self.size_bytes = self._target_bytes

    def release(self) -> bool:
        """Return a little space to the file system; False if none is left."""
        if not self.size_bytes:
            return False
        self.size_bytes = max(self.size_bytes - _STEP_BYTES, 0)
        with contextlib.suppress(FileNotFoundError):  # deleted to make room
            os.truncate(self._path, self.size_bytes)
        return True
