"""Reads from vLLM's configuration how precise an engine's KV is, and which layers can be compared.

Precision is given in bits, as a key of `TOLERANCES`. A name that is not listed here gets the widest
tolerance, because one that is too tight stops a healthy engine.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from kvorum.client.engines.shared.floats import FORMATS, FloatFormat, format_of
from kvorum.client.engines.vllm.engine import releases

_COARSEST_BITS: Final = 4
_PLAIN_FP8: Final = ("fp8", "fp8_e4m3", "fp8_e5m2", "fp8_inc")
"""Types of KV whose pages have neither scales nor 16-bit parts."""
_CHECKED_FP8: Final = ("fp8", "fp8_e4m3", "fp8_e5m2")
"""Those of them whose non-finite values are known."""
_UNQUANTIZED: Final = ("auto", "float16", "bfloat16")
_E5M2_BACKENDS: Final = ("FLASHINFER", "CPU_ATTN")
"""Others, such as Triton's, may accept `fp8_e5m2` and write the platform's E4M3."""

_16_BITS: Final = frozenset(
    {"none", "auto", "float32", "float16", "bfloat16", "fp16", "bf16", "16"}
)
_8_BITS: Final = frozenset(
    {
        *_PLAIN_FP8,
        *("fp8_ds_mla", "fp8_per_token_head", "int8_per_token_head"),
        # Types of weights and activations.
        *("8", "int8", "mxfp8", "float8_e4m3fn", "float8_e4m3fnuz", "uint8b128"),
        # Quantization methods with one width.
        *("fbgemm_fp8", "experts_int8", "modelopt_mxfp8", "modelopt_int8", "fp8_per_tensor"),
        *("fp8_per_block", "fp8_per_channel", "int8_per_channel_weight_only"),
        # ModelOpt's algorithms.
        *("fp8_per_channel_per_token", "fp8_pb_wo", "fp8_block_scales", "w8a16_fp8", "int8_pb_wo"),
    }
)

_CACHE_FIELDS: Final = (
    "cache_config.cache_dtype",
    "cache_config.sliding_window_cache_dtype",
    "cache_config.mamba_ssm_cache_dtype",
    "attention_config.indexer_kv_dtype",
)
_CHECKPOINT: Final = "model_config.model_arch_config.quantization_config"
_CHECKPOINT_FIELDS: Final = (
    "expert_dtype",
    "store_dtype",
    "kv_cache_scheme.num_bits",
    "kv_cache_quant_algo",
    "quantization.kv_cache_quant_algo",
)
"""Parts of a checkpoint that may be coarser than its method."""
_METHOD_FIELDS: Final = {
    "compressed-tensors": ("config_groups.*.*.num_bits",),
    "modelopt": ("quant_algo", "quantization.quant_algo"),
    "modelopt_mixed": (
        "quantized_layers.*.quant_algo",
        "quantization.quantized_layers.*.quant_algo",
    ),
    "quark": (
        "global_quant_config.*.dtype",
        "layer_quant_config.*.*.dtype",
        "layer_type_quant_config.*.*.dtype",
    ),
    **dict.fromkeys(
        ("awq", "auto_awq", "awq_marlin", "gptq", "auto_gptq", "gptq_marlin", "moe_wna16", "inc"),
        ("bits", "w_bit", "act_bits", "dynamic.*.bits", "extra_config.*.bits"),
    ),
}
"""Where a checkpoint names its widths, for the methods that have several."""


def arithmetic_bits(vllm_config: Any) -> int:
    """Return the bits of an engine's coarsest layer, even if that layer is not compared.

    Its rounding reaches all later layers. The scheduler's process may have no layers, so the
    configuration alone must give a safe result.
    """
    return min(map(_bits, (*_cache_types(vllm_config), *_weight_types(vllm_config))))


def _bits(dtype: object) -> int:
    name = str(dtype).lower().removeprefix("torch.")
    if name in _16_BITS:
        return 16
    return 8 if name in _8_BITS else _COARSEST_BITS


def _cache_types(vllm_config: Any) -> Iterator[object]:
    yield from _fields(vllm_config, *_CACHE_FIELDS)
    if _fields(vllm_config, "model_config.hf_text_config.index_topk"):
        yield "fp8"  # what workers make of "auto" for the index of sparse attention, or its KV
    for modules in _fields(vllm_config, "compilation_config.static_forward_context"):
        drafts = _draft_layers(vllm_config)
        for name, module in modules.items():
            if name not in drafts:
                yield from _fields(module, "kv_cache_dtype")


def _weight_types(vllm_config: Any) -> Iterator[object]:
    """Yield the types of the weights and activations, or else the name of their method."""
    method, checkpoint = vllm_config.model_config.quantization, _fields(vllm_config, _CHECKPOINT)
    online: list[object] = []
    settings = _fields(vllm_config, "model_config.quantization_config")
    for spec in _fields(settings, "linear", "moe", "targets.*"):
        online += _fields(spec, "weight.dtype", "activation.dtype") or [spec]
    yield from online
    named = online if method == "online" else _fields(checkpoint, *_METHOD_FIELDS.get(method, ()))
    yield from named or [method]
    yield from _fields(checkpoint, *_CHECKPOINT_FIELDS)
    yield from _fields(vllm_config, "model_config.hf_text_config.expert_dtype")
    all_reduce = getattr(releases.envs(), "VLLM_ROCM_QUICK_REDUCE_QUANTIZATION", None)
    if releases.platform().is_rocm() and all_reduce != "FP":
        yield all_reduce


def _fields(config: Any, *paths: str) -> list[Any]:
    """Return the values that are set at dotted paths of attributes or keys.

    `*` stands for every key, and a list for each of its items.
    """
    found = []
    for path in paths:
        values = [config]
        for name in path.split("."):
            values = _children(values, name)
        found += [value for value in values if value is not None]
    return found


def _children(value: Any, name: str) -> list[Any]:
    if isinstance(value, list):
        return [child for item in value for child in _children(item, name)]
    if isinstance(value, Mapping):
        return list(value.values()) if name == "*" else [value.get(name)]
    return [getattr(value, name, None)]


def audited_layers(vllm_config: Any, tensors: Mapping[str, Any]) -> dict[str, FloatFormat]:
    """Return the element type of each of a worker's layers whose KV can be compared."""
    # Inkling 2's passes may overwrite one cache, whose KV then depends on where the steps end.
    if any(_fields(vllm_config, "model_config.hf_text_config.loop_share_cache")):
        return {}
    return _attention_formats(vllm_config, tensors)


def plain_layers(vllm_config: Any, tensors: Mapping[str, Any]) -> dict[str, FloatFormat]:
    """Return the element type of each attention layer whose pages have only keys and values."""
    modules, plain = vllm_config.compilation_config.static_forward_context, {}
    for name, float_format in _attention_formats(vllm_config, tensors).items():
        layer, tensor = modules[name], tensors[name]
        key_size: int = getattr(layer, "head_size", 0) or getattr(layer, "head_dim", 0)
        value_size: int = getattr(layer, "head_size_v", 0) or key_size
        encodings = _UNQUANTIZED if tensor.itemsize > 1 else _CHECKED_FP8
        # Any other width also has scales or padding.
        is_dense = tensor.shape[-1] in (key_size, key_size + value_size)
        if is_dense and _encoding(vllm_config, layer, tensor) in encodings:
            plain[name] = float_format
    return plain


def _attention_formats(vllm_config: Any, tensors: Mapping[str, Any]) -> dict[str, FloatFormat]:
    modules = vllm_config.compilation_config.static_forward_context
    drafts = _draft_layers(vllm_config)
    return {
        name: float_format
        for name, tensor in tensors.items()
        if name not in drafts
        and (float_format := _layer_format(vllm_config, modules[name], tensor))
    }


def _encoding(vllm_config: Any, layer: Any, tensor: Any) -> Any:
    """Return vLLM's name for the type of a layer's KV; None unless the layer is attention."""
    if hasattr(layer, "kv_cache_dtype"):
        return layer.kv_cache_dtype
    # Inkling 2's attention uses the engine's type. An indexer has no values, and so half the width.
    has_heads = hasattr(layer, "num_kv_heads") and hasattr(layer, "head_dim")
    if (
        has_heads
        and not hasattr(layer, "get_state_shape")
        and tensor.shape[-1] == 2 * layer.head_dim
    ):
        return vllm_config.cache_config.cache_dtype
    return None


def _layer_format(vllm_config: Any, layer: Any, tensor: Any) -> FloatFormat | None:
    encoding = _encoding(vllm_config, layer, tensor)
    if encoding is None:
        return None
    if tensor.itemsize > 1:
        return format_of(tensor.dtype) if _bits(encoding) > _COARSEST_BITS else None
    return _fp8_format(layer, tensor, encoding) if str(encoding).startswith("fp8") else None


def _fp8_format(layer: Any, tensor: Any, encoding: str) -> FloatFormat | None:
    native = format_of(tensor.dtype) or format_of(releases.platform().fp8_dtype())
    if native is None:
        return None
    if encoding not in _PLAIN_FP8:
        return native.mixed()  # the other parts are too few of the bytes to move the quartile
    if encoding != "fp8_e5m2":
        return native
    if layer.get_attn_backend().get_name() in _E5M2_BACKENDS:
        return FORMATS["e5m2"]
    # E4M3's NaN is one in E5M2 too, but its greatest values would read as infinite.
    return FORMATS["e5m2"]._replace(non_finite_min=native.non_finite_min)


def _draft_layers(vllm_config: Any) -> set[str]:
    """A draft model's KV changes no answer, and vLLM may update or skip that model."""
    if vllm_config.speculative_config is None:
        return set()
    modules = vllm_config.compilation_config.static_forward_context
    flagged = {name for name, layer in modules.items() if getattr(layer, "is_draft_layer", False)}
    # Not every release and runner sets the flag.
    return flagged or {name for name in modules if _has_draft_name(vllm_config, name)}


def _has_draft_name(vllm_config: Any, layer: str) -> bool:
    number = re.search(r"\.(\d+)\.", layer)
    if number is None or re.search("draft|mtp", layer):
        return True
    return bool(int(number[1]) >= vllm_config.model_config.get_total_num_hidden_layers())
