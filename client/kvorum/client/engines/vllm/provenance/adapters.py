"""The scheduler's view of the LoRA adapters that the workers hold.

A request names an id and a path. It runs with what the workers hold under that id, and only if that
is nothing, or it has `load_inplace`, with the files at its path. For each request, in order:

1. `expect` predicts its adapter, for the lookup.
2. `is_expected` checks the prediction again, until the request runs.
3. `observe_step` compares it with what the workers hold, in every step.
4. `confirm` does that afterwards, for a step in which the workers load an adapter.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent import futures
from typing import Any, TypeVar

from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.provenance import adapter_files
from kvorum.client.engines.vllm.provenance.adapter_files import UNKNOWN_ADAPTER, Adapter, Versions
from kvorum.client.engines.vllm.provenance.origins import Origin

Result = TypeVar("Result")


class AdapterMonitor:
    """Calls the workers only when their adapters may have changed. For the scheduler's thread.

    `read_adapters` runs `held_adapters` with its `args` in every worker.
    """

    def __init__(self, vllm_config: Any, read_adapters: Callable[..., list[Any]]) -> None:
        self.is_enabled = vllm_config.lora_config is not None
        self._applies_to_all = releases.applies_adapters_to_all(vllm_config)
        self._config = vllm_config
        self._read_adapters = read_adapters
        self._held: dict[int, Adapter] | None = None
        """None if the workers cannot report them."""
        self._unconfirmed: set[tuple[int, Origin]] = set()
        self._versions_in_step: dict[str, Versions] = {}
        self.refresh()

    def expect(self, lora: Any, threads: futures.Executor) -> futures.Future[Adapter]:
        """Return the adapter with which a `LoRARequest` or None would run now."""
        if lora is None:
            return resolved(Adapter(""))
        if held := self._held_for(lora):
            return resolved(held)
        return threads.submit(adapter_files.identify, self._config, lora)

    def is_expected(self, lora: Any, adapter: Adapter) -> bool:
        """Return whether a result of `expect` still holds."""
        if lora is None:
            return True
        if held := self._held_for(lora):
            return held.identity == adapter.identity
        if adapter == UNKNOWN_ADAPTER:
            return True
        if lora.lora_path not in self._versions_in_step:
            self._versions_in_step[lora.lora_path] = adapter_files.file_versions(lora.lora_path)
        return adapter.files == self._versions_in_step[lora.lora_path]

    def observe_step(self, scheduled: Sequence[tuple[Any, Origin]]) -> None:
        """Invalidate the origins of those `LoRARequest`s or Nones that run with another adapter."""
        self._versions_in_step.clear()
        self._unconfirmed = {(lora.lora_int_id, origin) for lora, origin in scheduled if lora}
        if self._unconfirmed and self._applies_to_all:
            for lora, origin in scheduled:
                if lora is None:
                    origin.is_valid = False
        # One load can evict the step's other adapters, which are then read again too.
        if all(self._held_for(lora) for lora, _ in scheduled if lora):
            self._compare()

    def confirm(self) -> None:
        """Complete `observe_step`. Call it before anything else can reach the workers."""
        if self._unconfirmed:
            self.refresh()
            self._compare()

    def refresh(self, *, may_be_written: bool = False) -> None:
        """Request the adapters from the workers, which first finish their steps."""
        if not self.is_enabled:
            return
        ranks = self._read_adapters(args=(may_be_written,))
        if not ranks or None in ranks:
            self._held = None
            return
        self._held = {}
        for lora_id in set[int]().union(*ranks):
            adapters = [rank.get(lora_id, UNKNOWN_ADAPTER) for rank in ranks]
            is_agreed = len({adapter.identity for adapter in adapters}) == 1
            self._held[lora_id] = adapters[0] if is_agreed else UNKNOWN_ADAPTER

    def _held_for(self, lora: Any) -> Adapter | None:
        """Return the adapter of a request; None if the workers will read its files."""
        if self._held is None:
            return UNKNOWN_ADAPTER
        return None if lora.load_inplace else self._held.get(lora.lora_int_id)

    def _compare(self) -> None:
        held = self._held or {}
        for lora_id, origin in self._unconfirmed:
            if origin.is_known and origin.adapter != held.get(lora_id, UNKNOWN_ADAPTER).identity:
                origin.is_valid = False
        self._unconfirmed.clear()


def resolved(result: Result) -> futures.Future[Result]:
    """Return a future that already has its result."""
    future = futures.Future[Result]()
    future.set_result(result)
    return future
