"""Writes into an arena as a local client can: through a read-only mapping and `mprotect`."""

import ctypes
import mmap
import os

import numpy as np

from kvorum.node.bulk.shm import for_client
from kvorum.system.memory.huge_pages import map_aligned
from kvorum.wire.frames.session import ARENA_HEAD_BYTES

_LIBC = ctypes.CDLL(None, use_errno=True)


def map_as_client(arena):
    """Seal an arena of this process as a host node does, and return a client's mapping of it."""
    assert arena.seal(writable=True)
    descriptor = for_client(arena.file)
    try:
        mapping = map_aligned(descriptor, ARENA_HEAD_BYTES + arena.capacity, writable=False)
    finally:
        os.close(descriptor)
    return mapping[ARENA_HEAD_BYTES:]


def flip(mapped, offset=0, bits=1):
    """Flip bits of one byte of a read-only mapping; raise `PermissionError` if it is sealed."""
    address = np.asarray(mapped).ctypes.data + offset
    page = ctypes.c_void_p(address - address % mmap.PAGESIZE), ctypes.c_size_t(mmap.PAGESIZE)
    if _LIBC.mprotect(*page, mmap.PROT_READ | mmap.PROT_WRITE):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    ctypes.c_ubyte.from_address(address).value ^= bits
    _LIBC.mprotect(*page, mmap.PROT_READ)
