"""Guard: the one thread on which a plug-in is called, so that a call that hangs holds up nobody.

Python cannot stop a thread. A plug-in that never returns keeps the guard's, and only that one:
callers stop waiting at their deadline, and what has not begun by then never does.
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


class Guard:
    """Calls functions one after the other, each under a deadline.

    Args:
        name: of the plug-in, for the thread and for errors.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls: queue.Queue[tuple[Future[Any], Callable[[], Any]] | None]
        self._calls = queue.Queue(WAITING_CALLS_MAX)
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._closed = False

    @property
    def is_closed(self) -> bool:
        """Whether nothing is called any more."""
        return self._closed

    def call(self, function: Callable[[], ResultT], until: float) -> ResultT:
        """Return what `function` returns, or raise what it raises.

        Args:
            function: to be called.
            until: when to stop waiting, on the clock of `time.monotonic`.

        Raises:
            DeadlineError: it did not return in time.
            OverloadedError: too many calls wait.
            UnavailableError: closed.
        """
        future: Future[ResultT] = Future()
        with self._lock:
            if self._closed:
                raise UnavailableError(f"offload engine {self._name} is closed")
            self._start()
            try:
                self._calls.put_nowait((future, function))
            except queue.Full:
                raise OverloadedError(
                    f"too many calls wait for offload engine {self._name}",
                    field="calls",
                    limit=f"{WAITING_CALLS_MAX} calls",
                ) from None
        try:
            return future.result(max(until - time.monotonic(), 0.0))
        except TimeoutError:
            # `function` may have raised a TimeoutError itself, in time: to a caller it is the same.
            future.cancel()
            raise DeadlineError(f"offload engine {self._name} did not answer in time") from None

    def close(self) -> None:
        """Let the thread end after what it does now; what waits is not called any more."""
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
            # A daemon: a plug-in that hangs must not keep the process from ending.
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
            except BaseException as error:  # noqa: BLE001  # whatever a plug-in raises goes to the caller
                future.set_exception(error)
            else:
                future.set_result(result)
            # Or the last call's buffers would be kept until the next one comes.
            del call, future, function
