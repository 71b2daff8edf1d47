"""The temporary directory of a local cluster, which holds its secrets.

A killed cluster cannot remove its directory, so the next one does. A file lock, which the kernel
releases when its process dies, marks the directories in use.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

_LOG: Final = logging.getLogger(__name__)

_PREFIX: Final = "kvorum-"
_LOCK_SUFFIX: Final = ".scratch-lock"
"""After the directory's own name, so that neither a user's directory nor a copy has such a file."""
_SWEEP_MAX: Final = 256


class ScratchDirectory:
    """A locked temporary directory at `path` that only its owner can read."""

    def __init__(self) -> None:
        self.path = Path(tempfile.mkdtemp(prefix=_PREFIX))
        # Lock before renaming, so that `sweep` never finds it unlocked.
        unnamed = self.path / "lock.new"
        self._lock = os.open(unnamed, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
        fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        unnamed.rename(_lock_path(self.path))

    def remove(self) -> None:
        """Remove the directory with all that is in it."""
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._lock)


@contextlib.contextmanager
def temporary_directory() -> Iterator[Path]:
    """Yield the path of a new `ScratchDirectory`, after removing those of killed clusters."""
    sweep()
    scratch = ScratchDirectory()
    try:
        yield scratch.path
    finally:
        scratch.remove()


def sweep() -> list[Path]:
    """Remove the directories of clusters that were killed; return them.

    It looks at no more than 256 directories, and only at this user's own.
    """
    locks = Path(tempfile.gettempdir()).glob(f"{_PREFIX}*/*{_LOCK_SUFFIX}")
    candidates = (lock for lock in locks if lock == _lock_path(lock.parent))
    return [lock.parent for lock in islice(candidates, _SWEEP_MAX) if _sweep(lock)]


def _lock_path(directory: Path) -> Path:
    return directory / f"{directory.name}{_LOCK_SUFFIX}"


def _sweep(path: Path) -> bool:
    """Remove a lock's directory unless the lock is held; return whether it was removed."""
    try:
        if not _is_own(path.parent):
            return False
        lock = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    except OSError as error:
        _LOG.debug("scratch directory skipped: path=%s: %s", path.parent, error)
        return False
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False  # in use
    else:
        shutil.rmtree(path.parent, ignore_errors=True)
        _LOG.info("scratch directory of a killed cluster removed: path=%s", path.parent)
        return True
    finally:
        os.close(lock)


def _is_own(directory: Path) -> bool:
    found = directory.lstat()
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()
