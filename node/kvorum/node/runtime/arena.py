"""The shared-memory region that holds every block. Its size is the node's capacity.

The arena is prefaulted after startup, so requests take no page faults and a machine with too little
memory fails before the node is ready instead of under load. That takes about a CPU second per GiB,
so it runs on several threads while the node already serves. Where the kernel can, the pages are
huge, which takes less time and makes `sendfile` and copies faster.

It is a memfd. The node's two processes map it for writing and local clients map it for reading;
`seal` enforces the latter, except on a host node with `writable_arena`. There the bytes may change
at any time, so no code may derive a checksum from them that it does not compare with a known one.

Both processes also have a *spare* file, which takes no memory unless it replaces the first; see
`kvorum.node.data.arena_replacement`.
"""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from kvorum.core.errors import InvalidArgumentError
from kvorum.system import cgroups
from kvorum.system.memory import memfd, numa
from kvorum.system.memory.huge_pages import advise, collapse, copy_bytes, map_aligned, remap
from kvorum.wire.frames.session import ARENA_HEAD_BYTES

_PAGE: Final = mmap.PAGESIZE
_THREADS_MAX: Final = 16
_COPY_STEP_BYTES: Final = 32 << 20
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
        spare: likewise, the spare file.
        lazy_bytes: further bytes, which `prefault` leaves to be allocated on first use.

    Attributes:
        clients_may_write: whether `seal` has left the file writable.

    Raises:
        InvalidArgumentError: the machine has too little memory, or `file` has the wrong size.
    """

    _file: int | None = None
    _spare: int | None = None

    def __init__(
        self,
        capacity: int,
        file: int | None = None,
        spare: int | None = None,
        *,
        lazy_bytes: int = 0,
    ) -> None:
        physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        if not 0 < capacity <= physical:
            raise InvalidArgumentError(
                f"arena size {capacity} bytes is out of range for this machine",
                field="memory",
                limit=f"1 to {physical} bytes",
            )
        self._prefault_end = ARENA_HEAD_BYTES + capacity
        self.capacity = capacity + lazy_bytes
        self.clients_may_write = False
        file = _memory_file(self.capacity) if file is None else file
        self._mapping: memoryview | None = _map(self.capacity, file)
        self._file = file
        self._bytes: memoryview | None = self._mapping[ARENA_HEAD_BYTES:]
        self._spare = _memory_file(self.capacity) if spare is None else spare
        self._prefaulters: list[threading.Thread] = []
        self._files_lock = threading.Lock()  # keeps both files open during a copy or a switch

    @property
    def file(self) -> int:
        """The memfd, for `sendfile` and other processes. Offset 0 is at `ARENA_HEAD_BYTES`."""
        if self._file is None:
            raise ValueError("the arena is closed")
        return self._file

    @property
    def spare(self) -> int:
        """The spare memfd."""
        if self._spare is None:
            raise ValueError("the arena is closed, or has been replaced")
        return self._spare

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
        for _ in range(_thread_count()):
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

    def seal(self, *, writable: bool = False) -> bool:
        """Forbid resizing, further seals and, unless `writable`, new writable mappings.

        Existing mappings stay writable. Call it once, after every writer has mapped the arena.

        Returns:
            Whether the kernel supports this.
        """
        if self._file is None:
            return False
        try:
            memfd.seal(self._file, writable=writable)
        except OSError:
            return False
        self.clients_may_write = writable
        return True

    def copy_to_spare(
        self, ranges: Iterable[tuple[int, int]], has_memory: Callable[[], bool]
    ) -> None:
        """Copy ranges, as (offset, size), to the spare file. Nothing may write to them meanwhile.

        Raises:
            MemoryError: `has_memory` returned False. The spare file is empty again.
            OSError: it cannot be mapped.
        """
        file_bytes = ARENA_HEAD_BYTES + self.capacity
        with self._files_lock:
            mapping = map_aligned(self.spare, file_bytes, writable=True)
            numa.interleave(mapping)
            spare = mapping[ARENA_HEAD_BYTES:]

            def copy(batch: list[tuple[int, int]]) -> bool:
                source = self._bytes
                if source is None or not has_memory():
                    return False
                for start, end in batch:
                    copy_bytes(spare[start:end], source[start:end])
                return True

            with ThreadPoolExecutor(_thread_count(), "arena-copy") as threads:
                is_complete = all(threads.map(copy, _batches(ranges)))
            if not is_complete:
                os.ftruncate(self.spare, 0)
                os.ftruncate(self.spare, file_bytes)
                raise MemoryError("the free memory ran out during the copy")

    def switch_to_spare(self) -> None:
        """Make all views and `file` refer to the spare file. It blocks; reads may continue."""
        for thread in self._prefaulters:
            thread.join()
        with self._files_lock:
            if self._mapping is None:
                return
            remap(self._mapping, self.spare)
            os.dup2(self.spare, self.file, inheritable=False)  # `sendfile` keeps the number
            os.close(self.spare)
            self._spare = None
            self.clients_may_write = False  # they never get this file

    def close(self) -> None:
        """Release the memory once the last view is dropped. Later calls of `view` fail."""
        self._mapping = self._bytes = None
        for thread in self._prefaulters:
            thread.join()
        with self._files_lock:
            self._close_files()

    def __del__(self) -> None:
        self._close_files()

    def _close_files(self) -> None:
        for file in (self._file, self._spare):
            if file is not None:
                os.close(file)
        self._file = self._spare = None


def _thread_count() -> int:
    return min(cgroups.spare_cpus() or 1, _THREADS_MAX)


def _batches(ranges: Iterable[tuple[int, int]]) -> Iterator[list[tuple[int, int]]]:
    """Yield the (start, end) of all bytes, in groups of about `_COPY_STEP_BYTES`."""
    batch, batch_bytes = list[tuple[int, int]](), 0
    for offset, size in ranges:
        for start in range(offset, offset + size, _COPY_STEP_BYTES):
            end = min(start + _COPY_STEP_BYTES, offset + size)
            batch.append((start, end))
            batch_bytes += end - start + _PAGE
            if batch_bytes >= _COPY_STEP_BYTES:
                yield batch
                batch, batch_bytes = [], 0
    yield batch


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
        mapping = map_aligned(file, ARENA_HEAD_BYTES + capacity, writable=True)
    except (OSError, ValueError) as error:
        os.close(file)
        raise _allocation_error(capacity, error) from error
    numa.interleave(mapping)
    return mapping


def _populate(pages: memoryview) -> None:
    """Fault pages in. In a memory file, reading a page allocates it and maps it for writing too."""
    if not advise(pages, _MADV_POPULATE_READ):
        for offset in range(0, pages.nbytes, _PAGE):  # before Linux 5.14
            _ = pages[offset]


def _allocation_error(capacity: int, error: Exception) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"cannot allocate an arena of {capacity} bytes: {error}", field="memory"
    )
