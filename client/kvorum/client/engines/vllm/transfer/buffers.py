"""Host memory for the blocks that cannot move in place, and the gathering of a save's blocks."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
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
    """Memory for `blocks` blocks of `block_bytes`. One thread uses it at a time.

    It is allocated on first use, so a thread that only saves to staging areas has none.
    """

    def __init__(self, pages: Pages, blocks: int, block_bytes: int) -> None:
        self._pages = pages
        self._blocks = blocks
        self._block_bytes = block_bytes

    @cached_property
    def memory(self) -> Memory:
        """All of it."""
        return self._pages.allocate(self._blocks * self._block_bytes)

    def defer(self, table: PageTable, after: Any) -> DeferredBlocks:
        """Return pages for a store, which copies them once it has a target.

        The store raises `NonFiniteError`, and `BufferTooSmallError` if it needs all blocks here at
        once and they do not fit.
        """
        gather = partial(self._gather_all, table, after)
        gather_to_stage = partial(self._gather_to_stage, table, after)
        return DeferredBlocks(len(table), self._block_bytes, gather, gather_to_stage)

    def _gather_all(self, table: PageTable, after: Any) -> tuple[list[memoryview], list[int]]:
        if len(table) > self._blocks:
            raise BufferTooSmallError
        checksums = self._gather(table, range(len(table)), self.memory, after)
        return split_blocks(self.memory, len(table), self._block_bytes), checksums

    def _gather_to_stage(
        self,
        table: PageTable,
        after: Any,
        positions: Sequence[int],
        stage: StagingArea,
        offset: int,
    ) -> list[int]:
        target = stage.array[offset : offset + len(positions) * self._block_bytes]
        if self._pages.can_use(stage):
            return self._gather(table, positions, target, after)
        checksums = []
        for first in range(0, len(positions), self._blocks):
            some = positions[first : first + self._blocks]
            checksums += self._gather(table, some, self.memory, after)
            size = len(some) * self._block_bytes
            target[first * self._block_bytes :][:size] = self.memory[:size]
        return checksums

    def _gather(
        self, table: PageTable, positions: Sequence[int], target: Memory, after: Any
    ) -> list[int]:
        gathered = self._pages.gather(table[list(positions)], target, after)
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
