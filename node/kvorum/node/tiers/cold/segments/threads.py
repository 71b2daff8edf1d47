"""The threads that run every file operation of one drive, and how far behind they are.

A call on a hung drive may never return and cannot be interrupted. So its caller can be released
without it, and the threads are daemons, unlike those of `ThreadPoolExecutor`.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

from kvorum.node.tiers.errors import AbandonedError

RATE_BYTES_S_MIN: Final = 8 << 20
"""A drive that transfers less while it is busy falls behind; see `IoThreads.delay_s`."""
_LATENCY_S_MAX: Final = 0.02
_local: Final = threading.local()
T = TypeVar("T")


@dataclass(slots=True, eq=False)
class _Call:
    """A queued or running call.

    Attributes:
        claim: taken by the thread that starts it, or by `abandon` if that comes first.
        silent_s: time since it last reported progress.
        allowed_s: how long its transfers so far may take on the slowest usable drive.
        counted_s: the part of `allowed_s` that `IoThreads.delay_s` includes.
    """

    work: Callable[[], Any]
    result: asyncio.Future[Any]
    is_read: bool
    claim: threading.Lock
    returned: asyncio.Future[None] | None = None
    is_transferring: bool = False
    silent_s: float = 0.0
    allowed_s: float = 0.0
    counted_s: float = 0.0


def report_progress() -> None:
    """Record that the current thread's call is long, but not hung."""
    call: _Call | None = getattr(_local, "call", None)
    if call is not None:
        call.silent_s = 0.0


@contextlib.contextmanager
def transfer(size_bytes: int) -> Iterator[None]:
    """Time a read or write. Only these count, so a busy CPU is not taken for a slow drive."""
    call: _Call | None = getattr(_local, "call", None)
    if call is None:
        yield
        return
    call.is_transferring = True
    try:
        yield
    finally:
        call.is_transferring = False
        call.silent_s = 0.0
        call.allowed_s += _LATENCY_S_MAX + size_bytes / RATE_BYTES_S_MIN


class IoThreads:
    """The thread pool of one drive, used from the event loop. Callers bound its queue.

    Attributes:
        delay_s: how much longer recent transfers took than on the slowest usable drive.
    """

    def __init__(self, count: int) -> None:
        self.delay_s = 0.0
        self.is_closed = False
        self._count = count
        self._threads: list[threading.Thread] = []
        self._queue: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._calls: set[_Call] = set()

    @property
    def stalled_s(self) -> float:
        """The longest time for which a running call has made no progress."""
        return max((call.silent_s for call in self._calls), default=0.0)

    def advance(self, passed_s: float) -> None:
        """Add time to `stalled_s` and `delay_s`; call several times per second."""
        running = [call for call in self._calls if call.claim.locked()]
        if any(call.is_transferring for call in running):
            self.delay_s += passed_s
        for call in running:
            call.silent_s += passed_s
            self._count_allowed(call)

    async def run(self, work: Callable[..., T], *args: object, is_read: bool = False) -> T:
        """Run `work` in a thread, even if the caller is cancelled; may raise `AbandonedError`."""
        return await self.submit(work, *args, is_read=is_read)

    def submit(
        self, work: Callable[..., T], *args: object, is_read: bool = False
    ) -> asyncio.Future[T]:
        """Like `run`, but return at once."""
        if self.is_closed:
            raise AbandonedError
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        call = _Call(partial(work, *args), result, is_read, threading.Lock())
        self._calls.add(call)
        self._queue.put(call)
        if len(self._threads) < min(len(self._calls), self._count):
            thread = threading.Thread(target=self._work, name="cold", daemon=True)
            thread.start()
            self._threads.append(thread)
        return result

    def abandon_reads(self) -> None:
        """Release the callers of all pending reads."""
        for call in [call for call in self._calls if call.is_read]:
            self._abandon(call)

    def close(self) -> None:
        """Release all callers and refuse new ones. Each thread ends when its call returns."""
        if self.is_closed:
            return
        self.is_closed = True
        for call in list(self._calls):
            self._abandon(call)
        for _ in self._threads:
            self._queue.put(None)

    def _abandon(self, call: _Call) -> None:
        if call.claim.acquire(blocking=False):
            self._calls.remove(call)
        elif call.returned is None:
            call.returned = call.result.get_loop().create_future()
        if not call.result.done():
            call.result.set_exception(AbandonedError(call.returned))

    def _count_allowed(self, call: _Call) -> None:
        allowed_s = call.allowed_s
        self.delay_s = max(self.delay_s - (allowed_s - call.counted_s), 0.0)
        call.counted_s = allowed_s

    def _work(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        """Run one call; return False once the pool is closed."""
        call = self._queue.get()
        if call is None:
            return False
        if not call.claim.acquire(blocking=False):
            return True
        _local.call = call
        try:
            deliver = partial(call.result.set_result, call.work())
        except Exception as error:  # noqa: BLE001  # raised again in the caller
            deliver = partial(call.result.set_exception, error)
        _local.call = None
        with contextlib.suppress(RuntimeError):  # the loop was closed while the drive hung
            call.result.get_loop().call_soon_threadsafe(self._finish, call, deliver)
        return True

    def _finish(self, call: _Call, deliver: Callable[[], None]) -> None:
        self._calls.remove(call)
        self._count_allowed(call)
        if call.returned is not None:
            call.returned.set_result(None)
        if not call.result.done():
            deliver()
