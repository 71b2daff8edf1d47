"""The threads that copy from staging buffers to the arena, and the requests that wait for one."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

_THREADS_MAX: Final = 16
"""A thread copies and checksums about 4 GB/s, and eight GPUs compute up to 30 GB/s."""


class CopyThreads:
    """A pool whose threads all run from the start. Used on the event loop only.

    If `submit` had to start a thread and failed, it would raise but still run the work later, when
    the caller has released the memory that the work writes to.

    Attributes:
        copies: how many copies are running or queued.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, cpus: int) -> None:
        self.copies = 0
        self._loop = loop
        self._count = min(cpus, _THREADS_MAX)
        self._pool = ThreadPoolExecutor(self._count, "kvorum-copy")
        self._waiters: deque[asyncio.Future[None]] = deque()
        barrier = threading.Barrier(self._count + 1)
        try:
            for _ in range(self._count):
                self._pool.submit(barrier.wait)
            barrier.wait()
        except BaseException:
            barrier.abort()
            raise

    @property
    def is_busy(self) -> bool:
        """Whether every thread has a copy, and the next one is queued."""
        return self.copies > self._count

    def wait(self) -> asyncio.Future[None]:
        """Return a future for when `is_busy`, which must be true now, has ended.

        It reserves no thread, so a waiter that has gone or is stalled delays no other.
        """
        self._waiters.append(self._loop.create_future())
        return self._waiters[-1]

    def run(self, copy: Callable[..., object], *args: object) -> asyncio.Future[object]:
        """Start a copy, even if `is_busy`."""
        done = self._loop.run_in_executor(self._pool, copy, *args)
        self.copies += 1
        done.add_done_callback(self._on_done)
        return done

    def close(self) -> None:
        """Wait for the copies, and end the threads."""
        self._pool.shutdown(wait=True)

    def _on_done(self, _: object) -> None:
        self.copies -= 1
        self._wake_next()

    def _wake_next(self) -> None:
        if self._waiters and not self.is_busy:
            self._waiters.popleft().set_result(None)
            self._loop.call_soon(self._wake_next)  # after that waiter has had its turn
