"""Memory files that clients on the same machine may map: sealed, so that nobody can resize them."""

from __future__ import annotations

import mmap
import os

from kvorum.core.errors import InvalidArgumentError
from kvorum.v1 import memfd


def shared_file(name: str, size: int, *, writable: bool) -> tuple[int, memoryview]:
    """Make a memory file of `size` bytes and map it.

    Args:
        name: shown in `/proc`.
        size: bytes.
        writable: whether whoever gets the descriptor may write, too.

    Returns:
        The descriptor, the caller's to close, and the mapping, which lives as long as its views.

    Raises:
        InvalidArgumentError: there is no memory for it.
    """
    try:
        fd = memfd.create(name)
    except OSError as error:
        raise _no_memory(name, size, error) from error
    try:
        os.ftruncate(fd, size)
        mapping = memoryview(mmap.mmap(fd, size))
        seals = memfd.SEAL_SHRINK | memfd.SEAL_GROW | memfd.SEAL_SEAL
        memfd.add_seals(fd, seals if writable else seals | memfd.SEAL_FUTURE_WRITE)
    except OSError as error:
        os.close(fd)
        raise _no_memory(name, size, error) from error
    return fd, mapping


def read_only(fd: int) -> int:
    """Return a new descriptor of the same file that cannot write."""
    return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)


def _no_memory(name: str, size: int, error: OSError) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{size} bytes of memory for {name} cannot be had: {error}", field=name
    )
