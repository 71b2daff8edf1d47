"""Removes an engine's files from shared memory, also those that a killed engine has left.

In Kubernetes, /dev/shm outlives a container, so each start that is killed would take more of it.
A process id cannot show whether an owner lives, because containers have their own ids. A lock can.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import shutil
import weakref
from pathlib import Path
from typing import Final

_LOCK_PREFIX: Final = "kvorum.lock."


class SharedFiles:
    """Claims `path`, a file or directory, and `path.*`. Create it before them, in each process.

    They are removed when the last claim is closed or its process exits. If that process is killed,
    the next claim in the same directory removes them.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        lock = path.with_name(_LOCK_PREFIX + path.name)
        for other in path.parent.glob(f"{_LOCK_PREFIX}*"):
            _remove_unclaimed(other)
        self.close = weakref.finalize(self, _release, lock, _claim(lock))

    def remove(self) -> None:
        """Remove the files now, even if other processes have claimed them."""
        _remove(self.path)


def _claim(lock: Path) -> int | None:
    """Return a descriptor with a shared lock; None if the directory cannot be written."""
    with contextlib.suppress(OSError):
        while True:
            handle = os.open(lock, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            fcntl.flock(handle, fcntl.LOCK_SH)
            if os.fstat(handle).st_nlink:
                return handle
            os.close(handle)  # another process removed it before we had the lock
    return None


def _release(lock: Path, handle: int | None) -> None:
    if handle is not None:
        os.close(handle)
    _remove_unclaimed(lock)


def _remove_unclaimed(lock: Path) -> None:
    with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as stack:
        handle = os.open(lock, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        stack.callback(os.close, handle)
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        status = os.fstat(handle)
        # Any user can create a file here, and must not thereby choose what we remove.
        name = lock.name.removeprefix(_LOCK_PREFIX)
        if status.st_nlink and status.st_uid == os.geteuid() and not name.startswith("."):
            _remove(lock.with_name(name))


def _remove(path: Path) -> None:
    lock = path.with_name(_LOCK_PREFIX + path.name)
    for file in (path, *path.parent.glob(f"{glob.escape(path.name)}.*"), lock):
        if file.is_dir():
            shutil.rmtree(file, ignore_errors=True)
        else:
            file.unlink(missing_ok=True)
