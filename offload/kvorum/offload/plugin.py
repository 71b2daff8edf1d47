"""Calls an untrusted engine with deadlines, result verification and a circuit breaker."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future
from dataclasses import dataclass, field, replace
from typing import Final, Generic, TypeVar

from kvorum.core.errors import DeadlineError, InvalidArgumentError
from kvorum.core.pacing.circuit_breaker import BreakerState, CircuitBreaker
from kvorum.offload import selftest
from kvorum.offload.batch_jobs import Job, SuspectResultError, WrongResultError
from kvorum.offload.futures import unfinished
from kvorum.offload.registry import StartedEngine
from kvorum.offload.settings import OffloadSettings
from kvorum.offload.software import SoftwareEngine

_LOG: Final = logging.getLogger(__name__)
_MIB: Final = 1 << 20

ResultT = TypeVar("ResultT")


@dataclass(slots=True)
class PluginStats:
    """Cumulative counters of a plug-in.

    Attributes:
        items: items completed.
        failures: failed calls or items.
        late: calls that timed out.
        wrong: wrong results.
        opens: times that its circuit breaker opened.
        probes: self-tests after the initial one.
    """

    items: int = 0
    failures: int = 0
    late: int = 0
    wrong: int = 0
    opens: int = 0
    probes: int = 0


@dataclass(slots=True)
class PluginOutcome(Generic[ResultT]):
    """The outcome of one job on a plug-in.

    Attributes:
        results: results that arrived in time, by item.
        refused: items that it rejected as malformed.
        doubtful: items whose result failed the caller's checksum.
    """

    results: dict[int, ResultT] = field(default_factory=dict)
    refused: list[int] = field(default_factory=list)
    doubtful: list[int] = field(default_factory=list)


class Plugin:
    """A started engine with its circuit breaker; `software` verifies its results."""

    def __init__(
        self, started: StartedEngine, settings: OffloadSettings, software: SoftwareEngine
    ) -> None:
        self.name = started.capabilities.name
        self._started = started
        self._settings = settings
        self._software = software
        self._breaker = CircuitBreaker(settings.failures_max, settings.open_s, settings.open_s_max)
        self._stats = PluginStats()
        self._lock = threading.Lock()
        self._items_until_check = 0

    @property
    def state(self) -> BreakerState:
        """The state of the circuit breaker."""
        with self._lock:
            return self._breaker.state

    @property
    def stats(self) -> PluginStats:
        """A copy of the counters."""
        with self._lock:
            return replace(self._stats, opens=self._breaker.opens)

    def eligible(self, job: Job[ResultT], wanted: Sequence[int]) -> list[int]:
        """Return the items that the plug-in can take now, and start a probe if one is due."""
        capabilities = self._started.capabilities
        if job.algorithm not in capabilities.algorithms:
            return []
        with self._lock:
            is_due = self._breaker.probe_due(time.monotonic())
            if is_due:
                self._breaker.probe_started()
            allows = self._breaker.allows
        if is_due:
            threading.Thread(target=self._probe, name="kvorum-offload-probe", daemon=True).start()
        return (
            [at for at in wanted if job.sizes[at] <= capabilities.item_bytes_max] if allows else []
        )

    def run(self, job: Job[ResultT], items: Sequence[int]) -> PluginOutcome[ResultT]:
        """Process items within a deadline that grows with their size."""
        until = time.monotonic() + self._settings.deadline_s
        until += self._settings.deadline_s_per_mib * sum(job.sizes[at] for at in items) / _MIB
        step = self._started.capabilities.batch_items_max
        outcome: PluginOutcome[ResultT] = PluginOutcome()
        for start in range(0, len(items), step):
            batch = items[start : start + step]
            futures = self._submitted(job, batch, until)
            if futures is None:
                break
            waiting = unfinished(futures, until)
            self._collect(job, dict(zip(batch, futures, strict=True)), outcome)
            if waiting:
                self._record_timeout()
            if waiting or self.state is not BreakerState.CLOSED:
                break
        with self._lock:
            self._stats.items += len(outcome.results)
            if len(outcome.results) == len(items) and self._breaker.allows:
                self._breaker.record_success()  # only the self-test may close an open breaker
        return outcome

    def penalize(self, outcome: PluginOutcome[ResultT]) -> None:
        """Penalize the plug-in for items that software then processed without error."""
        if outcome.doubtful:
            self.record_wrong_result(
                "CRC-32C mismatch on data that software decompressed correctly"
            )
        elif outcome.refused:
            self._record_failure("refusal", "it rejected valid data as malformed")

    def close(self) -> None:
        """Close the engine, waiting at most `start_s`."""
        thread = self._started.thread
        try:
            thread.call(self._started.engine.close, time.monotonic() + self._settings.start_s)
        except Exception:  # noqa: BLE001  # the engine is discarded anyway
            _LOG.warning("offload engine did not close: engine=%s", self.name, exc_info=True)
        thread.close()

    def _submitted(
        self, job: Job[ResultT], batch: Sequence[int], until: float
    ) -> list[Future[ResultT]] | None:
        engine = self._started.engine
        try:
            futures = self._started.thread.call(lambda: job.submit(engine, batch), until)
        except DeadlineError:
            self._record_timeout()
            return None
        except Exception as error:  # noqa: BLE001  # whatever a plug-in raises
            self._record_failure(type(error).__name__, error)
            return None
        if not isinstance(futures, list) or len(futures) != len(batch):
            self.record_wrong_result("expected one future per item")
            return None
        if not all(isinstance(future, Future) for future in futures):
            self.record_wrong_result("a returned item is not a future")
            return None
        return futures

    def _collect(
        self,
        job: Job[ResultT],
        futures: dict[int, Future[ResultT]],
        outcome: PluginOutcome[ResultT],
    ) -> None:
        """Collect finished results and cancel the rest."""
        failure: BaseException | None = None
        for at, future in futures.items():
            if not future.done():
                future.cancel()
                continue
            error = CancelledError() if future.cancelled() else future.exception()
            if isinstance(error, InvalidArgumentError):
                outcome.refused.append(at)
            elif error is not None:
                failure = error
            elif not self._take(job, at, future.result(), outcome):
                return
        if failure is not None:
            self._record_failure(type(failure).__name__, failure)

    def _take(
        self, job: Job[ResultT], at: int, result: ResultT, outcome: PluginOutcome[ResultT]
    ) -> bool:
        """Validate one result; return False if the remaining ones must be discarded."""
        try:
            outcome.results[at] = job.take(at, result, self._software, verify=self._is_checked())
        except SuspectResultError:
            outcome.doubtful.append(at)
        except WrongResultError as error:
            outcome.results.clear()  # the unverified ones are equally suspect
            self.record_wrong_result(error)
            return False
        return True

    def _is_checked(self) -> bool:
        """Return whether to verify the next item in software."""
        if not self._settings.verify_every:
            return False
        with self._lock:
            self._items_until_check -= 1
            if self._items_until_check > 0:
                return False
            self._items_until_check = self._settings.verify_every
            return True

    def _record_failure(self, what: str, error: object) -> None:
        with self._lock:
            self._stats.failures += 1
            self._breaker.record_failure(time.monotonic())
        _LOG.warning("offload engine failed: engine=%s: %s: %s", self.name, what, error)

    def _record_timeout(self) -> None:
        with self._lock:
            self._stats.late += 1
            self._breaker.record_failure(time.monotonic())
        _LOG.warning("offload engine timed out: engine=%s", self.name)

    def record_wrong_result(self, why: object) -> None:
        """Disable the engine until the process restarts."""
        with self._lock:
            self._stats.wrong += 1
            self._breaker.distrust()
        _LOG.error("offload engine disabled after a wrong result: engine=%s: %s", self.name, why)

    def _probe(self) -> None:
        started = self._started
        passed = False
        try:
            started.thread.call(
                lambda: selftest.check(started.engine, started.capabilities),
                time.monotonic() + self._settings.start_s,
            )
            passed = True
        except Exception as error:  # noqa: BLE001  # whatever a plug-in raises
            _LOG.warning("offload engine still fails: engine=%s: %s", self.name, error)
        finally:
            with self._lock:
                self._stats.probes += 1
                self._breaker.probe_ended(time.monotonic(), passed=passed)
        if passed:
            _LOG.info("offload engine recovered: engine=%s", self.name)
