"""Blocking file I/O: complete vectored reads and writes, syncs, and atomic replacement.

Failures surface as `OSError`. Each store translates them into its own error types.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from kvorum.core.checksum import crc32c

NO_SPACE_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Errors that mean a full disk or quota rather than a failing disk."""

_CRC_BYTES: Final = 4
_IOVECS_MAX: Final = 512
_WRITE_BUFFER_BYTES: Final = 1 << 20


def errno_name(error: OSError) -> str:
    """Return the symbolic error code, such as `ENOSPC`. Unlike `str(error)`, it has no path."""
    return errno.errorcode.get(error.errno or 0, "EIO")


def write_all(fd: int, views: Sequence[memoryview], offset: int) -> None:
    """Write `views` back to back at `offset`, continuing after short writes."""
    remaining = [view for view in views if view.nbytes]
    while remaining:
        written = os.pwritev(fd, remaining[:_IOVECS_MAX], offset)
        offset += written
        remaining = _advance(remaining, written)


def read_all(fd: int, views: Sequence[memoryview], offset: int) -> None:
    """Fill `views` in order from `offset`, continuing after short reads.

    Raises:
        EOFError: the file ends first.
    """
    remaining = [view for view in views if view.nbytes]
    while remaining:
        count = os.preadv(fd, remaining[:_IOVECS_MAX], offset)
        if not count:
            missing = sum(view.nbytes for view in remaining)
            raise EOFError(f"expected {missing} more bytes at offset {offset}")
        offset += count
        remaining = _advance(remaining, count)


def sync_path(path: Path) -> None:
    """Fsync a file, or the entries of a directory."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_existing(paths: Iterable[Path]) -> None:
    """Fsync each of `paths`, skipping those that have been removed."""
    for path in paths:
        with suppress(FileNotFoundError):
            sync_path(path)


@contextmanager
def atomic_write(path: Path, mode: int = 0o666) -> Iterator[BinaryIO]:
    """Open a temporary file that durably replaces `path` when the block exits normally.

    After an error or a power loss, `path` holds either the old or the new content in full.
    """
    temporary = path.with_name(f"{path.name}.new")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
    with os.fdopen(fd, "wb", buffering=_WRITE_BUFFER_BYTES) as file:
        yield file
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
    sync_path(path.parent)


def write_checksummed(path: Path, magic: bytes, body: bytes, mode: int = 0o666) -> None:
    """Atomically replace a small file with `magic`, the CRC-32C of `body`, and `body`."""
    with atomic_write(path, mode) as file:
        file.write(_header(body, magic) + body)


def read_checksummed(path: Path, magic: bytes) -> bytes | None:
    """Return the body stored by `write_checksummed`, or None if it is missing or corrupt."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    start = len(magic) + _CRC_BYTES
    return data[start:] if data[:start] == _header(data[start:], magic) else None


def _header(body: bytes, magic: bytes) -> bytes:
    return magic + crc32c(body).to_bytes(_CRC_BYTES, "little")


def _advance(views: list[memoryview], count: int) -> list[memoryview]:
    for position, view in enumerate(views):
        if count < view.nbytes:
            return [view[count:], *views[position + 1 :]]
        count -= view.nbytes
    return []
