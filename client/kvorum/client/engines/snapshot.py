"""Reads the mutable state of a torch model, cheaply enough to compare it on every request."""

from __future__ import annotations

import re
from collections.abc import Hashable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import torch

from kvorum.client.engines import rope
from kvorum.client.engines.kv_cache import Model, base_model
from kvorum.core.checksum import crc32c

WRAPPED: Final = ("base_layer", "original_module", "token_adapter")
"""Names under which a PEFT layer holds the module that it replaces."""

_IGNORED_ATTRIBUTES: Final = re.compile(
    r"_.*|training|name_or_path|loss_type|gradient_checkpointing|padding_idx|p|.*dropout"
    r"|.*max_seq_len_cached|rope_deltas"  # request state, handled by `ModelGuard` and `rope`
)
_SCALARS: Final = (bool, int, float, str, type(None))
_PARALLEL_BYTES_MIN: Final = 1 << 20
_ROW_WORDS: Final = 4093  # prime, so that rows do not line up with those of a weight matrix


class Snapshot:
    """The modules of a model, named as they would be without PEFT layers.

    Attributes:
        modules: the base model's modules.
        adapter_layers: the PEFT layers that wrap some of them.
        attributes: class and public scalar attributes of the base modules.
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
        self._read(path, state)
        for name, child in children.items():
            if child is not None:
                self._visit(f"{path}{name}.", child)

    def _read(self, path: str, state: Mapping[str, Any]) -> None:
        derived = rope.depends_on_length(state.get("rope_type"))
        for name, value in {**state, **state["_parameters"], **state["_buffers"]}.items():
            if isinstance(value, _SCALARS):
                if not _IGNORED_ATTRIBUTES.fullmatch(name):
                    self.attributes[path + name] = value
            elif isinstance(value, torch.Tensor) and name != "rope_deltas":
                if not derived or "original" in name:
                    self.tensors[path + name] = value
            elif name == "forward" and path:  # the root's is replaced to compile the model
                self.attributes[path + name] = value


def checksums(tensors: Mapping[str, torch.Tensor]) -> dict[str, Hashable]:
    """Return a fast checksum of each tensor, to detect changes within one process.

    Every byte is read, because a write through `.data` or NumPy leaves no other trace.
    """
    unique = {id(tensor): tensor for tensor in tensors.values()}
    large = {
        key: tensor
        for key, tensor in unique.items()
        if tensor.is_cpu and tensor.nbytes >= _PARALLEL_BYTES_MIN
    }
    with ThreadPoolExecutor(torch.get_num_threads()) as pool:
        sums = dict(zip(large, pool.map(_checksum, large.values()), strict=True))
    sums |= {key: _checksum(tensor) for key, tensor in unique.items() if key not in sums}
    return {name: (one.dtype, one.shape, sums[id(one)]) for name, one in tensors.items()}


def versions(tensors: Mapping[str, torch.Tensor]) -> dict[str, Hashable]:
    """Return each tensor's address and version counter; inference tensors have no counter."""
    return {
        name: (tensor.data_ptr(), object() if tensor.is_inference() else tensor._version)  # noqa: SLF001
        for name, tensor in tensors.items()
    }


def _checksum(tensor: torch.Tensor) -> Hashable:
    if tensor.is_meta or not tensor.numel():
        return None
    if hasattr(tensor, "__tensor_flatten__"):  # quantized or sharded: a wrapper of plain tensors
        return tuple(_checksum(getattr(tensor, name)) for name in tensor.__tensor_flatten__()[0])
    data = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    return crc32c((data if data.is_cpu else fold(data).cpu()).numpy().data)


def fold(data: torch.Tensor) -> torch.Tensor:
    """Reduce bytes to row and column sums on their device, so that little is copied to the host."""
    if data.storage_offset() % 8:
        data = data.clone()
    end = data.numel() - data.numel() % (8 * _ROW_WORDS)
    rows = data[:end].view(torch.int64).view(-1, _ROW_WORDS)
    return torch.cat([torch.cat([rows.sum(0), rows.sum(1)]).view(torch.uint8), data[end:]])
