"""Stores blocks from a background thread.

Generation must not wait for the cluster, so a full queue truncates or drops a job and logs it. That
only costs a later hit.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from kvorum.core.errors import InternalError, InvalidArgumentError, KvorumError

if TYPE_CHECKING:
    from kvorum.client import StoreResult

_LOG: Final = logging.getLogger(__name__)

_BYTES_MAX_DEFAULT: Final = 1 << 30
_DRAIN_BASE_S: Final = 30.0
_DRAIN_BYTES_PER_S_MIN: Final = 32 << 20
_IDLE_S: Final = 5.0
"""Idle time after which the thread exits, so that an unused queue can be collected."""


@dataclass(frozen=True, slots=True)
class StoreJob:
    """The blocks of one prompt to store.

    Attributes:
        run: copies the blocks out of their cache and sends them; called once, in the background.
        nbytes: memory that the job retains until it has run.
        truncate: returns a job for the leading blocks that fit in the given bytes, or None.
    """

    run: Callable[[], StoreResult]
    nbytes: int
    blocks: int
    truncate: Callable[[int], StoreJob | None] | None = None


@dataclass(slots=True)
class StoreStats:
    """Counters of the background store, in blocks except for `failures`.

    Attributes:
        queued: accepted into the queue.
        dropped: not accepted, or discarded by `close`.
        stored: newly stored.
        already_stored: already present in the cluster.
        staged: waiting at a node for the parts of other ranks.
        refused: rejected by the cluster, or skipped after a rejected window or non-finite KV.
        failures: number of errors by class name.
    """

    queued: int = 0
    dropped: int = 0
    stored: int = 0
    already_stored: int = 0
    staged: int = 0
    refused: int = 0
    failures: Counter[str] = field(default_factory=Counter)


class StoreQueue:
    """A bounded queue whose worker thread runs only while there is work.

    The limits cover waiting and running jobs. `bytes_max=None` allows 1 GiB plus the largest job.
    """

    def __init__(self, jobs_max: int, bytes_max: int | None) -> None:
        for name, value in (("jobs_max", jobs_max), ("bytes_max", bytes_max)):
            if value is not None and value < 1:
                raise InvalidArgumentError(f"{name} is {value}", field=name, limit="at least 1")
        self._jobs_max = jobs_max
        self._bytes_max = bytes_max
        self._stats = StoreStats()
        self._changed = threading.Condition()
        self._waiting: deque[StoreJob] = deque()
        self._open_sizes: list[int] = []  # bytes of each waiting or running job
        self._closed = False
        self._crash: BaseException | None = None
        self._thread: threading.Thread | None = None

    @property
    def stats(self) -> StoreStats:
        """A copy of the counters."""
        with self._changed:
            return replace(self._stats, failures=self._stats.failures.copy())

    @property
    def drain_timeout_s(self) -> float:
        """The default time to wait for the jobs that are queued now."""
        with self._changed:
            return _DRAIN_BASE_S + sum(self._open_sizes) / _DRAIN_BYTES_PER_S_MIN

    def submit(self, job: StoreJob) -> int:
        """Queue `job`, or its beginning if it does not fit; return the number of blocks queued."""
        with self._changed:
            admitted = self._admit(job)
            if admitted is None:
                return 0
            job = admitted
            if self._thread is None:
                self._thread = threading.Thread(
                    target=self._work, name="kvorum-store-queue", daemon=True
                )
                self._thread.start()
            self._open_sizes.append(job.nbytes)
            self._stats.queued += job.blocks
            self._waiting.append(job)
            self._changed.notify_all()
            return job.blocks

    def flush(self, timeout_s: float) -> bool:
        """Wait for all queued jobs; False on timeout. Raises `InternalError` after a crash."""
        with self._changed:
            done = self._changed.wait_for(lambda: not self._open_sizes, timeout_s)
            self._raise_crash()
            return done

    def close(self, timeout_s: float) -> bool:
        """Stop accepting jobs, run queued ones until the timeout, and drop the rest.

        Returns whether every job ran and the worker exited. Idempotent; raises like `flush`.
        """
        deadline = time.monotonic() + timeout_s
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            done = self._changed.wait_for(lambda: not self._open_sizes, timeout_s)
            self._drop_waiting()
            thread = self._thread
        if thread is not None:
            thread.join(max(0.0, deadline - time.monotonic()))
            done = done and not thread.is_alive()
        with self._changed:
            self._raise_crash()
        return done

    def _admit(self, job: StoreJob) -> StoreJob | None:
        sizes = self._open_sizes
        if self._closed or self._crash is not None:
            self._drop(job.blocks, "the store queue is closed")
            return None
        if len(sizes) >= self._jobs_max:
            self._drop(job.blocks, f"the queue is full, store_jobs_max={self._jobs_max}")
            return None
        limit = self._bytes_max or _BYTES_MAX_DEFAULT
        room = limit - sum(sizes)
        if self._bytes_max is None:
            # The largest job is exempt: this one if all others fit, otherwise a queued one.
            room += job.nbytes if room >= 0 else max(sizes)
        if job.nbytes <= room:
            return job
        head = job.truncate(room) if job.truncate else None
        if lost := job.blocks - (head.blocks if head else 0):
            self._drop(lost, f"{job.nbytes} bytes needed, {room} free, store_bytes_max={limit}")
        return head

    def _drop(self, blocks: int, reason: str) -> None:
        self._stats.dropped += blocks
        _LOG.warning("store dropped: blocks=%d: %s", blocks, reason)

    def _work(self) -> None:
        try:
            while (job := self._next()) is not None:
                self._run(job)
                self._finish(job)
                # An idle worker must not keep the last prompt's cache in memory.
                del job
        except BaseException as error:  # noqa: BLE001  # raised by flush and close
            with self._changed:
                self._crash = error
                self._drop_waiting()
                self._open_sizes.clear()
            _LOG.exception("store queue worker crashed")

    def _next(self) -> StoreJob | None:
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._closed, _IDLE_S)
            if self._waiting:
                return self._waiting.popleft()
            self._thread = None
            return None

    def _run(self, job: StoreJob) -> None:
        try:
            result = job.run()
        except KvorumError as error:
            _LOG.warning("store failed: blocks=%d: %s", job.blocks, error)
            with self._changed:
                self._stats.refused += job.blocks
                self._stats.failures[type(error).__name__] += 1
            return
        refused = result.refused + job.blocks - len(result.blocks)
        if refused:
            cause = next(iter(result.errors), None)
            _LOG.warning("store refused: blocks=%d of %d: %s", refused, job.blocks, cause)
        with self._changed:
            self._stats.stored += result.stored
            self._stats.already_stored += result.already_stored
            self._stats.staged += result.staged
            self._stats.refused += refused
            self._stats.failures.update(type(error).__name__ for error in result.errors)

    def _finish(self, job: StoreJob) -> None:
        with self._changed:
            self._open_sizes.remove(job.nbytes)
            self._changed.notify_all()

    def _drop_waiting(self) -> None:
        for job in self._waiting:
            self._drop(job.blocks, "the store queue is closed")
            self._open_sizes.remove(job.nbytes)
        self._waiting.clear()
        self._changed.notify_all()

    def _raise_crash(self) -> None:
        if self._crash is not None:
            raise InternalError(
                f"the store queue stopped: {type(self._crash).__name__}: {self._crash}"
            ) from self._crash
