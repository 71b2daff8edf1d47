"""Runs a plug-in's calls on one dedicated thread, so that a hung call blocks no caller.

Python cannot stop a thread. Callers stop waiting at their deadline, and calls that have not started
by then are cancelled.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final, TypeVar

from kvorum.core.errors import DeadlineError, OverloadedError, UnavailableError

ResultT = TypeVar("ResultT")

WAITING_CALLS_MAX: Final = 64


class PluginThread:
    """Runs functions sequentially for the plug-in `name`, each with a deadline."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls: queue.Queue[tuple[Future[Any], Callable[[], Any]] | None]
        self._calls = queue.Queue(WAITING_CALLS_MAX)
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._closed = False

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def call(self, function: Callable[[], ResultT], until: float) -> ResultT:
        """Call `function` and wait for its result until the monotonic time `until`.

        Raises:
            DeadlineError: it did not return in time.
            OverloadedError: too many calls are queued.
            UnavailableError: the thread is closed.
        """
        future: Future[ResultT] = Future()
        with self._lock:
            if self._closed:
                raise UnavailableError(f"plug-in {self._name} is closed")
            self._start()
            try:
                self._calls.put_nowait((future, function))
            except queue.Full:
                raise OverloadedError(
                    f"call queue of plug-in {self._name} is full",
                    field="calls",
                    limit=f"{WAITING_CALLS_MAX} calls",
                ) from None
        try:
            return future.result(max(until - time.monotonic(), 0.0))
        except TimeoutError:
            # A TimeoutError raised by `function` itself is treated the same.
            future.cancel()
            raise DeadlineError(f"plug-in {self._name} timed out") from None

    def close(self) -> None:
        """Cancel queued calls and stop the thread after the current one."""
        with self._lock:
            self._closed = True
            while not self._calls.empty():
                waiting = self._calls.get_nowait()
                if waiting is not None:
                    waiting[0].cancel()
            if self._thread is not None:
                self._calls.put_nowait(None)

    def _start(self) -> None:
        if self._thread is None:
            # A daemon thread, so that a hung plug-in cannot block process exit.
            self._thread = threading.Thread(
                target=self._serve, name=f"kvorum-offload-{self._name}", daemon=True
            )
            self._thread.start()

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            future, function = call
            if not future.set_running_or_notify_cancel():
                continue
            try:
                result = function()
            except BaseException as error:  # noqa: BLE001  # delivered to the caller
                future.set_exception(error)
            else:
                future.set_result(result)
            # Do not keep the last call's buffers while idle.
            del call, future, function
