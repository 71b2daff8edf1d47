"""The shared-memory region that holds every block. Its size is the node's capacity.

The arena is mapped and prefaulted at startup, so requests never take page faults and a machine with
too little memory fails at startup instead of under load.

It is a memfd. The node's two processes map it for writing and local clients map it for reading;
`seal` enforces the latter.
"""

from __future__ import annotations

import mmap
import os
from typing import Final, Self

from kvorum.core.errors import InvalidArgumentError
from kvorum.system import memfd
from kvorum.v1.bulk import ARENA_HEAD_BYTES

_FLAGS: Final = mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0)
_PAGE: Final = mmap.PAGESIZE


class Arena:
    """`capacity` bytes of resident shared memory.

    Args:
        capacity: size in bytes; the kernel rounds it up to whole pages.
        file: memfd of an existing arena of this capacity, or None to create one. The arena takes
            ownership of the descriptor.

    Raises:
        InvalidArgumentError: the machine has too little memory, or `file` has the wrong size.
    """

    def __init__(self, capacity: int, file: int | None = None) -> None:
        physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        if not 0 < capacity <= physical:
            raise InvalidArgumentError(
                f"arena size {capacity} bytes is out of range for this machine",
                field="memory",
                limit=f"1 to {physical} bytes",
            )
        self.capacity = capacity
        file = _memory_file(capacity) if file is None else file
        self._file: int | None = file
        self._bytes: memoryview | None = memoryview(_map(capacity, file))[ARENA_HEAD_BYTES:]

    @classmethod
    def attach(cls, file: int, capacity: int) -> Self:
        """Map an arena that another process created."""
        return cls(capacity, file)

    @property
    def file(self) -> int:
        """The memfd, for `sendfile` and other processes. Offset 0 is at `ARENA_HEAD_BYTES`."""
        if self._file is None:
            raise ValueError("the arena is closed")
        return self._file

    def view(self, offset: int, size: int) -> memoryview:
        """Return a writable zero-copy view of `size` bytes at `offset`."""
        if self._bytes is None:
            raise ValueError("the arena is closed")
        if offset < 0 or size < 0 or offset + size > self.capacity:
            raise ValueError(
                f"{size} bytes at offset {offset} exceed the arena's {self.capacity} bytes"
            )
        return self._bytes[offset : offset + size]

    def seal(self) -> bool:
        """Forbid new writable mappings and resizing; return whether the kernel supports this.

        Existing mappings stay writable. Call it once every writer has mapped the arena.
        """
        if self._file is None:
            return False
        seals = memfd.SEAL_SHRINK | memfd.SEAL_GROW | memfd.SEAL_FUTURE_WRITE
        try:
            memfd.add_seals(self._file, seals)
        except OSError:
            return False
        return True

    def close(self) -> None:
        """Release the memory once the last view is dropped. Later calls of `view` fail."""
        self._bytes = None
        if self._file is not None:
            os.close(self._file)
            self._file = None


def _memory_file(capacity: int) -> int:
    try:
        file = memfd.create("kvorum-arena")
    except OSError as error:
        raise _allocation_error(capacity, error) from error
    try:
        os.ftruncate(file, ARENA_HEAD_BYTES + capacity)
    except OSError as error:
        os.close(file)
        raise _allocation_error(capacity, error) from error
    return file


def _map(capacity: int, file: int) -> mmap.mmap:
    size = ARENA_HEAD_BYTES + capacity
    try:
        mapping = mmap.mmap(file, size, flags=_FLAGS)
        if not hasattr(mmap, "MAP_POPULATE"):
            for offset in range(0, size, _PAGE):
                mapping[offset] = 0
    except (OSError, ValueError) as error:
        os.close(file)
        raise _allocation_error(capacity, error) from error
    return mapping


def _allocation_error(capacity: int, error: Exception) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"cannot allocate an arena of {capacity} bytes: {error}", field="memory"
    )
