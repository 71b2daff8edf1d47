"""Blocking file I/O: bounded and vectored reads, complete writes, syncs, and atomic replacement.

Failures surface as `OSError`. Each store translates them into its own error types.
"""

from __future__ import annotations

import ctypes
import errno
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, Self

from kvorum.core.checksum import crc32c
from kvorum.core.errors import InvalidArgumentError, TooLargeError

NO_SPACE_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Errors that mean a full disk or quota rather than a failing disk."""

_CRC_BYTES: Final = 4
_KEEP_SIZE: Final = 0x1
_PUNCH_HOLE_KEEP_SIZE: Final = 0x3
_LIBC: Final = ctypes.CDLL(None, use_errno=True)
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


def punch_hole(fd: int, offset: int, size_bytes: int) -> bool:
    """Release a range of a file, which then reads as zeros; return False if that is unsupported."""
    if not hasattr(_LIBC, "fallocate"):
        return False
    span = ctypes.c_int64(offset), ctypes.c_int64(size_bytes)
    if _LIBC.fallocate(fd, _PUNCH_HOLE_KEEP_SIZE, *span) == 0:
        return True
    code = ctypes.get_errno()
    # Splitting an extent can need space, which overwriting it does not.
    if code in (errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOSPC, errno.EINTR):
        return False
    raise OSError(code, os.strerror(code))


def reserve(fd: int, size_bytes: int) -> None:
    """Allocate space for appends to an empty file, or only check for it if that is unsupported."""
    span = ctypes.c_int64(0), ctypes.c_int64(size_bytes)
    if hasattr(_LIBC, "fallocate") and _LIBC.fallocate(fd, _KEEP_SIZE, *span) == 0:
        return
    is_refused = hasattr(_LIBC, "fallocate") and ctypes.get_errno() in NO_SPACE_ERRNOS
    usage = os.fstatvfs(fd)
    if is_refused or usage.f_bavail * usage.f_frsize < size_bytes:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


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


class AtomicFiles:
    """Writes files under temporary names, and renames them in order when the block ends normally.

    After an error or a power loss, each path holds either its old or its new content in full.

    Args:
        is_shared: whether others use the directory too. The temporary names are then unique.
            Otherwise they are fixed, so that the next write overwrites what a crash left.
        replace: if False, an existing path raises `FileExistsError`.
    """

    def __init__(self, *, is_shared: bool = False, replace: bool = True) -> None:
        self._is_shared = is_shared
        self._replace = replace
        self._temporaries: dict[Path, Path] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            if error_type is None:
                self._commit()
        finally:
            for temporary in self._temporaries.values():
                with suppress(OSError):  # it was renamed, or a more important error is being raised
                    temporary.unlink()

    @contextmanager
    def create(self, path: Path, mode: int = 0o666) -> Iterator[BinaryIO]:
        """Open the temporary file of `path`, and make it durable at the end of the block."""
        temporary, exists = path.with_name(f"{path.name}.new"), os.O_TRUNC
        if self._is_shared:  # shortened, because a name may already be as long as names can be
            temporary = path.with_name(f".{path.name[:48]}.{os.urandom(6).hex()}")
            exists = os.O_EXCL
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | exists, mode)
        self._temporaries[path] = temporary
        with os.fdopen(fd, "wb", buffering=_WRITE_BUFFER_BYTES) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())

    def _commit(self) -> None:
        for path, temporary in self._temporaries.items():
            if self._replace:
                temporary.replace(path)
            else:
                os.link(temporary, path)
        for directory in {path.parent for path in self._temporaries}:
            try:
                sync_path(directory)
            except OSError as error:
                # A user's directory may be unreadable, or on a file system that cannot sync it.
                if not (self._is_shared and error.errno in (errno.EACCES, errno.EINVAL)):
                    raise


@contextmanager
def atomic_write(path: Path, mode: int = 0o666, *, is_shared: bool = False) -> Iterator[BinaryIO]:
    """Open a file that durably replaces `path` when the block ends normally; see `AtomicFiles`."""
    with AtomicFiles(is_shared=is_shared) as files, files.create(path, mode) as file:
        yield file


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


def read_bytes(path: Path, bytes_max: int, field: str) -> bytes:
    """Return the contents of a file or pipe, reading at most one byte more than `bytes_max`.

    Raises:
        OSError: the file cannot be read.
        TooLargeError: it is larger than `bytes_max`.
    """
    with path.open("rb") as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise TooLargeError(f"{path} is too large", field=field, limit=f"{bytes_max} bytes")
    return data


def read_text(path: Path, bytes_max: int, field: str) -> str:
    """Return the text of a file, with Unix line endings and without a byte order mark.

    Raises:
        OSError: the file cannot be read.
        TooLargeError: it is larger than `bytes_max`.
        InvalidArgumentError: it is not text.
    """
    data = read_bytes(path, bytes_max, field)
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise InvalidArgumentError(
            f"{path} is not UTF-8 text: invalid byte in line {line}", field=field
        ) from None  # the cause holds the contents, which may be secret
    return text.replace("\r\n", "\n").replace("\r", "\n")
