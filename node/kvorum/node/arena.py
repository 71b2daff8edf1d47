"""Arena: the one run of shared memory that holds every block; its size is the node's capacity.

It is mapped and touched once, at start, so that no request ever waits for the kernel to find a
page, and a machine with too little memory refuses the node rather than killing it under load.

It is a memory file, because three parties map it: the two processes of the node, which write, and
clients on the same machine, which read. `seal` makes sure that the last cannot do more than that.
"""

from __future__ import annotations

import mmap
import os
from typing import Final, Self

from kvorum.core.errors import InvalidArgumentError
from kvorum.v1 import memfd
from kvorum.v1.bulk import ARENA_HEAD_BYTES

_FLAGS: Final = mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0)
_PAGE: Final = mmap.PAGESIZE


class Arena:
    """`capacity` bytes of shared memory, resident from the start.

    Args:
        capacity: bytes, rounded up to whole pages by the kernel.
        file: descriptor of the memory file that another process made an arena of this capacity
            of, which becomes this arena's own; None to make one.

    Raises:
        InvalidArgumentError: the machine has less memory than that, or the file is none of that
            size.
    """

    def __init__(self, capacity: int, file: int | None = None) -> None:
        physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        if not 0 < capacity <= physical:
            raise InvalidArgumentError(
                f"an arena of {capacity} bytes does not fit this machine",
                field="memory",
                limit=f"1 to {physical} bytes",
            )
        self.capacity = capacity
        file = _memory_file(capacity) if file is None else file
        self._file: int | None = file
        self._bytes: memoryview | None = memoryview(_map(capacity, file))[ARENA_HEAD_BYTES:]

    @classmethod
    def attach(cls, file: int, capacity: int) -> Self:
        """Return the arena that another process made; see the class."""
        return cls(capacity, file)

    @property
    def file(self) -> int:
        """Descriptor of the memory file, for `sendfile` and for other processes.

        The arena begins behind its first `ARENA_HEAD_BYTES`.

        Raises:
            ValueError: the arena is closed.
        """
        if self._file is None:
            raise ValueError("the arena has no memory file")
        return self._file

    def view(self, offset: int, size: int) -> memoryview:
        """Return `size` writable bytes from `offset` on, without a copy.

        Raises:
            ValueError: the run is not inside the arena, or the arena is closed.
        """
        if self._bytes is None:
            raise ValueError("the arena is closed")
        if offset < 0 or size < 0 or offset + size > self.capacity:
            raise ValueError(f"{size} bytes at {offset} are not inside {self.capacity} bytes")
        return self._bytes[offset : offset + size]

    def seal(self) -> bool:
        """Let nobody map the arena for writing any more, nor change its size.

        Mappings that exist stay writable. To be called when every process that may write has one.

        Returns:
            Whether the kernel can do that.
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
        """Give the memory back, as soon as the last view is gone; `view` fails from now on."""
        self._bytes = None
        if self._file is not None:
            os.close(self._file)
            self._file = None


def _memory_file(capacity: int) -> int:
    try:
        file = memfd.create("kvorum-arena")
    except OSError as error:
        raise _refused(capacity, error) from error
    try:
        os.ftruncate(file, ARENA_HEAD_BYTES + capacity)
    except OSError as error:
        os.close(file)
        raise _refused(capacity, error) from error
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
        raise _refused(capacity, error) from error
    return mapping


def _refused(capacity: int, error: Exception) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"an arena of {capacity} bytes cannot be had: {error}", field="memory"
    )
