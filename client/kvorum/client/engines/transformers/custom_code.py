"""Identifies the code that a model runs besides that of torch and transformers, and its state.

A program's own layer or patched `forward` can keep what it computes with anywhere: in a closure,
a global or any attribute. So all that it reaches counts.
"""

from __future__ import annotations

from collections.abc import Hashable
from types import FunctionType
from typing import Any, Final

import torch
import transformers

from kvorum.client.buffers.weights import tensors_checksum
from kvorum.client.engines.shared import model_identity
from kvorum.client.engines.shared.model_code import origin
from kvorum.client.engines.transformers.kv_cache import Model, text_config
from kvorum.client.engines.transformers.snapshot import Snapshot, is_ignored_attribute
from kvorum.client.prompts.code_walk import ValueWalk

_KNOWN_PACKAGES: Final = ("torch", "transformers", "kernels")
"""transformers decorates its layers with `kernels`, if that is installed."""
_WITHOUT_OWN_STATE: Final = (*_KNOWN_PACKAGES, "accelerate", model_identity.REMOTE_CODE)
"""accelerate only moves tensors, and remote code derives its state from the configuration."""
_MODULE_FIELDS: Final = frozenset(vars(torch.nn.Module()))


def source_digest(snapshot: Snapshot) -> str:
    """Identify remote code, subclasses, patched classes and attention functions; empty if none."""
    classes = set(map(type, snapshot.modules.values()))
    patches: set[Hashable] = {
        one for one in _shared_functions(snapshot) if origin(one) not in _KNOWN_PACKAGES
    }
    foreign = model_identity.foreign_classes(classes, _KNOWN_PACKAGES)
    return model_identity.code_digest(patches | foreign)


def state_digest(snapshot: Snapshot) -> str:
    """Identify what the program's own code in a model reads; empty if it has no such code.

    Raises:
        Exception: of any type, if that cannot be described.
    """
    found: list[object] = [one for one in _shared_functions(snapshot) if _is_own(one)]
    own_classes = {kind for kind in set(map(type, snapshot.modules.values())) if _is_own(kind)}
    for path, module in snapshot.modules.items():
        if type(module) in own_classes:
            found.append([path, type(module), _own_attributes(module)])
        forward = snapshot.attributes.get(f"{path}forward")
        if forward and _is_own(forward):
            found.append([path, forward])
    if not found:
        return ""
    walk = _ModelWalk(snapshot)
    digest = walk.digest(found)
    return digest + _ModelWalk(snapshot).digest([read() for read in walk.context])


def _shared_functions(snapshot: Snapshot) -> list[Any]:
    """Return each class's `forward` and the attention function, in an order that replicas share."""
    classes: dict[Any, None] = dict.fromkeys(map(type, snapshot.modules.values()))
    implementation = text_config(snapshot.modules[""])._attn_implementation  # noqa: SLF001
    attention = transformers.AttentionInterface().get(implementation)
    return [*(kind.forward for kind in classes), *([attention] if attention else [])]


def _is_own(definition: object) -> bool:
    return origin(definition) not in _WITHOUT_OWN_STATE


def _own_attributes(module: Model) -> dict[str, object]:
    """Return a module's attributes, without what torch, transformers and accelerate keep there."""
    is_model = isinstance(module, transformers.PreTrainedModel)
    return {
        name: value
        for name, value in vars(module).items()
        if name not in _MODULE_FIELDS
        and name not in ("forward", "_old_forward", "_hf_hook", "_is_hf_initialized")
        and not (is_model and (is_ignored_attribute(name) or name == "hf_device_map"))
    }


class _ModelWalk(ValueWalk):
    """Refers to the parts of the model by name, because the rest of its identity covers them."""

    def __init__(self, snapshot: Snapshot) -> None:
        super().__init__({})
        self._paths = {id(module): path for path, module in snapshot.modules.items()}

    def _encode_function(self, function: FunctionType) -> str:
        had_hidden_state = self._has_hidden_state
        text = super()._encode_function(function)
        if not self._is_program(function.__globals__):  # a library's closure only decorates
            self._has_hidden_state = had_hidden_state
        return text

    def _encode_state(self, value: Any) -> str:  # noqa: ANN401  # of any type
        if id(value) in self._paths:
            return self._paths[id(value)]
        if isinstance(value, torch.Tensor):
            return tensors_checksum({"": value})
        if isinstance(value, torch.nn.Module):
            return self.encode(vars(value))
        if isinstance(value, transformers.PreTrainedConfig):
            return self.encode(model_identity.without_paths(value.to_dict()))
        if isinstance(value, torch.dtype | torch.device | transformers.GenerationConfig):
            return str(value) if isinstance(value, torch.dtype) else ""
        return super()._encode_state(value)
