"""Runs large socket transfers on other CPUs while the event loop serves other connections.

A thread makes one call of a connection's stream, which encrypts, copies and checksums without the
GIL. All other state stays on the event loop.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from time import monotonic, thread_time_ns
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.node.bulk.outbox import Counters

Result: TypeAlias = "SimpleQueue[int | Exception]"
"""Receives a transfer's byte count or error. A `Future` would do the same in Python code."""

TRANSFER_BYTES_MIN: Final = 512 << 10
"""A handoff costs the event loop about as much as transferring a quarter of this."""
LONG_BYTES_MIN: Final = 2 << 20
"""From this size, a handoff costs less than the event loop's turns, even without a spare CPU."""
TRANSFER_BYTES_MAX: Final = (16 << 20) + (32 << 10)
"""A block of Llama-3-8B with its trailing checksums."""
TRANSFER_S: Final = 0.25
"""How long one transfer may keep a thread, and so delay its connection's other requests."""
_CONCURRENT_S: Final = 0.005
"""Transfers of two connections that begin within this time count as concurrent."""


def usable_cpus() -> int:
    """Return the number of CPUs that this process may run on."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def take(result: Result) -> int:
    """Return a finished transfer's byte count, or raise its error."""
    count = result.get_nowait()
    if isinstance(count, int):
        return count
    try:
        raise count
    finally:
        del count  # the traceback refers to this frame


def started_pool(count: int, name: str) -> ThreadPoolExecutor:
    """Return a pool whose threads are all running.

    If `submit` had to start one and failed, it would raise but still run the work later, when the
    caller has released the memory that the work writes to.
    """
    pool = ThreadPoolExecutor(max(count, 1), name)
    barrier = threading.Barrier(count + 1)
    try:
        for _ in range(count):
            pool.submit(barrier.wait)
        barrier.wait()
    except BaseException:
        barrier.abort()
        raise
    return pool


class IoThreads:
    """Up to `count` threads, without a queue: if all are busy, the event loop does the transfer.

    Both sides wake each other with `os.write`, which releases the GIL. The woken thread often takes
    the caller's CPU, and a caller that held the GIL would then stall the whole process.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, count: int, counters: Counters) -> None:
        self._loop = loop
        self._count = count
        self._counters = counters
        self._waiting: deque[tuple[Callable[[], int], Result, Callable[[], None]]] = deque()
        self._finished: deque[tuple[Callable[[], None], int]] = deque()
        self._work_out, self._work_in = os.pipe()
        self._done_out, self._done_in = os.pipe()
        loop.add_reader(self._done_out, self._finish)
        self._threads = [
            threading.Thread(target=self._work, name="kvorum-io", daemon=True) for _ in range(count)
        ]
        for thread in self._threads:
            thread.start()
        self.busy = 0
        self._last_fd = -1
        self._last_s = self._concurrent_until_s = self._active_until_s = 0.0

    @property
    def is_active(self) -> bool:
        """Whether a thread is transferring, or was within `TRANSFER_S`."""
        return self.busy > 0 or monotonic() < self._active_until_s

    def should_use(self, fd: int, size: int) -> bool:
        """Return whether a thread should transfer the next of a connection's `size` bytes.

        For up to one window, a single connection would only pay for the handoff. So would a
        process that was restricted to one CPU after it started.
        """
        if size < TRANSFER_BYTES_MIN or self.busy >= self._count:
            return False
        now_s = monotonic()
        if fd != self._last_fd and now_s - self._last_s < _CONCURRENT_S:
            self._concurrent_until_s = now_s + _CONCURRENT_S
        self._last_fd, self._last_s = fd, now_s
        is_alone = not self.busy and now_s >= self._concurrent_until_s
        if is_alone and size <= limits.BULK_WINDOW_BYTES + TRANSFER_BYTES_MIN:
            return False
        return usable_cpus() - 1 > (0 if size >= LONG_BYTES_MIN else self.busy)

    def start(self, transfer: Callable[[], int], on_done: Callable[[], None]) -> Result:
        """Run `transfer` in a thread, and then `on_done` on the event loop."""
        self.busy += 1
        self._counters.thread_transfers += 1
        result: Result = SimpleQueue()
        self._waiting.append((transfer, result, on_done))
        os.write(self._work_in, b".")
        return result

    def _work(self) -> None:
        while os.read(self._work_out, 1):
            self._run(*self._waiting.popleft())
            os.write(self._done_in, b".")

    def _run(
        self, transfer: Callable[[], int], result: Result, on_done: Callable[[], None]
    ) -> None:
        began_ns = thread_time_ns()
        try:
            result.put(transfer())
        except Exception as error:  # noqa: BLE001  # raised on the event loop
            result.put(error)
        self._finished.append((on_done, (thread_time_ns() - began_ns) // 1000))
        del result, on_done  # an error's traceback refers to this frame

    def _finish(self) -> None:
        os.read(self._done_out, 1)
        on_done, cpu_us = self._finished.popleft()
        self.busy -= 1
        self._active_until_s = monotonic() + TRANSFER_S
        self._counters.cpu_us += cpu_us
        on_done()

    def close(self) -> None:
        """End the threads."""
        os.close(self._work_in)
        for thread in self._threads:
            thread.join()
        self._loop.remove_reader(self._done_out)
        self._finished.clear()
        for fd in (self._work_out, self._done_out, self._done_in):
            os.close(fd)
