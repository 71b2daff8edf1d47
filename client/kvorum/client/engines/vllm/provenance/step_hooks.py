"""Replaces the methods with which vLLM plans a step and ends it, to track what it writes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from kvorum.client.engines.vllm.engine.hooks import EngineObjects, intercept
from kvorum.client.engines.vllm.provenance.steps import WithdrawnPages
from kvorum.client.engines.vllm.provenance.weight_updates import WeightMonitor, WeightsListener

_LOG: Final = logging.getLogger("vllm.kvorum")


class StepListener(WeightsListener, Protocol):
    """The connector."""

    def before_step(self) -> None:
        """Undo the loads that were for other weights or adapters than their requests would get."""

    def after_step(self, *, follows_failure: bool) -> None:
        """Act on a step whose output the scheduler is about to process."""


def install(
    engine: EngineObjects,
    monitor: WeightMonitor,
    connector: StepListener,
    page_tokens: Sequence[int],
) -> None:
    """Report to a connector, before it admits its first request. `page_tokens` is by group."""
    provenance, scheduler = monitor.provenance, engine.scheduler

    def schedule(plan: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        monitor.before_step()
        connector.before_step()
        try:
            output = plan(*args, **kwargs)
        except BaseException:
            provenance.origins.invalidate_all()  # no step will write the pages that it hashed
            raise
        monitor.observe_step()
        return output

    def update(
        process: Callable[..., Any], scheduler_output: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if follows_failure := provenance.accept_step(scheduler_output):
            _LOG.warning("Kvorum detected a failed step, and saves no KV that may depend on it")
        connector.after_step(follows_failure=follows_failure)
        return process(scheduler_output, *args, **kwargs)

    monitor.listener = connector
    provenance.foreign.has_other_connectors = scheduler.connector is not connector
    intercept(scheduler, "schedule", schedule)
    intercept(scheduler, "update_from_output", update)
    intercept(scheduler, "_preempt_request", WithdrawnPages(engine.cache, page_tokens).preempt)
    intercept(engine.cache, "allocate_slots", provenance.foreign.allocate)
