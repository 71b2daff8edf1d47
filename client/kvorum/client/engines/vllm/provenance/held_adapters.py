"""Identifies the LoRA adapters that a worker holds, however they got there. Runs in the workers.

An adapter that vLLM read from files has their identity at that time, and any other one a checksum
of its tensors. A later write to its slot on the device makes it unknown.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import torch
from vllm.lora.request import LoRARequest

from kvorum.client.buffers.weights import checksums
from kvorum.client.engines.shared.model_files import digest, is_local
from kvorum.client.engines.vllm.provenance import adapter_files
from kvorum.client.engines.vllm.provenance.adapter_files import UNKNOWN_ADAPTER, Adapter

_LOG: Final = logging.getLogger("vllm.kvorum")

_RECORDERS: Final[weakref.WeakValueDictionary[str, _Recorder]] = weakref.WeakValueDictionary()
"""By the id of the engine."""
_SLOT_TENSORS: Final = ("lora_a_stacked", "lora_b_stacked")


def held_adapters(worker: Any, may_be_written: bool) -> dict[int, Adapter] | None:
    """Return the adapters of one of vLLM's workers by id; None if they cannot be read."""
    try:
        manager, config = worker.model_runner.lora_manager, worker.vllm_config
        recorder = _RECORDERS.get(config.instance_id)
        if recorder is None or recorder.manager is not manager:
            recorder = _RECORDERS[config.instance_id] = _Recorder(config, manager)
        with torch.no_grad():
            return recorder.report(may_be_written=may_be_written)
    except Exception:  # noqa: BLE001  # a failed call to a worker stops the engine
        _LOG.exception("Kvorum cannot read the LoRA adapters")
        return None


class _Recorder:
    """Replaces `_load_adapter` of a worker's LoRA manager, which thereby keeps it alive."""

    def __init__(self, vllm_config: Any, manager: Any) -> None:
        self.manager = manager
        self._config = vllm_config
        self._adapters = weakref.WeakKeyDictionary[Any, Adapter]()
        """By vLLM's `LoRAModel`, which every load creates anew."""
        self._slot_checksums: dict[str, str] = {}
        """By identity."""
        self._replaced = vars(manager).get("_load_adapter")
        manager._load_adapter = self._load  # noqa: SLF001  # vLLM has no hook

    @property
    def _models(self) -> Any:
        return self.manager._adapter_manager  # noqa: SLF001  # vLLM has no getter

    def report(self, *, may_be_written: bool) -> dict[int, Adapter]:
        """Return all adapters. Slots are read once for each new adapter, or if `may_be_written`."""
        held = {}
        for lora_id, model in self._models.list_adapters().items():
            if model not in self._adapters:
                self._adapters[model] = self._identify_tensors(model)
            identity = self._adapters[model].identity
            is_active = lora_id in self._models.lora_index_to_id
            if is_active and (may_be_written or identity not in self._slot_checksums):
                checksum = _checksum(self._slot_tensors(lora_id))
                if self._slot_checksums.setdefault(identity, checksum) != checksum:
                    self._adapters[model] = UNKNOWN_ADAPTER
            held[lora_id] = self._adapters[model]
        for identity in self._slot_checksums.keys() - {one.identity for one in held.values()}:
            del self._slot_checksums[identity]
        return held

    def _load(self, lora: Any) -> Any:
        # RL frameworks replace the class's method, and pass tensors in a subclass of the request.
        load = self._replaced or type(self.manager)._load_adapter.__get__(self.manager)  # noqa: SLF001  # vLLM has no accessor
        if type(lora) is not LoRARequest:
            return load(lora)
        before = adapter_files.file_versions(lora.lora_path)
        is_download = not before and not is_local(lora.lora_path)
        with ThreadPoolExecutor(1) as thread:  # hash meanwhile; the digests are cached
            thread.submit(adapter_files.identify, self._config, lora)
            model = load(lora)
        adapter = adapter_files.identify(self._config, lora)
        is_unchanged = is_download or adapter.files == before
        self._adapters[model] = adapter if is_unchanged else UNKNOWN_ADAPTER
        return model

    def _identify_tensors(self, model: Any) -> Adapter:
        if self._models.moe_ep_load_spec is not None:  # other engines may have some of its experts
            return UNKNOWN_ADAPTER
        layers = {
            name: (_checksum([*_listed(layer.lora_a), *_listed(layer.lora_b)]), layer.scaling)
            for name, layer in model.loras.items()
        }
        content = f"tensors:{digest(layers)}"
        is_3d = model.is_3d_lora_weight
        return Adapter(adapter_files.identity_of(self._config, content, is_3d=is_3d))

    def _slot_tensors(self, lora_id: int) -> Iterator[torch.Tensor]:
        slot = self._models.lora_index_to_id.index(lora_id)
        for module in self._models.modules.values():
            for name, value in vars(module).items():
                # The lists of expert layers only have views of their other tensors.
                if name.endswith(_SLOT_TENSORS) and not isinstance(value, list):
                    yield from (stacked[slot] for stacked in _listed(value))


def _listed(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _checksum(tensors: Iterable[torch.Tensor | None]) -> str:
    present = {str(at): tensor for at, tensor in enumerate(tensors) if tensor is not None}
    return digest(checksums(present))
