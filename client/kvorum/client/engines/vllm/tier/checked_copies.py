"""Keeps unconfirmed and non-finite KV out of the host cache, from where any request may save it.

1. `PendingCopies.plan` records the copies of a step.
2. In each worker, `worker_pages.CopyChecks` queues a check of a copy's pages just before the copy
   itself, and reports a failure together with the copy's end.
3. `PendingCopies.confirm` passes that end on to vLLM once the step has ended too.
4. `PendingCopies.complete_store` makes vLLM discard the rows of a request that failed a check.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.provenance.steps import Steps


@dataclass(slots=True)
class _Copy:
    request_id: str
    step: int
    workers: int
    """Those whose report vLLM still lacks."""
    is_refused: bool = False


class PendingCopies:
    """The scheduler's record of the copies to the host cache."""

    def __init__(self, steps: Steps, workers: int) -> None:
        self._steps = steps
        self._workers = workers
        self._copies: dict[int, _Copy] = {}
        self._early: Counter[int] = Counter()
        """Reports that have arrived before the output of their copy's step."""
        self._early_failures: dict[str, set[int]] = {}
        self._discarded: set[str] = set()
        """The requests whose copies in the latest result of `confirm` are refused."""

    @property
    def has_early_reports(self) -> bool:
        """Whether `confirm` has kept any report back."""
        return bool(self._early)

    def plan(self, store_jobs: Mapping[int, Any]) -> None:
        """Record the copies of the latest step."""
        for job_id, job in store_jobs.items():
            self._copies[job_id] = _Copy(job.req_id, self._steps.planned, self._workers)

    def refuse(self, job_id: int) -> str:
        """Refuse a copy and the later ones of its request; return that request's id."""
        request_id = self._copies[job_id].request_id
        for other_id, copy in self._copies.items():
            if copy.request_id == request_id and other_id >= job_id:
                copy.is_refused = True
        return request_id

    def confirm(self, report: Any) -> Any:
        """Take the workers' `OffloadingWorkerMetadata`, and return what vLLM may see now."""
        self._early.update(report.completed_jobs)
        self._discarded.clear()
        confirmed = {}
        for job_id in list(self._early):
            if copy := self._copies.get(job_id):  # otherwise a load
                if copy.step > self._steps.ended:
                    continue
                if copy.is_refused:
                    self._discarded.add(copy.request_id)
                copy.workers -= self._early[job_id]
                if copy.workers <= 0:
                    del self._copies[job_id]
            confirmed[job_id] = self._early.pop(job_id)
        # vLLM reads a job's failure only from the report that completes it.
        failures = {
            name: job_ids | self._early_failures.get(name, set())
            for name, job_ids in releases.failed_copies(report).items()
        }
        self._early_failures = {name: ids & self._early.keys() for name, ids in failures.items()}
        return replace(report, completed_jobs=confirmed, **failures)

    def complete_store(
        self,
        complete: Callable[..., Any],
        keys: Any,
        req_context: Any,
        success: bool = True,
        **named: Any,
    ) -> Any:
        """Wrap `OffloadingManager.complete_store`."""
        is_kept = success and req_context.req_id not in self._discarded
        return complete(keys, req_context, success=is_kept, **named)
