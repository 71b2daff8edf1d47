"""Lets the ranks of one host that hold the same KV, as with MLA, fetch each window once.

Each window has a file in shared memory. The first rank to lock it fetches the window and writes it
there, the others read it, and the last one removes it. If the file cannot be written, the next rank
fetches too.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvorum.client.engines.connector.shared_files import SharedFiles

_HEADER: Final = struct.Struct("<qq")
"""The ranks that have locked the file, and its bytes of KV."""
_ABSENT: Final = -1
_FREE_BYTES_MIN: Final = 256 << 20
"""Shared memory that is left to vLLM and NCCL, which crash if it runs out."""


class SharedWindows:
    """The windows of `ranks` ranks, which each call `fill` once for every window."""

    def __init__(self, directory: Path, ranks: int) -> None:
        self._directory = directory
        self._ranks = ranks
        self._files = SharedFiles(directory) if ranks > 1 else None

    def fill(self, name: str, memory: memoryview, fetch: Callable[[], int]) -> int:
        """Fill `memory` from another rank or else by `fetch`, and return the bytes filled."""
        if self._ranks == 1:
            return fetch()
        path = self._directory / name
        try:
            self._directory.mkdir(0o700, exist_ok=True)
            handle = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError:
            return fetch()
        try:
            fcntl.flock(handle, fcntl.LOCK_EX)  # its holder waits only for a fetch's deadline
            header = os.pread(handle, _HEADER.size, 0)
            visits, size = _HEADER.unpack(header) if header else (0, _ABSENT)
            if is_last := visits + 1 == self._ranks:
                path.unlink()
            with contextlib.suppress(OSError):
                os.pwrite(handle, _HEADER.pack(visits + 1, size), 0)
            if size != _ABSENT:
                fcntl.flock(handle, fcntl.LOCK_UN)
                return os.preadv(handle, [memory[:size]], _HEADER.size)
            size = fetch()
            if not is_last and shutil.disk_usage(self._directory).free > size + _FREE_BYTES_MIN:
                with contextlib.suppress(OSError):
                    if os.pwrite(handle, memory[:size], _HEADER.size) == size:
                        os.pwrite(handle, _HEADER.pack(visits + 1, size), 0)
            return size
        finally:
            os.close(handle)

    def close(self) -> None:
        """Remove the files of windows that some rank did not read."""
        if self._files:
            self._files.remove()
            self._files.close()
