"""Reads the mutable state of a torch model, cheaply enough to compare it on every request."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import torch

from kvorum.client.engines.transformers import rope
from kvorum.client.engines.transformers.kv_cache import Model, base_model

WRAPPED: Final = ("base_layer", "original_module", "token_adapter")
"""Names under which a PEFT layer holds the module that it replaces."""

_IGNORED_ATTRIBUTES: Final = re.compile(
    r"_.*|training|name_or_path|loss_type|gradient_checkpointing|padding_idx|p|.*dropout"
    r"|.*max_seq_len_cached|rope_deltas"  # request state, handled by `ModelGuard` and `rope`
)
_SCALARS: Final = (bool, int, float, str, type(None))


def is_ignored_attribute(name: str) -> bool:
    """Return whether an attribute of one of transformers' modules leaves the KV unchanged."""
    return _IGNORED_ATTRIBUTES.fullmatch(name) is not None


class Snapshot:
    """The modules of a model, named as they would be without PEFT layers.

    Attributes:
        modules: the base model's modules.
        adapter_layers: the PEFT layers that wrap some of them.
        attributes: class, `forward` and public scalar attributes of the base modules.
        tensors: parameters, buffers and tensor attributes of the base modules; not copied.
    """

    def __init__(self, model: Model) -> None:
        self.modules: dict[str, Any] = {}
        self.adapter_layers: dict[str, Any] = {}
        self.attributes: dict[str, object] = {}
        self.tensors: dict[str, torch.Tensor] = {}
        self._visit("", base_model(model))

    def _visit(self, path: str, module: Model, depth: int = 0) -> None:
        state = vars(module)
        children = state["_modules"]
        if "_orig_mod" in children:  # torch.compile
            self._visit(path, children["_orig_mod"])
            return
        for name in WRAPPED:
            if children.get(name) is not None:
                self.adapter_layers[f"{path}{depth}"] = module
                self._visit(path, children[name], depth + 1)
                return
        self.modules[path] = module
        self.attributes[f"{path}class"] = type(module).__name__
        self.attributes[f"{path}class forward"] = type(module).forward  # it may be patched
        self._read(path, state)
        for name, child in children.items():
            if child is not None:
                self._visit(f"{path}{name}.", child)

    def _read(self, path: str, state: Mapping[str, Any]) -> None:
        derived = rope.depends_on_length(state.get("rope_type"))
        for name, value in {**state, **state["_parameters"], **state["_buffers"]}.items():
            if isinstance(value, _SCALARS):
                if not is_ignored_attribute(name):
                    self.attributes[path + name] = value
            elif isinstance(value, torch.Tensor) and name != "rope_deltas":
                if not derived or "original" in name:
                    self.tensors[path + name] = value
            elif name == "forward" and path:  # the root's is replaced to compile the model
                self.attributes[path + name] = value
