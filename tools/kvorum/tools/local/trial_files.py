"""Decides which files a local cluster may replace: those that an earlier, stopped one has left.

Such a trial starts empty and with new secrets. Its files have the same names as those of a cluster
that keeps data, so it marks them: the cluster file with a digest in its first line, and the state
directory with a copy of the host token.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NoReturn

from kvorum.tools.errors import FileError
from kvorum.tools.install.node_settings import HOST_TOKEN_FILE, MEMBER

STATE: Final = "state"
"""The subdirectory for the nodes' state."""
MARKER: Final = Path(STATE, "trial")
"""It has the same text as the trial's host token file."""

_FLEET: Final = "fleet"
_NODE: Final = re.compile(r"kvorum-[a-z]+-[0-9]+|host-[0-9]+")
_FLEET_REQUEST: Final = re.compile(r"shard-[0-9]+-[0-9a-f]+|edge-[0-9]+")
_HEADER: Final = "# Of a trial. The next one replaces it, unless it is edited. {digest}\n"
_FILE_BYTES_MAX: Final = 1 << 20


def marked(text: str) -> str:
    """Return the text of a trial's cluster file with its mark."""
    return _HEADER.format(digest=hashlib.sha256(text.encode()).hexdigest()[:16]) + text


@contextlib.contextmanager
def locked(path: Path, field: str) -> Iterator[None]:
    """Mark a file or directory as in use, or raise `FileError` if it is."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise FileError(
                f"a running cluster is using {path}", field=field, hint="choose another path"
            ) from None
        yield
    finally:
        os.close(descriptor)


def check_cluster_file(path: Path) -> None:
    """Raise `FileError` unless `path` is absent, or is the unchanged file of a stopped trial."""
    if not os.path.lexists(path):
        return
    text = _read(path)
    _, _, body = text.partition("\n")
    is_single_host = path.with_name(f"{MEMBER}.toml").exists()  # it has adopted the file
    if text != marked(body) or is_single_host:
        _refuse(path, "cluster_file")
    with locked(path, "cluster_file"):
        pass


def check_directory(directory: Path) -> None:
    """Raise `FileError` if a trial in `directory` would change a file that no trial created."""
    for path in _foreign_paths(directory):
        _refuse(path, "directory")


def remove_state(directory: Path) -> None:
    """Delete the nodes' state and the host token that a trial has left, but nothing else."""
    if not _has_marker(directory):
        return
    for path in (directory / STATE).iterdir():
        if _is_node_state(path):
            shutil.rmtree(path)
    if _is_own_token(directory):
        (directory / HOST_TOKEN_FILE).unlink()


def _foreign_paths(directory: Path) -> Iterator[Path]:
    state, fleet = directory / STATE, directory / _FLEET
    if os.path.lexists(directory / HOST_TOKEN_FILE) and not _is_own_token(directory):
        yield directory / HOST_TOKEN_FILE
    if not _has_marker(directory):
        yield from filter(_is_occupied, (state, fleet))
        # A node cuts its log when that grows.
        yield from (path for path in directory.glob("*.log") if _NODE.fullmatch(path.stem))
        return
    for path in state.iterdir():
        if path != directory / MARKER and not _is_node_state(path):
            yield path
    if fleet.is_dir():
        yield from (path for path in fleet.iterdir() if not _FLEET_REQUEST.fullmatch(path.name))


def _has_marker(directory: Path) -> bool:
    return (directory / MARKER).is_file()


def _is_own_token(directory: Path) -> bool:
    token = _read(directory / HOST_TOKEN_FILE)
    return bool(token) and token == _read(directory / MARKER)


def _is_node_state(path: Path) -> bool:
    return bool(_NODE.fullmatch(path.name)) and path.is_dir() and not path.is_symlink()


def _is_occupied(path: Path) -> bool:
    return any(path.iterdir()) if path.is_dir() else os.path.lexists(path)


def _read(path: Path) -> str:
    """Return the start of a file; nothing if it is absent, or is not a regular file."""
    if path.is_symlink() or not path.is_file():
        return ""
    with path.open("rb") as file:
        return file.read(_FILE_BYTES_MAX).decode(errors="replace")


def _refuse(path: Path, field: str) -> NoReturn:
    raise FileError(
        f"a trial would replace {path}, which is not what an earlier trial left",
        field=field,
        hint="choose another path, or delete it if you no longer need it",
    )
