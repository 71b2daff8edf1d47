"""Host memory for the blocks that cannot move in place, and the gathering of a save's blocks."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from queue import LifoQueue
from typing import Any

from kvorum.client.buffers.deferred import BufferTooSmallError, DeferredBlocks
from kvorum.client.engines.vllm.transfer.pages import Memory, Pages, PageTable
from kvorum.wire.connections.shared_memory import StagingArea


class NonFiniteError(Exception):
    """A save's block has a NaN or an infinity. `block` is its position in the `DeferredBlocks`."""

    def __init__(self, block: int) -> None:
        super().__init__(f"block {block} has a NaN or an infinity")
        self.block = block


class HostBuffer:
    """Memory of `size_bytes` for the transfers of one worker. One thread uses it at a time.

    It is allocated on first use, so a thread that only saves to staging areas has none.
    """

    def __init__(self, pages: Pages, size_bytes: int) -> None:
        self._pages = pages
        self.size_bytes = size_bytes

    @cached_property
    def memory(self) -> Memory:
        """All of it."""
        return self._pages.allocate(self.size_bytes)

    def defer(self, pages: Pages, table: PageTable, after: Any) -> DeferredBlocks:
        """Return pages for a store, which copies them once it has a target.

        The store raises `NonFiniteError`, and `BufferTooSmallError` if it needs all blocks here at
        once and they do not fit.
        """
        gather = _Gather(self, pages, table, after)
        return DeferredBlocks(len(table), gather.block_bytes, gather.to_buffer, gather.to_stage)


class _Gather:
    """The blocks of one store."""

    def __init__(self, buffer: HostBuffer, pages: Pages, table: PageTable, after: Any) -> None:
        self.block_bytes = table.shape[1] * pages.layout.page_bytes
        self._buffer = buffer
        self._buffer_blocks = buffer.size_bytes // self.block_bytes
        self._pages = pages
        self._table = table
        self._after = after

    def to_buffer(self) -> tuple[list[memoryview], list[int]]:
        count = len(self._table)
        if count > self._buffer_blocks:
            raise BufferTooSmallError
        checksums = self._copy(range(count), self._buffer.memory)
        return split_blocks(self._buffer.memory, count, self.block_bytes), checksums

    def to_stage(self, positions: Sequence[int], stage: StagingArea, offset: int) -> list[int]:
        target = stage.array[offset : offset + len(positions) * self.block_bytes]
        if self._pages.can_use(stage):
            return self._copy(positions, target)
        checksums = []
        for first in range(0, len(positions), self._buffer_blocks):
            some = positions[first : first + self._buffer_blocks]
            checksums += self._copy(some, self._buffer.memory)
            size = len(some) * self.block_bytes
            target[first * self.block_bytes :][:size] = self._buffer.memory[:size]
        return checksums

    def _copy(self, positions: Sequence[int], target: Memory) -> list[int]:
        gathered = self._pages.gather(self._table[list(positions)], target, self._after)
        if gathered.non_finite_block is not None:
            raise NonFiniteError(positions[gathered.non_finite_block])
        checksums: list[int] = gathered.checksums.tolist()
        return checksums


def split_blocks(memory: Memory, count: int, block_bytes: int) -> list[memoryview]:
    """Return a view of each of the first `count` blocks."""
    return [memory.data[at * block_bytes : (at + 1) * block_bytes] for at in range(count)]


class BufferPool:
    """A buffer for each of the `threads` of `executor`.

    Allocating one takes longer than filling it. So with `preallocates`, the threads do that before
    any request waits for it.
    """

    def __init__(
        self,
        create: Callable[[], HostBuffer],
        executor: ThreadPoolExecutor,
        threads: int,
        *,
        preallocates: bool,
    ) -> None:
        self._free: LifoQueue[HostBuffer] = LifoQueue()
        for _ in range(threads):
            if preallocates:
                executor.submit(self._preallocate, create())
            else:
                self._free.put(create())

    @contextlib.contextmanager
    def take(self) -> Iterator[HostBuffer]:
        """Yield a buffer that no other thread uses until the exit."""
        buffer = self._free.get()
        try:
            yield buffer
        finally:
            self._free.put(buffer)

    def _preallocate(self, buffer: HostBuffer) -> None:
        try:
            _ = buffer.memory
        finally:  # after an error, a transfer tries again and logs it
            self._free.put(buffer)
