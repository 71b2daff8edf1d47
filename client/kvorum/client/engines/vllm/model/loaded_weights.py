"""Identifies the model in a worker's memory. A checksum reads each weight once, on its device."""

from __future__ import annotations

import logging
from typing import Any, Final, NamedTuple

import torch
from vllm.model_executor.layers.quantization.kv_cache import BaseKVCacheMethod
from vllm.model_executor.parameter import SharedWeightParameter
from vllm.platforms import current_platform

from kvorum.client.buffers.weights import checksums
from kvorum.client.engines.shared.model_code import ModelCode
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.model_identity import engine_code, package_of

_LOG: Final = logging.getLogger("vllm.kvorum")

_PROBE_ROWS: Final = 16


class RankChecksum(NamedTuple):
    """The checksum of one rank's weights, and whether it covers all of them."""

    value: str
    is_complete: bool


class ModelSources(NamedTuple):
    """What a model takes from elsewhere than its weight files and vLLM.

    Attributes:
        code: identifies its remote code or plug-in; empty for a model of vLLM.
        has_other_checkpoints: whether it also loads other models' weights, as Ultravox does.
    """

    code: str
    has_other_checkpoints: bool


def model_sources(worker: Any) -> ModelSources:
    """Run in each of vLLM's workers."""
    model = worker.get_model()
    return ModelSources(engine_code(model, "vllm"), bool(getattr(model, "secondary_weights", ())))


def changed_code(worker: Any) -> str:
    """Run in each of vLLM's workers, first at the start; see `ModelCode.change`."""
    try:
        model = worker.get_model()
        if not hasattr(worker, "_kvorum_code"):
            engine = ("vllm", package_of(type(current_platform)))
            worker._kvorum_code = ModelCode(model, engine)  # noqa: SLF001  # ours
        return str(worker._kvorum_code.change(model))  # noqa: SLF001
    except Exception:  # noqa: BLE001  # a failed call to a worker stops the engine
        _LOG.exception("Kvorum cannot read the model's modules")
        return "its modules cannot be read"


def checksum_weights(worker: Any) -> RankChecksum | None:
    """Run in each of vLLM's workers. None means that the weights cannot be read."""
    try:
        with torch.no_grad():
            return _checksum(worker.get_model())
    except Exception:  # noqa: BLE001  # a failed call to a worker stops the engine
        _LOG.exception("Kvorum cannot read the model's weights")
        return None


def _checksum(model: Any) -> RankChecksum:
    tensors: dict[str, torch.Tensor] = {}
    is_complete = True
    for path, module in model.named_modules():
        own = _tensors_of(module)
        tensors |= {f"{path}.{name}": _in_memory_order(tensor) for name, tensor in own.items()}
        # Not `getattr`: the placeholder of an unused layer forwards it.
        method = (vars(module) | dict(module.named_children())).get("quant_method")
        has_matrix = method is not None and not isinstance(method, BaseKVCacheMethod)
        # Some kernels take a layer's matrix out of its parameters.
        if has_matrix and not any(map(_shows_matrix, module.modules())):
            _LOG.debug("no readable matrix: layer=%s type=%s", path, type(module).__name__)
            is_complete = False
    return RankChecksum(digest(checksums(tensors)), is_complete)


def _tensors_of(module: Any) -> dict[str, torch.Tensor]:
    """Return a module's own parameters and persistent buffers."""
    tensors = _parameters_of(module)
    transient = module._non_persistent_buffers_set  # noqa: SLF001  # torch has no getter
    buffers = module.named_buffers(recurse=False)
    tensors |= {name: buffer for name, buffer in buffers if name not in transient}
    if _is_packed_for_cpu(module):
        # The matrix cannot be read back, so its product with a fixed input stands for it.
        columns = getattr(module, "input_size_per_partition", module.input_size)
        seeded = torch.Generator().manual_seed(0)
        probe = torch.randint(-8, 8, (_PROBE_ROWS, columns), generator=seeded)
        tensors["weight"] = module.cpu_linear(probe.to(module.params_dtype), module.weight, None)
    return tensors


def _parameters_of(module: Any) -> dict[str, torch.Tensor]:
    tensors: dict[str, torch.Tensor] = {}
    for name, parameter in module.named_parameters(recurse=False):
        if isinstance(parameter, SharedWeightParameter):  # it has no data of its own
            tensors |= {f"{at}.{name}": part for at, part in parameter.partitions.items()}
        else:
            tensors[name] = parameter
    return tensors


def _is_packed_for_cpu(module: Any) -> bool:
    return "cpu_linear" in vars(module) and not module.weight.numel()


def _shows_matrix(module: Any) -> bool:
    return _is_packed_for_cpu(module) or any(
        name.endswith(("weight", "weight_packed")) and tensor.numel() and not tensor.is_meta
        for name, tensor in _parameters_of(module).items()
    )


def _in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """Avoid the copy of a transposed matrix, for which a GPU may have no room."""
    if tensor.is_contiguous():
        return tensor.data
    return tensor.data.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
