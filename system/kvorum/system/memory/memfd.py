"""Linux memory files, also on Python builds that lack `os.memfd_create`, such as conda's."""

from __future__ import annotations

import errno
import fcntl
import os
from typing import Final

# From linux/memfd.h and linux/fcntl.h: the same builds lack these constants.
_MFD_CLOEXEC: Final = 0x1
_MFD_ALLOW_SEALING: Final = 0x2
_F_ADD_SEALS: Final = 1033
_F_GET_SEALS: Final = 1034
SEAL_SEAL: Final = 0x01
SEAL_SHRINK: Final = 0x02
SEAL_GROW: Final = 0x04
SEAL_FUTURE_WRITE: Final = 0x10  # since Linux 5.1


def create(name: str) -> int:
    """Return the descriptor of a new, empty memory file that can be sealed.

    Raises:
        OSError: the call failed; ENOSYS if the system has no memory files.
    """
    flags = _MFD_CLOEXEC | _MFD_ALLOW_SEALING
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    import ctypes  # noqa: PLC0415  # only the fallback needs it

    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "memfd_create"):
        raise OSError(errno.ENOSYS, "memfd_create needs Linux with glibc 2.27 or newer")
    fd: int = libc.memfd_create(name.encode(), flags)
    if fd < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return fd


def add_seals(fd: int, seals: int) -> None:
    """Add `SEAL_*` flags to a memory file."""
    fcntl.fcntl(fd, _F_ADD_SEALS, seals)


def seal(fd: int, *, writable: bool) -> None:
    """Fix a memory file's size and seals. Unless `writable`, only existing mappings can write."""
    seals = SEAL_SHRINK | SEAL_GROW | SEAL_SEAL
    add_seals(fd, seals if writable else seals | SEAL_FUTURE_WRITE)


def get_seals(fd: int) -> int:
    """Return the `SEAL_*` flags of a memory file."""
    return fcntl.fcntl(fd, _F_GET_SEALS)
