"""Files the blocks of an engine's requests under their users, in background threads."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from kvorum.core.errors import KvorumError, QuotaError

_LOG: Final = logging.getLogger(__name__)

_THREADS: Final = 4
_BACKLOG_MAX: Final = 1_024
_RETRY_S: Final = 1.0
_ATTEMPTS_S_MAX: Final = 60.0


class RequestFiling:
    """Runs the writes to the conversation index, and repeats those that fail."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_THREADS, "kvorum-filing")
        self._backlog: set[Future[None]] = set()
        self._failed_until_s = 0.0
        self._closed = threading.Event()

    @property
    def is_working(self) -> bool:
        """If not, a user's KV must not be saved, because `delete_user` might not find it."""
        return len(self._backlog) < _BACKLOG_MAX and time.monotonic() >= self._failed_until_s

    def submit(self, record: Callable[[], None]) -> None:
        """Queue a write without blocking."""
        running = self._threads.submit(self._run, record, time.monotonic() + _ATTEMPTS_S_MAX)
        self._backlog.add(running)
        running.add_done_callback(self._backlog.discard)

    def close(self) -> None:
        """Try each queued write once, and stop."""
        self._closed.set()
        self._threads.shutdown()

    def _run(self, record: Callable[[], None], deadline_s: float) -> None:
        while True:
            try:
                record()
            except Exception as error:  # noqa: BLE001  # a future would hide it
                is_final = not (isinstance(error, KvorumError) and error.retryable)
                pause_s = _ATTEMPTS_S_MAX if isinstance(error, QuotaError) else 2 * _RETRY_S
                self._failed_until_s = time.monotonic() + pause_s
                if not (is_final or time.monotonic() > deadline_s or self._closed.wait(_RETRY_S)):
                    continue
                _LOG.warning("Kvorum did not file a request under its user: %s", error)
            return
