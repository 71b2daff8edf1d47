"""Reaches the objects that vLLM gives to no connector; see docs/design/provenance.md."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from kvorum.client.engines.shared.callers import caller_with
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.engine.interfaces import Request


class EngineObjects:
    """The engine core and the scheduler, whose constructors are the callers of its own.

    Attributes:
        cache: the `KVCacheManager`.
        core: None if the scheduler was created without one.
        is_in_process: whether the engine takes steps only while its user waits for a request.
    """

    def __init__(self, kv_cache_manager: Any) -> None:
        self.cache = kv_cache_manager
        self.scheduler = caller_with("schedule")
        self.core = caller_with("model_executor")
        # Only an engine core in a process of its own has this queue.
        self.is_in_process = not hasattr(self.core, "input_queue")

    def is_paused(self) -> bool:
        """Return whether the engine is paused, as it is before an update."""
        return bool(self.scheduler.pause_state.name != "UNPAUSED")

    def free_pages(self, request: Request) -> bool:
        """Free the loaded pages of a waiting request; return False while it is loading."""
        return releases.free_loaded_pages(self.scheduler, request)

    def run_in_workers(self, function: Callable[..., Any], args: Any = ()) -> list[Any]:
        """Make a call that does not count as an update of the weights."""
        return self.core.model_executor.collective_rpc(function, args=args) if self.core else []


def intercept(target: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a method of one object by `wrapper`, whose first argument is that method."""
    method = getattr(target, name)
    # vLLM converts the arguments of a remote call by the method's signature.
    setattr(target, name, functools.wraps(method)(functools.partial(wrapper, method)))
