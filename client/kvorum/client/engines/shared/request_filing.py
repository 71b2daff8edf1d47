"""Files the blocks of an engine's requests under their users and salts, before they are saved."""

from __future__ import annotations

import enum
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from kvorum.client.prompts.saves import SaveIndex, SaveRecord, new_id, should_compact
from kvorum.client.prompts.store import PromptStore
from kvorum.core.errors import KvorumError, OutcomeUnknownError, OverloadedError

_LOG: Final = logging.getLogger(__name__)

_THREADS: Final = 8
_BACKLOG_MAX: Final = 1_024
_RETRY_S: Final = 0.25
_ATTEMPTS_S_MAX: Final = 10.0
"""Time for a write, including its wait for a thread."""
_PAUSE_S: Final = 2.0
"""After a write has been given up, none is started for this long."""
_WARN_INTERVAL_S: Final = 60.0


class Filed(enum.Enum):
    """Whether a save may start."""

    YES = enum.auto()
    NOT_YET = enum.auto()
    NEVER = enum.auto()


class RequestFiling:
    """Writes to the users' index in background threads, which start with the first write."""

    def __init__(self, open_store: Callable[[], PromptStore]) -> None:
        self._open_store = open_store
        self._store: PromptStore | None = None
        self._store_lock = threading.Lock()
        self._threads = ThreadPoolExecutor(_THREADS, "kvorum-filing")
        self._compactor = ThreadPoolExecutor(1, "kvorum-compact")
        self._is_compacting = threading.Lock()
        self._backlog: set[Future[str | None]] = set()
        self._failed_until_s = 0.0
        self._warn_at_s = 0.0
        self._closed = threading.Event()

    @property
    def is_working(self) -> bool:
        """If not, a write would only delay the release of its save's memory."""
        is_open = not self._closed.is_set()
        has_room = len(self._backlog) < _BACKLOG_MAX
        return is_open and has_room and time.monotonic() >= self._failed_until_s

    def write(self, describe: Callable[[], SaveRecord], record_id: str) -> Future[str | None]:
        """Queue a record. The result is its id once it is durable, or None after a failure."""
        record: SaveRecord | None = None

        def attempt(store: PromptStore) -> str:
            nonlocal record, record_id
            record = record or describe()
            index, attempted_id = SaveIndex(store), record_id or new_id()
            record_id = ""  # a failed write may arrive late, and must not replace a longer record
            try:
                index.write(record, attempted_id)
            except OverloadedError:
                self._start_compaction(index)
                raise
            if should_compact(record):
                self._start_compaction(index)
            return attempted_id

        return self._submit(attempt, guards_save=True)

    def run(self, task: Callable[[PromptStore], None]) -> None:
        """Queue a write on which no save depends."""
        if self.is_working:
            self._submit(task, guards_save=False)

    def close(self) -> None:
        """Try each queued write once, and stop."""
        self._closed.set()
        self._threads.shutdown()
        if self._store is not None:
            self._store.close()  # which ends a compaction
        self._compactor.shutdown()

    def _submit(
        self, task: Callable[[PromptStore], str | None], *, guards_save: bool
    ) -> Future[str | None]:
        deadline_s = time.monotonic() + _ATTEMPTS_S_MAX
        running = self._threads.submit(self._repeat, task, deadline_s, guards_save=guards_save)
        self._backlog.add(running)
        running.add_done_callback(self._backlog.discard)
        return running

    def _repeat(
        self, task: Callable[[PromptStore], str | None], deadline_s: float, *, guards_save: bool
    ) -> str | None:
        while True:
            try:
                return task(self._opened_store())
            except Exception as error:  # noqa: BLE001  # a future would hide it
                may_retry = guards_save and isinstance(error, KvorumError) and _may_pass(error)
                if may_retry and time.monotonic() < deadline_s and not self._closed.wait(_RETRY_S):
                    continue
                if guards_save:
                    self._failed_until_s = time.monotonic() + _PAUSE_S
                    self._warn("does not save requests with a user or a salt", error)
                else:
                    self._warn("did not list a conversation", error)
                return None

    def _opened_store(self) -> PromptStore:
        with self._store_lock:
            self._store = self._store or self._open_store()
            return self._store

    def _start_compaction(self, index: SaveIndex) -> None:
        if self._is_compacting.acquire(blocking=False):
            self._compactor.submit(self._compact, index)

    def _compact(self, index: SaveIndex) -> None:
        try:
            index.compact()
        except Exception as error:  # noqa: BLE001  # a future would hide it
            if not self._closed.is_set():
                self._warn("did not make room for further records", error)
        finally:
            self._is_compacting.release()

    def _warn(self, effect: str, error: Exception) -> None:
        if (now_s := time.monotonic()) >= self._warn_at_s:
            self._warn_at_s = now_s + _WARN_INTERVAL_S
            _LOG.warning("Kvorum %s, because the users' index has failed: %s", effect, error)


def _may_pass(error: KvorumError) -> bool:
    """A compaction makes room, and a record may be written twice."""
    return error.retryable or isinstance(error, OverloadedError | OutcomeUnknownError)
