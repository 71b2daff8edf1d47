"""Checks of paths that do not hide I/O errors."""

from __future__ import annotations

from pathlib import Path


def exists(path: Path) -> bool:
    """Return whether a path exists, for callers that must not take unreadable for absent.

    From Python 3.14 on, `Path.exists` returns False for every error, such as that of a bad drive.

    Raises:
        OSError: the file system could not tell.
    """
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True
