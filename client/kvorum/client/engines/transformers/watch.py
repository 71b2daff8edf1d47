"""Notices a change to a model during a request, even one that is undone before the request ends.

`ModelGuard` identifies the model before and after a request. In between, a callback or another
thread may select another adapter and then the first one again. So whenever a decoder layer adds KV
to the cache, that layer's state is compared with its state at the start.
"""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Final

import torch

from kvorum.client.engines.shared.model_code import forward_hooks, is_from
from kvorum.client.engines.transformers.guard import (
    OBSERVERS,
    adapter_tensors,
    in_use,
)
from kvorum.client.engines.transformers.kv_cache import Model
from kvorum.client.engines.transformers.snapshot import Snapshot

_LAYER_INDEX: Final = re.compile(r"\.(\d+)\.")
_SAMPLE_ELEMENTS: Final = 64


class ModelWatch:
    """The state of a model at the start of a request, which names `adapter` or no adapter."""

    def __init__(self, model: Model, adapter: str | None = None) -> None:
        snapshot = Snapshot(model)
        self._weights = [one for one in snapshot.tensors.values() if not one.is_inference()]
        self._versions = _versions(self._weights)
        modules: dict[int, list[Model]] = defaultdict(list)
        for path, module in snapshot.modules.items():
            modules[_layer_index(path)].append(module)
        adapters: dict[int, list[Model]] = defaultdict(list)
        for path, module in snapshot.adapter_layers.items():
            adapters[_layer_index(path)].append(module)
        self._layers = {
            index: _LayerWatch(modules[index], adapters[index], adapter) for index in modules
        }

    def observe(self, layer_index: int) -> None:
        """Compare a decoder layer with its state at the start, without waiting for its device."""
        if layer := self._layers.get(layer_index):
            layer.observe()

    def saw_change(self) -> bool:
        """Return whether the model differs from its state at the start, or was seen to differ."""
        for layer in self._layers.values():
            layer.observe()
        if _versions(self._weights) != self._versions:
            return True
        return any(layer.saw_change() for layer in self._layers.values())


class _LayerWatch:
    """The submodules, hooks and adapters of one decoder layer."""

    def __init__(self, modules: list[Model], adapters: list[Model], requested: str | None) -> None:
        self._modules = [*modules, *adapters]
        self._adapters = adapters
        self._requested = requested
        self._state = self._read_state()
        self._has_changed = False
        self._tensors = self._read_tensors()
        self._addresses = _addresses(self._tensors)
        groups = defaultdict(list)
        for tensor in self._tensors:
            groups[tensor.device, tensor.dtype].append(tensor)
        self._samples = [_Sample(tensors) for tensors in groups.values()]

    def observe(self) -> None:
        if _addresses(self._tensors) != self._addresses or self._read_state() != self._state:
            self._has_changed = True
        for sample in self._samples:
            sample.observe()

    def saw_change(self) -> bool:
        if _addresses(self._read_tensors()) != self._addresses:  # deleted and loaded again
            return True
        return self._has_changed or any(sample.differs.any() for sample in self._samples)

    def _read_tensors(self) -> list[torch.Tensor]:
        """Return the adapters' tensors, except sharded or quantized ones, which may lack views."""
        return [
            tensor
            for layer in self._adapters
            for name in in_use(layer, self._requested)
            for tensor in adapter_tensors(layer, name, "").values()
            if tensor.numel() and type(tensor.data) is torch.Tensor
        ]

    def _read_state(self) -> list[object]:
        state: list[object] = []
        for module in self._modules:
            state += vars(module)["_modules"].values()
            if hooks := forward_hooks(module):
                state += [hook for hook in hooks if not self._is_expected(hook)]
        for layer in self._adapters:
            fields = vars(layer)
            state.append(in_use(layer, None))
            state.append(list(fields.get("merged_adapters", ())))
            state.append(dict(fields.get("scaling", {})))
        return state

    def _is_expected(self, hook: object) -> bool:
        # PEFT applies the request's own `adapter_names` through hooks.
        is_own = getattr(hook, "keywords", None) == {"adapter_names": [self._requested]}
        return is_own or is_from(hook, OBSERVERS)


class _Sample:
    """The first elements of tensors on one device. A hot swap changes no version counter."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._views = [_first_elements(tensor.data) for tensor in tensors]
        self._expected = torch.cat(self._views)
        self.differs = torch.zeros_like(self._expected, dtype=torch.bool)

    def observe(self) -> None:
        self.differs = self.differs | (torch.cat(self._views) != self._expected)


def _first_elements(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of the start of the first row, as `flatten` may copy."""
    while tensor.ndim > 1:
        tensor = tensor[0]
    return torch.atleast_1d(tensor)[:_SAMPLE_ELEMENTS]


def _layer_index(path: str) -> int:
    """Return the decoder layer of a module. The embedding and the like count as the first one's."""
    found = _LAYER_INDEX.search(path)
    return int(found[1]) if found else 0


def _addresses(tensors: list[torch.Tensor]) -> list[int]:
    return [tensor.data_ptr() for tensor in tensors]


def _versions(tensors: list[torch.Tensor]) -> list[int]:
    return [tensor._version for tensor in tensors]  # noqa: SLF001  # torch has no public name for it
