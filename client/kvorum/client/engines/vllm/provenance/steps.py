"""Tracks which of the planned steps have written their pages.

vLLM gives a page its hash when it plans the step that is to write it. The hash stays if that step
fails, or if a preemption takes the request out of it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from kvorum.client.engines.vllm.engine.interfaces import Request


class Steps:
    """Numbers the steps. Their outputs arrive in order, or never.

    Attributes:
        planned: the number of the latest step.
    """

    def __init__(self) -> None:
        self.planned = 0
        self._in_flight: deque[object] = deque()

    @property
    def ended(self) -> int:
        """The number up to which every step was accepted, or is known to have failed."""
        return self.planned - len(self._in_flight)

    def plan(self, step: object) -> None:
        """Record a `SchedulerOutput` that the workers are about to get."""
        self.planned += 1
        self._in_flight.append(step)

    def accept(self, step: object) -> list[Any]:
        """Record that the scheduler has a step's output; return the earlier steps without one."""
        for position, candidate in enumerate(self._in_flight):
            if candidate is step:
                return [self._in_flight.popleft() for _ in range(position + 1)][:-1]
        return []


class WithdrawnPages:
    """Takes the pages that a preempted request has not written out of vLLM's prefix cache."""

    def __init__(self, kv_cache_manager: Any, page_tokens: Sequence[int]) -> None:
        self._cache = kv_cache_manager
        self._page_tokens = page_tokens

    def preempt(
        self, preempt: Callable[..., Any], request: Request, *args: Any, **named: Any
    ) -> Any:
        """Wrap `Scheduler._preempt_request`. Only steps that were sent count as computed then."""
        tables = self._cache.get_block_ids(request.request_id)
        for table, tokens in zip(tables, self._page_tokens, strict=True):
            self._cache.evict_blocks(set(table[request.num_computed_tokens // tokens :]))
        return preempt(request, *args, **named)
