"""Group commit: concurrent writes are batched so that they share one `fdatasync`."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


class GroupCommit(Generic[ItemT, ResultT]):
    """Queues items and commits them in batches, in submission order.

    The queue is unbounded; callers apply backpressure.

    Attributes:
        pending_bytes: size of the items that are queued or being committed.

    Args:
        commit: makes a batch durable and returns one result per item. If it raises, every item
            of the batch fails with that exception.
        items_max: items per batch.
        bytes_max: bytes per batch. A larger item is committed alone.
        delay_s: how long a batch below `bytes_max` waits for more items.
        prompt_bytes: a batch of this size does not wait either.
        concurrency: batches in progress at once.
    """

    def __init__(
        self,
        commit: Callable[[list[ItemT]], Awaitable[Sequence[ResultT]]],
        *,
        items_max: int,
        bytes_max: int = sys.maxsize,
        delay_s: float = 0.0,
        prompt_bytes: int = sys.maxsize,
        concurrency: int = 1,
    ) -> None:
        self.pending_bytes = 0
        self._commit = commit
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._delay_s = delay_s
        self._prompt_bytes = min(prompt_bytes, bytes_max)
        self._concurrency = concurrency
        self._queue: deque[tuple[ItemT, int, asyncio.Future[ResultT]]] = deque()
        self._workers: set[asyncio.Task[None]] = set()

    @property
    def queued(self) -> int:
        """Number of items whose batch has not started."""
        return len(self._queue)

    def submit(self, item: ItemT, size_bytes: int = 0) -> asyncio.Future[ResultT]:
        """Queue an item. It is committed even if the returned future is cancelled."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[ResultT] = loop.create_future()
        self._queue.append((item, size_bytes, future))
        self.pending_bytes += size_bytes
        if len(self._workers) < self._concurrency:
            self._workers.add(loop.create_task(self._run(), name="group-commit"))
        return future

    async def drain(self) -> None:
        """Stop delaying batches and wait until every submitted item has its result."""
        self._delay_s = 0.0
        while self._workers:
            await asyncio.wait(self._workers)

    async def _run(self) -> None:
        try:
            while self._queue:
                if self._delay_s and self.pending_bytes < self._prompt_bytes:
                    await asyncio.sleep(self._delay_s)
                if self._queue:  # another worker may have emptied it during the delay
                    await self._commit_batch()
        finally:
            # A done callback would run too late: the next `submit` must start a new worker.
            self._workers.difference_update([asyncio.current_task()])

    async def _commit_batch(self) -> None:
        items: list[ItemT] = []
        futures, batch_bytes = [], 0
        while self._queue and len(items) < self._items_max:
            item, size_bytes, future = self._queue[0]
            if items and batch_bytes + size_bytes > self._bytes_max:
                break
            self._queue.popleft()
            items.append(item)
            futures.append(future)
            batch_bytes += size_bytes
        try:
            for future, result in zip(futures, await self._commit(items), strict=True):
                if not future.done():
                    future.set_result(result)
        except Exception as error:  # noqa: BLE001  # otherwise the submitters would wait forever
            for future in futures:
                if not future.done():
                    future.set_exception(error)
        finally:
            self.pending_bytes -= batch_bytes
