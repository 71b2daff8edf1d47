"""Gives a memory file huge pages, and maps it so that they are also huge in this process."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import weakref
from collections.abc import Iterator
from typing import Final, cast

HUGE_PAGE_BYTES: Final = 2 << 20
_PROT_NONE: Final = 0
_MAP_FIXED: Final = 0x10
_MADV_COLLAPSE: Final = 25
_REPLACE_STEP_BYTES: Final = 256 << 20
"""During a step, the process's other threads cannot map or unmap memory."""
_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.restype = ctypes.c_ssize_t


def map_aligned(file: int, size: int, *, writable: bool) -> memoryview:
    """Map `size` bytes of a file, which must have them, until the last view is dropped.

    The address is a multiple of the huge page size. Elsewhere each huge page would take 512 entries
    of the page table, which are slow to fault in and to access. Python's `mmap` takes no address,
    so the file replaces a part of a larger reserved range.

    Raises:
        OSError: the mapping failed.
    """
    reserved_bytes = size + HUGE_PAGE_BYTES
    start = _map(0, reserved_bytes, _PROT_NONE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1)
    address = start + -start % HUGE_PAGE_BYTES
    memory = (ctypes.c_ubyte * size).from_address(address)
    place = ctypes.c_void_p(start), ctypes.c_size_t(reserved_bytes)
    unmap = weakref.finalize(memory, _LIBC.munmap, *place)
    unmap.atexit = False  # other threads may still be using it
    protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
    _map(address, size, protection, mmap.MAP_SHARED | _MAP_FIXED, file)
    view = memoryview(memory).cast("B")
    return view if writable else view.toreadonly()


def detach(mapping: memoryview) -> None:
    """Replace a result of `map_aligned` by read-only zeros, which take no memory.

    That releases the file even though views of it remain. After `munmap`, reading one would crash.

    Raises:
        OSError: the process has too many mappings.
    """
    for address, _, size in _steps(mapping):
        _map(address, size, mmap.PROT_READ, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED, -1)


def remap(mapping: memoryview, file: int) -> None:
    """Make a writable result of `map_aligned`, and all its views, show another file.

    Other threads may be reading it.

    Raises:
        OSError: the mapping failed.
    """
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    for address, offset, size in _steps(mapping):
        _map(address, size, protection, mmap.MAP_SHARED | _MAP_FIXED, file, offset)


@contextlib.contextmanager
def write_access(address: int, size: int) -> Iterator[None]:
    """Make whole pages of a read-only mapping writable until the exit.

    Raises:
        OSError: the file is sealed, or was opened read-only.
    """
    _protect(address, size, mmap.PROT_READ | mmap.PROT_WRITE)
    try:
        yield
    finally:
        _protect(address, size, mmap.PROT_READ)


def _protect(address: int, size: int, protection: int) -> None:
    if _LIBC.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(size), protection):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _steps(mapping: memoryview) -> Iterator[tuple[int, int, int]]:
    """Yield the address, offset and size of each piece in which a mapping is replaced."""
    memory = cast("ctypes.Array[ctypes.c_ubyte]", mapping.obj)
    for offset in range(0, len(memory), _REPLACE_STEP_BYTES):
        size = min(_REPLACE_STEP_BYTES, len(memory) - offset)
        yield ctypes.addressof(memory) + offset, offset, size


def advise(pages: memoryview, advice: int) -> bool:
    """Return whether `madvise` succeeded. Unlike `mmap.madvise`, ctypes releases the GIL."""
    return not _LIBC.madvise(ctypes.c_void_p(_address(pages)), ctypes.c_size_t(len(pages)), advice)


def copy_bytes(target: memoryview, source: memoryview) -> None:
    """Copy between writable views of one size. Unlike an assignment, ctypes releases the GIL."""
    ctypes.memmove(_address(target), _address(source), len(source))


def collapse(pages: memoryview) -> bool:
    """Back aligned memory with huge pages, keeping its contents; return False if there are none.

    From Linux 6.1 on this needs no privilege, and works even if `shmem_enabled` is `never`.
    """
    whole = pages[: len(pages) - len(pages) % HUGE_PAGE_BYTES]
    # The kernel skips a range without any page, and otherwise takes the NUMA node of its pages.
    # Interleaving would put the first pages of all ranges on one node, so each gets another.
    for start in range(0, len(whole), HUGE_PAGE_BYTES):
        number = (_address(whole) + start) // HUGE_PAGE_BYTES
        _ = whole[start + number * mmap.PAGESIZE % HUGE_PAGE_BYTES]
    if not whole or advise(whole, _MADV_COLLAPSE):
        return True
    return ctypes.get_errno() == errno.EAGAIN  # a page is busy, often with the other process's call


def _address(pages: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(pages))


def _map(address: int, size: int, protection: int, flags: int, file: int, offset: int = 0) -> int:
    place = ctypes.c_void_p(address), ctypes.c_size_t(size)
    mapped: int = _LIBC.mmap(*place, protection, flags, file, ctypes.c_long(offset))
    if mapped == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return mapped
