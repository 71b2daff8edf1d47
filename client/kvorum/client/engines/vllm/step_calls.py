"""The part of vLLM's connector interface that needs no vLLM: the calls of a step.

After `on_new_request`, each step has these, in order:

1. In the scheduler: `get_num_new_matched_tokens` and `update_state_after_alloc` for each request
   that it admits, and then `build_connector_meta`.
2. In each worker: `bind_connector_metadata`, and after the forward pass `start_load_kv`,
   `get_transfer_results`, `get_block_ids_with_load_errors` and `build_connector_worker_meta`.
3. In the scheduler, unless the step has failed: `after_step`, `request_finished` and
   `update_connector_output`.

With asynchronous scheduling or pipeline stages, later steps reach 1 before this one reaches 3.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from kvorum.client.engines.vllm.engine.hooks import EngineObjects
from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.client.engines.vllm.messages.handshake import Session
from kvorum.client.engines.vllm.messages.transfers import Results, Transfers
from kvorum.client.engines.vllm.provenance.transfer_params import drop_invalid_params
from kvorum.client.engines.vllm.scheduler import Scheduler
from kvorum.client.engines.vllm.worker.worker import Worker


class StepCalls(ABC):
    """Passes vLLM's calls to the `Scheduler` or the `Worker`, whichever this process has.

    A subclass provides the attributes below.
    """

    _scheduler: Scheduler[Any] | None = None
    _engine: EngineObjects
    _get_connector_metadata: Callable[[], Transfers]

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._worker: Worker | None = None
        self._results = Results()
        self._failed_loads: dict[str, list[int]] = {}
        """By request, the pages that the latest loads have not filled."""

    @abstractmethod
    def _open_worker(self, session: Session) -> Worker:
        """Return this rank's worker, in the first step that has a session."""

    @property
    def has_unordered_loads(self) -> bool:
        """A load waits for all work that precedes it on the engine's stream, as in vLLM's offload.

        Otherwise each step's output would wait for the draft model.
        """
        return False

    def shutdown(self) -> None:
        """Finish the saves and close the client."""
        if side := self._worker or self._scheduler:
            side.close()

    # The scheduler's methods.

    def release_pages(self) -> None:
        """Internal: see `WeightsListener`. Few callers notice that a reset has failed."""
        if self._scheduler:
            self._scheduler.undo_loads(self._engine.free_pages)
            if self._engine.core is not None:
                self._scheduler.release_pages(self._engine.run_in_workers)

    def before_step(self) -> None:
        """Internal: see `StepListener`."""
        if self._scheduler:
            self._scheduler.before_step(self._engine.free_pages)

    def after_step(self, *, follows_failure: bool) -> None:
        """Internal: see `StepListener`."""
        if self._scheduler and follows_failure:
            self._scheduler.recover_saves(self._engine.run_in_workers)
        self._send_last_saves()

    def _send_last_saves(self) -> None:
        """An in-process engine takes no step after its last request."""
        if self._scheduler and self._engine.is_in_process and not self._scheduler.has_requests:
            self._scheduler.send_saves(self._engine.run_in_workers)

    def on_new_request(self, request: Request) -> None:
        """Start the request's lookup."""
        drop_invalid_params(request)
        if self._scheduler:
            self._scheduler.arrived(request)

    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        """Return the tokens to load asynchronously; None while the lookup runs."""
        if not self._scheduler:
            return None, False
        tokens = self._scheduler.match(request, num_computed_tokens)
        return tokens, bool(tokens)

    def update_state_after_alloc(
        self, request: Request, blocks: Any, num_external_tokens: int
    ) -> None:
        """Plan the load into the allocated pages."""
        tables = blocks.get_block_ids() if num_external_tokens else ()
        if self._scheduler:
            self._scheduler.allocated(request, tables, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Transfers:
        """Return this step's transfers."""
        if not self._scheduler:
            return Transfers(None, [], [])
        return self._scheduler.plan(scheduler_output)

    def request_finished_all_groups(self, request: Request, block_ids: Any) -> tuple[bool, Any]:
        """Let vLLM free the request; its saves hold their own references to pages."""
        if not self._scheduler:
            return False, None
        self._scheduler.save_own_hit(request, block_ids)
        report = self._scheduler.finished(request)
        self._send_last_saves()
        return False, report

    def request_finished(self, request: Request, block_ids: Any) -> tuple[bool, Any]:
        """See `request_finished_all_groups`."""
        return self.request_finished_all_groups(request, (block_ids,))

    def update_connector_output(self, connector_output: Any) -> None:
        """Account for the transfers that have ended."""
        if self._scheduler and (results := connector_output.kv_connector_worker_meta):
            self._scheduler.apply(results)

    def has_pending_push_work(self) -> bool:
        """Keep an idle engine stepping until its transfers have ended.

        It also takes a first step, so that the workers connect before a request needs them.
        """
        side = self._scheduler
        return not (side and side.has_sent_session) or side.has_transfers()

    def has_pending_block_frees(self) -> bool:
        """Make vLLM wait for pages that saves will release, instead of preempting a request."""
        return self._scheduler is not None and self._scheduler.holds_free_pages

    # The workers' methods.

    def _start_transfers(self) -> None:
        """The step uses none of their pages, so a load can end with it instead of the next one."""
        worker, transfers = self._step()
        while worker and transfers.loads:
            worker.start_load(transfers.loads.pop(0))
        while worker and transfers.saves:
            worker.start_save(transfers.saves.pop(0))

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Cancel the transfers that the scheduler no longer wants."""
        worker, transfers = self._step()
        if worker:
            worker.give_up_loads(transfers.given_up)
            worker.drop_saves(transfers.dropped)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        """Collect the transfers that have ended; return the requests whose loads did."""
        if self._worker is None:
            return None, set()
        results, self._failed_loads = self._worker.take_results()
        # Between two steps, vLLM takes the results only if a load has ended.
        self._results = self._results.aggregate(results)
        return None, {load.request_id for load in results.loads}

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Return the pages that those loads did not fill, for vLLM to recompute."""
        if self._worker is None or self._worker.has_rows:
            return set()
        return {page for pages in self._failed_loads.values() for page in pages}

    def _failed_requests(self) -> set[str]:
        """Return the requests that recompute their whole hit, as vLLM needs for several groups."""
        return set(self._failed_loads) if self._worker and self._worker.has_rows else set()

    def _take_results(self) -> Results | None:
        if not (self._results.loads or self._results.saves or self._results.buffer_reasons):
            return None
        results, self._results = self._results, Results()
        return results

    def _step(self) -> tuple[Worker | None, Transfers]:
        transfers = self._get_connector_metadata()
        if transfers.session is not None:
            self._worker = self._worker or self._open_worker(transfers.session)
            self._worker.use(transfers.session.fingerprint)
        return self._worker, transfers
