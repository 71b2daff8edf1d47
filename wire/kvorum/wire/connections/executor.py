"""The threads that run blocking bulk I/O for the event loop, and its cancellation."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from kvorum.core.errors import UnavailableError
from kvorum.wire.connections.connection import Connection
from kvorum.wire.exceptions import clear_tracebacks, raise_if_cancelled

T = TypeVar("T")

TRANSFER_THREADS_MAX: Final = 16
LOOKUP_THREADS_MAX: Final = 64
"""Threads start on demand."""
LOOKUP_THREADS_PER_NODE: Final = 4
"""Keeps a hung node from occupying all lookup threads."""


class CancelHandle:
    """Lets another thread abort one transfer without affecting later users of its connection."""

    __slots__ = ("_aborted", "_conn", "_lock", "_started")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._conn: Connection | None = None
        self._started = self._aborted = False

    def use(self, conn: Connection, transfer: Callable[[Connection], T]) -> T | None:
        """Run `transfer`; return None if it was aborted before it started."""
        with self._lock:
            if self._aborted:
                return None
            self._conn, self._started = conn, True
        try:
            return transfer(conn)
        finally:
            with self._lock:
                self._conn = None

    def abort(self) -> bool:
        """Abort the transfer, or prevent it from starting; return whether it had started."""
        with self._lock:
            self._aborted = True
            if self._conn is not None:
                self._conn.abort()
            return self._started


class _NodeLookups:
    """The lookups that wait for one node, and the number of threads that run them.

    Each thread takes the next lookup itself. If the event loop had to start it, a busy loop would
    limit a node to a few lookups per iteration.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting = deque[tuple[Future[Any], Callable[[], object]]]()
        self._threads = 0

    def add(self, query: Callable[[], T], start: Callable[..., object]) -> Future[T]:
        """Queue a lookup, and `start` another thread unless the node has its maximum."""
        result = Future[T]()
        with self._lock:
            if self._threads < LOOKUP_THREADS_PER_NODE:
                start(self._run)
                self._threads += 1
            while self._waiting and self._waiting[0][0].cancelled():  # the node may be hung
                self._waiting.popleft()
            self._waiting.append((result, query))
        return result

    def _run(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        with self._lock:
            if not self._waiting:
                self._threads -= 1
                return False
            result, query = self._waiting.popleft()
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(query())
            except Exception as error:  # noqa: BLE001  # raised by `run_lookup`
                result.set_exception(error)
                del result  # the error's traceback refers to this frame
        return True


class IoExecutor:
    """Thread pools that run blocking bulk I/O for the event loop."""

    def __init__(self) -> None:
        self._transfers = ThreadPoolExecutor(TRANSFER_THREADS_MAX, thread_name_prefix="kvorum-bulk")
        self._lookups = ThreadPoolExecutor(LOOKUP_THREADS_MAX, thread_name_prefix="kvorum-lookup")
        self._nodes = WeakValueDictionary[str, _NodeLookups]()
        self._closed = False

    async def run_transfer(
        self, task: Callable[[], T], cancel_handle: CancelHandle | None = None
    ) -> T:
        """Run a task that accesses the caller's memory.

        On cancellation, aborts `cancel_handle` and waits until the task has stopped using that
        memory.
        """
        queued = self._start(self._transfers, task)
        running = asyncio.wrap_future(queued)
        try:
            # Not `shield`, which would log the error of a transfer that was aborted on purpose.
            await asyncio.wait((running,))
            return running.result()
        except asyncio.CancelledError:
            if running.cancelled():  # by `close`
                raise_if_cancelled()
                self._check_open()
            queued.cancel()
            running.add_done_callback(_retrieve_error)
            started = cancel_handle is None or cancel_handle.abort()
            while started and not running.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait((running,))
            raise

    async def run_lookup(self, node: str, query: Callable[[], T]) -> T:
        """Run a lookup in a separate pool, so that it never queues behind transfers.

        On cancellation a lookup that has started runs to completion, which keeps its connection
        usable.
        """

        def run() -> T:
            self._check_open()
            return query()

        lookups = self._nodes.setdefault(node, _NodeLookups())
        return await asyncio.wrap_future(lookups.add(run, partial(self._start, self._lookups)))

    def submit(self, task: Callable[[], None]) -> None:
        """Run a task in the background, unless the client is closed or Python is exiting."""
        # After a RuntimeError, the task is queued for a thread that already runs.
        with contextlib.suppress(UnavailableError, RuntimeError):
            self._start(self._lookups, task)

    def close(self) -> None:
        """Reject new tasks; running ones finish."""
        self._closed = True
        self._transfers.shutdown(wait=False, cancel_futures=True)
        self._lookups.shutdown(wait=False)  # queued lookups fail in their threads

    def _start(self, threads: ThreadPoolExecutor, task: Callable[[], T]) -> Future[T]:
        self._check_open()
        try:
            return threads.submit(task)
        except RuntimeError as error:
            if "shutdown" not in str(error):  # no thread could start, but the task is queued
                raise
            raise UnavailableError("the interpreter is exiting") from error

    def _check_open(self) -> None:
        if self._closed:
            raise UnavailableError("the client was closed during the call")


def _retrieve_error(done: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the error of an abandoned future."""
    if not done.cancelled():
        clear_tracebacks(done.exception())
