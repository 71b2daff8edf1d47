"""Describes how a worker stores its pages, from its tensors and layers."""

from __future__ import annotations

import functools
import logging
import socket
from collections.abc import Mapping
from typing import Any, Final

import torch
import vllm.envs
from vllm.platforms import current_platform

from kvorum.client.engines.vllm.engine import ranks
from kvorum.client.engines.vllm.messages.handshake import PageFormat

_LOG: Final = logging.getLogger("vllm.kvorum")

_PLAIN_DTYPES: Final = ("auto", "float16", "bfloat16")
_SCALES: Final = ("_k_scale", "_v_scale")


def page_format(vllm_config: Any, kv_cache_config: Any, tensors: Mapping[str, Any]) -> PageFormat:
    """Describe the pages of one worker, without the parts that it stores of them."""
    modules = vllm_config.compilation_config.static_forward_context
    layers = [
        (
            name,
            modules[name].get_attn_backend().get_name(),
            _instruction_set(modules[name]),
            str(tensor.dtype),
            tuple(tensor.shape[1:]),
        )
        for name, tensor in tensors.items()
    ]
    return PageFormat(
        device=next(iter(tensors.values())).device.type,
        layout=kv_cache_config.kv_cache_layout,
        layers=layers,
        encodings=_layer_encodings(modules, tensors),
        replicas=kv_cache_config.kv_tp_replicas,
        host=socket.gethostname(),
        prefix_caching=vllm_config.cache_config.enable_prefix_caching,
        cache_dtype=vllm_config.cache_config.cache_dtype,
        token_split=ranks.token_split(vllm_config.parallel_config),
    )


def _instruction_set(layer: Any) -> str | None:
    """CPU kernels pack pages by instruction set."""
    if not hasattr(layer, "isa") and layer.get_attn_backend().get_name() == "CPU_ATTN":
        _warn_missing(type(layer).__name__, "isa")
    return getattr(layer, "isa", None)


def _layer_encodings(modules: Mapping[str, Any], tensors: Mapping[str, Any]) -> list[str]:
    described = {name: _encoding(modules[name]) for name in tensors}
    encodings = [encoding for encoding in described.values() if encoding]
    # The index of sparse attention is FP8 whatever the type of the KV is. Leaving the usual variant
    # unnamed keeps its namespaces.
    if any(tensors[name].dtype == torch.uint8 for name in tensors if not described[name]):
        variant = current_platform.fp8_dtype()
        if variant != torch.float8_e4m3fn and str(variant) not in str(encodings):
            encodings.append(f"uint8 {variant}")
    return encodings


def _encoding(layer: Any) -> str:
    """Describe what a layer's bytes mean, if its tensor's type does not say so."""
    if hasattr(layer, "get_state_dtype"):
        layout = vllm.envs.VLLM_SSM_CONV_STATE_LAYOUT
        return f"{layer.get_state_dtype()} {layer.get_state_shape()} {layout}"
    if (dtype := getattr(layer, "kv_cache_dtype", "auto")) in _PLAIN_DTYPES:
        return ""
    return f"{dtype} {current_platform.fp8_dtype()} {_scales(layer)}"  # AMD's MI300 has its own FP8


def _scales(layer: Any) -> list[object]:
    if all(hasattr(layer, name) for name in _SCALES):
        return [getattr(layer, name).tolist() for name in _SCALES]
    # Some layers keep their scales in the pages, but vLLM may also have renamed them.
    _warn_missing(type(layer).__name__, " or ".join(_SCALES))
    values = (getattr(layer, name, None) for name in dir(layer) if "scale" in name)
    return [value.tolist() for value in values if isinstance(value, torch.Tensor)]


@functools.cache
def _warn_missing(layer: str, attribute: str) -> None:
    _LOG.warning("Kvorum's fingerprint may be incomplete: vLLM's %s lacks %s", layer, attribute)
