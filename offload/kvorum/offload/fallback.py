"""Runs work on a plug-in and repeats in software whatever fails, is wrong or times out."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TypeVar

from kvorum.core.errors import OverloadedError, UnavailableError
from kvorum.core.pacing.circuit_breaker import BreakerState
from kvorum.offload.batch_jobs import OPERATIONS, ChecksumJob, CompressJob, DecompressJob, Job
from kvorum.offload.plugin import Plugin, PluginOutcome, PluginStats
from kvorum.offload.protocol import Algorithm, Capabilities, Octets
from kvorum.offload.registry import Refusal, StartedEngine
from kvorum.offload.settings import OffloadSettings
from kvorum.offload.software import SoftwareEngine

ResultT = TypeVar("ResultT")

_WAITING_THREADS = 4


@dataclass(frozen=True, slots=True)
class OffloadStats:
    """Cumulative counters of a `FallbackEngine`.

    Attributes:
        software_items: items processed in software.
        moved_items: those among them that were first submitted to the plug-in.
        plugin: the plug-in's counters.
        plugin_items: items that the plug-in completed, by operation.
    """

    software_items: int
    moved_items: int
    plugin: PluginStats = field(default_factory=PluginStats)
    plugin_items: Mapping[str, int] = field(default_factory=dict, compare=False)


class FallbackEngine:
    """An `OffloadEngine` that falls back to software.

    Args:
        settings: deadlines and verification rate for the plug-in.
        found: the started plug-in, the reason for its rejection, or None for software only.

    Attributes:
        refusal: why the plug-in was rejected, if it was.
        offloaded: the algorithms that the plug-in supports; none without one.
    """

    def __init__(
        self, settings: OffloadSettings, found: StartedEngine | Refusal | None = None
    ) -> None:
        self.refusal = found if isinstance(found, Refusal) else None
        self._settings = settings
        self._software = SoftwareEngine(settings.workers, settings.pending_items_max)
        self._plugin: Plugin | None = None
        self.offloaded: frozenset[Algorithm] = frozenset()
        if isinstance(found, StartedEngine):
            self.offloaded = found.capabilities.algorithms
            self._plugin = Plugin(found, settings, self._software)
        self._plugin_items = dict.fromkeys(OPERATIONS, 0)
        self._software_items = 0
        self._moved_items = 0
        self._pending = 0
        self._closed = False
        self._lock = threading.Lock()
        self._pool = ThreadPoolExecutor(_WAITING_THREADS, thread_name_prefix="kvorum-offload-wait")

    @property
    def name(self) -> str:
        """The plug-in's name; `software` without one."""
        return self._plugin.name if self._plugin else self._software.capabilities.name

    @property
    def capabilities(self) -> Capabilities:
        """All algorithms, because software covers those that the plug-in lacks."""
        return replace(self._software.capabilities, name=self.name)

    @property
    def state(self) -> BreakerState:
        """The state of the plug-in's circuit breaker; closed without a plug-in."""
        return self._plugin.state if self._plugin else BreakerState.CLOSED

    @property
    def stats(self) -> OffloadStats:
        """A snapshot of the counters."""
        plugin = self._plugin.stats if self._plugin else PluginStats()
        with self._lock:
            return OffloadStats(
                self._software_items, self._moved_items, plugin, dict(self._plugin_items)
            )

    def disable(self, reason: str) -> None:
        """Disable the plug-in, because the caller found one of its results to be wrong."""
        if self._plugin is not None:
            self._plugin.record_wrong_result(reason)

    def crc32c(self, views: Sequence[Octets]) -> list[int]:
        """Return the CRC-32C of each view; see `OffloadEngine`."""
        return self._run(ChecksumJob(views))

    def compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[bytes]:
        """Return each view compressed; see `OffloadEngine`."""
        return self._run(CompressJob(algorithm, views))

    def decompress(
        self,
        algorithm: Algorithm,
        data: Sequence[Octets],
        into: Sequence[memoryview],
        crc32c: Sequence[int] | None = None,
    ) -> None:
        """Fill each target; see `OffloadEngine`.

        With `crc32c`, the checksums of the decompressed items, every result is verified. Without it
        the caller must verify them.

        Raises:
            ChecksumError: the data is malformed or fails its checksum.
        """
        self._run(DecompressJob(algorithm, data, into, crc32c))

    def submit_crc32c(self, views: Sequence[Octets]) -> list[Future[int]]:
        """Return a future for each view; see `OffloadEngine`."""
        return self._submit(ChecksumJob(views))

    def submit_compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[Future[bytes]]:
        """Return a future for each view; see `OffloadEngine`."""
        return self._submit(CompressJob(algorithm, views))

    def submit_decompress(
        self,
        algorithm: Algorithm,
        data: Sequence[Octets],
        into: Sequence[memoryview],
        crc32c: Sequence[int] | None = None,
    ) -> list[Future[None]]:
        """Return a future for each target; see `decompress`."""
        return self._submit(DecompressJob(algorithm, data, into, crc32c))

    def close(self) -> None:
        """Cancel pending work and close both engines. Idempotent."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._software.close()
        if self._plugin is not None:
            self._plugin.close()

    def _run(self, job: Job[ResultT]) -> list[ResultT]:
        self._software.check_batch(job.algorithm, len(job.sizes))
        self._check_open()
        results = self._results(job, range(len(job.sizes)))
        return [results[at] for at in range(len(job.sizes))]

    def _results(self, job: Job[ResultT], wanted: Sequence[int]) -> dict[int, ResultT]:
        """Return the result of every wanted item.

        Raises:
            KvorumError: an item's input is invalid.
        """
        outcome: PluginOutcome[ResultT] = PluginOutcome()
        offered = self._plugin.eligible(job, wanted) if self._plugin else []
        if self._plugin and offered:
            outcome = self._plugin.run(job, offered)
        results = outcome.results
        left = [at for at in wanted if at not in results]
        with self._lock:
            self._plugin_items[job.operation] += len(results)
            self._software_items += len(left)
            self._moved_items += len(offered) - len(results)
        if left:
            results.update(zip(left, job.software(self._software, left), strict=True))
            if self._plugin:
                self._plugin.penalize(outcome)
        return results

    def _submit(self, job: Job[ResultT]) -> list[Future[ResultT]]:
        """Run a job on the thread pool, skipping items that are cancelled before it starts."""
        self._software.check_batch(job.algorithm, len(job.sizes))
        futures: list[Future[ResultT]] = [Future() for _ in job.sizes]
        with self._lock:
            self._check_open()
            if self._pending + len(futures) > self._settings.pending_items_max:
                raise OverloadedError(
                    f"offload queue is full: {self._pending} items pending",
                    field="pending_items_max",
                    limit=f"{self._settings.pending_items_max} items",
                )
            self._pending += len(futures)
            task = self._pool.submit(self._fulfil, job, futures)
        task.add_done_callback(lambda done: self._settled(futures, is_cancelled=done.cancelled()))
        return futures

    def _settled(self, futures: Sequence[Future[ResultT]], *, is_cancelled: bool) -> None:
        with self._lock:
            self._pending -= len(futures)
        if is_cancelled:
            for future in futures:
                future.cancel()

    def _fulfil(self, job: Job[ResultT], futures: Sequence[Future[ResultT]]) -> None:
        wanted = [at for at, future in enumerate(futures) if future.set_running_or_notify_cancel()]
        try:
            results = self._results(job, wanted)
        except BaseException:  # noqa: BLE001  # retry singly to find the failing item
            for at in wanted:
                self._fulfil_one(job, at, futures[at])
            return
        for at in wanted:
            futures[at].set_result(results[at])

    def _fulfil_one(self, job: Job[ResultT], at: int, future: Future[ResultT]) -> None:
        try:
            (result,) = job.software(self._software, [at])
        except BaseException as error:  # noqa: BLE001  # delivered through the future
            future.set_exception(error)
        else:
            future.set_result(result)

    def _check_open(self) -> None:
        if self._closed:
            raise UnavailableError("the offload engine is closed")
