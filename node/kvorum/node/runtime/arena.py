"""The shared-memory region that holds every block. Its size is the node's capacity.

The arena is prefaulted after startup, so requests take no page faults and a machine with too little
memory fails before the node is ready instead of under load. That takes about a CPU second per GiB,
so it runs on several threads while the node already serves. Where the kernel can, the pages are
huge, which takes less time and makes `sendfile` and copies faster.

It is a memfd. The node's two processes map it for writing and local clients map it for reading;
`seal` enforces the latter.
"""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Iterator
from typing import Final, Self

from kvorum.core.errors import InvalidArgumentError
from kvorum.system import cgroups, memfd
from kvorum.system.huge_pages import advise, collapse, map_aligned
from kvorum.wire.frames.session import ARENA_HEAD_BYTES

_PAGE: Final = mmap.PAGESIZE
_PREFAULT_THREADS_MAX: Final = 16
_PREFAULT_STEP_BYTES: Final = 8 << 20
"""Small, because the process cannot map or unmap other memory during a step."""
_MADV_POPULATE_READ: Final = 22
_COLLAPSE_FAILURES_MAX: Final = 8
"""Consecutive failures after which small pages are used. Each may have compacted memory first."""


class Arena:
    """`capacity` bytes of shared memory.

    Args:
        capacity: size in bytes; the kernel rounds it up to whole pages.
        file: memfd of an existing arena of this capacity, or None to create one. The arena takes
            ownership of the descriptor.
        lazy_bytes: further bytes, which `prefault` leaves to be allocated on first use.

    Raises:
        InvalidArgumentError: the machine has too little memory, or `file` has the wrong size.
    """

    def __init__(self, capacity: int, file: int | None = None, *, lazy_bytes: int = 0) -> None:
        physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        if not 0 < capacity <= physical:
            raise InvalidArgumentError(
                f"arena size {capacity} bytes is out of range for this machine",
                field="memory",
                limit=f"1 to {physical} bytes",
            )
        self._prefault_end = ARENA_HEAD_BYTES + capacity
        self.capacity = capacity + lazy_bytes
        file = _memory_file(self.capacity) if file is None else file
        self._file: int | None = file
        self._mapping: memoryview | None = _map(self.capacity, file)
        self._bytes: memoryview | None = self._mapping[ARENA_HEAD_BYTES:]
        self._prefaulters: list[threading.Thread] = []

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

    def prefault(self) -> None:
        """Start making all pages resident in this process. Their contents do not change."""
        # The threads share this iterator, so each step is taken once.
        starts = iter(range(0, self._prefault_end, _PREFAULT_STEP_BYTES))
        for _ in range(min(cgroups.spare_cpus() or 1, _PREFAULT_THREADS_MAX)):
            thread = threading.Thread(
                target=self._prefault_steps, args=(starts,), name="prefault", daemon=True
            )
            thread.start()
            self._prefaulters.append(thread)

    @property
    def is_prefaulting(self) -> bool:
        """Whether the work that `prefault` started is unfinished."""
        return any(thread.is_alive() for thread in self._prefaulters)

    def _prefault_steps(self, starts: Iterator[int]) -> None:
        failures = 0
        for start in starts:
            mapping = self._mapping
            if mapping is None:
                return
            pages = mapping[start : min(start + _PREFAULT_STEP_BYTES, self._prefault_end)]
            if failures < _COLLAPSE_FAILURES_MAX:
                failures = 0 if collapse(pages) else failures + 1
            _populate(pages)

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
        self._mapping = self._bytes = None
        for thread in self._prefaulters:
            thread.join()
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


def _map(capacity: int, file: int) -> memoryview:
    try:
        if os.fstat(file).st_size < ARENA_HEAD_BYTES + capacity:
            raise ValueError("its file is smaller")  # noqa: TRY301  # handled like a failed mapping
        return map_aligned(file, ARENA_HEAD_BYTES + capacity, writable=True)
    except (OSError, ValueError) as error:
        os.close(file)
        raise _allocation_error(capacity, error) from error


def _populate(pages: memoryview) -> None:
    """Fault pages in. In a memory file, reading a page allocates it and maps it for writing too."""
    if not advise(pages, _MADV_POPULATE_READ):
        for offset in range(0, pages.nbytes, _PAGE):  # before Linux 5.14
            _ = pages[offset]


def _allocation_error(capacity: int, error: Exception) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"cannot allocate an arena of {capacity} bytes: {error}", field="memory"
    )
