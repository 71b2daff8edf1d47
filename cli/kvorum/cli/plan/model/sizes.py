"""Derives a model's KV size and prefill work from its Hugging Face `config.json`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from kvorum.cli.errors import FileError, UsageError
from kvorum.cli.parameters import read_file
from kvorum.core import limits
from kvorum.core.errors import install_hint, shown
from kvorum.core.parsing.documents import parse_json

_FULL, _WINDOW, _STATE, _OTHER = "full", "window", "state", "other"
_KINDS: Final = {
    name: kind
    for kind, names in (
        (_FULL, "full_attention attention indexed_attention deepseek_sparse_attention *"),
        (_WINDOW, "sliding_attention chunked_attention"),
        (_STATE, "linear_attention mamba conv M"),
        (_OTHER, "mlp moe - E"),
    )
    for name in names.split()
}
_OMITTED: Final[Mapping[str, Mapping[str, int]]] = {
    "gemma2": {"sliding_window_pattern": 2},
    "gemma3_text": {
        "sliding_window_pattern": 6,
        "head_dim": 256,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
    },
}
"""Defaults of transformers that published files leave out, by `model_type`."""
_UNSUPPORTED: Final = (
    "compress_ratios",
    "num_kv_shared_layers",
    "global_head_dim",
    "per_layer_config",
    "swa_num_key_value_heads",
    "block_configs",
    "is_encoder_decoder",
)
"""Keys of models whose KV follows other rules."""
_STATE_KEYS: Final = ("mamba_d_state", "ssm_state_size", "state_size", "linear_key_head_dim")
_LAYERS_MAX: Final = 1_024


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """What is known of a model without its weights."""

    config: Mapping[str, Any]

    @property
    def kv_bits(self) -> int:
        """The width of a KV element that vLLM uses by default."""
        quantization = self.config.get("quantization_config")
        return 8 if isinstance(quantization, dict) and quantization.get("kv_cache_scheme") else 16


@dataclass(frozen=True, slots=True)
class Doubt:
    """Something that the checkpoint does not tell, and the assumptions that settle it together."""

    text: str
    flags: tuple[str, ...]
    is_fatal: bool


class _UnknownShapeError(Exception):
    """The configuration is incomplete, or its layers are of an unknown kind."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Model:
    """The sizes of one model, over all ranks.

    Attributes:
        token_bytes: KV per token in the layers with full attention.
        window_token_bytes: the same in the layers with a sliding window of `window_tokens`.
        recurrent_bytes: the state of the recurrent layers.
        attention_flops: work of one layer for one pair of tokens.
        active_parameters: weights that one token uses, without the embeddings.
    """

    token_bytes: int = 0
    window_token_bytes: int = 0
    window_tokens: int = 0
    recurrent_bytes: int = 0
    full_layers: int = 0
    window_layers: int = 0
    attention_flops: int = 0
    active_parameters: int = 0
    total_parameters: int = 0
    weight_bytes: int = 0
    kv_bits: int = 16
    gpu_copies: float = 1
    has_experts: bool = False
    block_tokens: int = limits.BLOCK_TOKENS_DEFAULT
    notes: tuple[str, ...] = ()
    doubts: tuple[Doubt, ...] = ()

    def state_bytes(self, tokens: float) -> float:
        """Return the window and the recurrent state, which a hit needs at its last token."""
        return self.recurrent_bytes + self.window_token_bytes * min(tokens, self.window_tokens)

    def prefill_flops(self, tokens: float) -> float:
        """Return the work of computing a prompt from its start."""
        window = min(tokens, self.window_tokens)
        pairs = self.full_layers * tokens**2 / 2
        pairs += self.window_layers * window * (tokens - window / 2)
        return 2 * self.active_parameters * tokens + self.attention_flops * pairs


class _Config:
    """The language model's part of a configuration."""

    def __init__(self, document: Mapping[str, Any]) -> None:
        inner = document.get("text_config") or document.get("llm_config")
        given = {**document, **inner} if isinstance(inner, dict) else document
        omitted = _OMITTED.get(str(given.get("model_type")), {})
        self.values = {**omitted, **{key: one for key, one in given.items() if one is not None}}

    def count(self, *names: str, default: int | None = None) -> int:
        """Return the first of `names` that is set, or else `default`."""
        for name in names:
            value = self.values.get(name, 0)
            if type(value) is not int or not 0 <= value <= 2**32:
                raise _invalid(f"{name} is {shown(value)}, not a whole number")
            if value:
                return value
        if default is None:
            raise _UnknownShapeError(f"it has no {names[0]}")
        return default


def read_checkpoint(name: str) -> Checkpoint:
    """Return the configuration in a file, in a model directory, or of a model on the Hub."""
    path = Path(name).expanduser()
    if not path.exists() and path.suffix != ".json":
        path = _download(name)
    path = path / "config.json" if path.is_dir() else path
    document = parse_json(read_file(path, "MODEL"), str(path), "MODEL")
    if not isinstance(document, dict):
        raise _invalid("it is not a JSON object")
    return Checkpoint(document)


def _download(name: str) -> Path:
    try:
        from huggingface_hub import hf_hub_download  # noqa: PLC0415  # comes with an extra
    except ImportError:
        hint = f"give the path of a config.json, or {install_hint('prompts')}"
        raise FileError(f"{shown(name)} is not a file", field="MODEL", hint=hint) from None
    try:
        return Path(hf_hub_download(name, "config.json"))
    except Exception as error:  # the library's errors have no common base class
        raise FileError(
            f"{shown(name)} is not a file, and its download failed: {type(error).__name__}",
            field="MODEL",
            hint="a gated model needs HF_TOKEN; or give the path of its config.json",
        ) from error


def describe(checkpoint: Checkpoint, kv_bits: int | None = None, ranks: int = 1) -> Model:
    """Return a model's sizes, with KV elements of `kv_bits` on tensor-parallel `ranks`.

    Raises:
        UsageError: a value of the configuration is malformed.
    """
    kv_bits = kv_bits or checkpoint.kv_bits
    try:
        return _sizes(_Config(checkpoint.config), kv_bits, ranks)
    except _UnknownShapeError as error:
        text = f"cannot use the model's configuration: {error}"
        doubt = Doubt(text, ("kv_bytes_per_token", "prefill_rate"), is_fatal=True)
        return Model(kv_bits=kv_bits, doubts=(doubt,))


def _sizes(config: _Config, kv_bits: int, ranks: int) -> Model:
    if unsupported := [key for key in _UNSUPPORTED if config.values.get(key)]:
        raise _UnknownShapeError(f"models with {unsupported[0]} are not supported")
    kinds, hidden = _layer_kinds(config), config.count("hidden_size", "n_embd", "d_model")
    layer_bytes, attention_flops, attention_weights = _attention(config, kv_bits // 8, ranks)
    state_bytes, state_weights = _recurrent(config) if kinds[_STATE] else (0, 0)
    mixers = (kinds[_FULL] + kinds[_WINDOW]) * attention_weights + kinds[_STATE] * state_weights
    active, total = _feed_forward(config, kinds)
    weights = mixers + total + 2 * hidden * config.count("vocab_size", default=0)
    window = config.count("sliding_window", "attention_chunk_size") if kinds[_WINDOW] else 0
    return Model(
        token_bytes=kinds[_FULL] * layer_bytes,
        window_token_bytes=kinds[_WINDOW] * layer_bytes,
        window_tokens=window,
        recurrent_bytes=kinds[_STATE] * state_bytes,
        full_layers=kinds[_FULL],
        window_layers=kinds[_WINDOW],
        attention_flops=attention_flops,
        active_parameters=mixers + active,
        total_parameters=weights,
        weight_bytes=weights * _weight_bits(config) // 8,
        kv_bits=kv_bits,
        gpu_copies=ranks if config.count("kv_lora_rank", default=0) else 1,
        has_experts=active < total,
    )


def _weight_bits(config: _Config) -> int:
    quantization = config.values.get("quantization_config")
    if not isinstance(quantization, dict):
        return 16
    return 4 if quantization.get("bits") == 4 or "fp4" in str(quantization).lower() else 8


def _layer_kinds(config: _Config) -> Counter[str]:
    values = config.values
    keys = ("layer_types", "layers_block_type", "hybrid_override_pattern")
    if names := next((values[key] for key in keys if values.get(key)), None):
        if not isinstance(names, list | str) or (unknown := set(map(str, names)) - _KINDS.keys()):
            kind = min(unknown) if isinstance(names, list | str) else names
            raise _UnknownShapeError(f"layers of the kind {shown(kind)} are not supported")
        kinds = Counter(_KINDS[name] for name in names)
    else:
        kinds = _implied_kinds(config)
    has_state = any(values.get(key) for key in (*_STATE_KEYS, "linear_attn_config"))
    if (has_state and not kinds[_STATE]) or not 0 < kinds.total() - kinds[_OTHER] <= _LAYERS_MAX:
        raise _UnknownShapeError("it does not say which layers are recurrent")
    return kinds


def _implied_kinds(config: _Config) -> Counter[str]:
    """Return the layers of a configuration that does not list them."""
    layers, values = config.count("num_hidden_layers", "n_layer", "num_layers"), config.values
    full, rest = layers, _WINDOW
    if interval := config.count("full_attention_interval", default=0):
        full, rest = layers // interval, _STATE
    elif pattern := config.count("sliding_window_pattern", default=0):
        full = layers // pattern
    elif config.count("attention_chunk_size", default=0):
        full = layers // 4  # Llama 4
    elif values.get("sliding_window") and values.get("use_sliding_window", True):
        full = min(config.count("max_window_layers", default=0), layers)
    return Counter({_FULL: full, rest: layers - full})


def _attention(config: _Config, element_bytes: int, ranks: int) -> tuple[int, int, int]:
    """Return one layer's KV bytes per token, work per pair of tokens, and weights."""
    hidden = config.count("hidden_size", "n_embd", "d_model")
    heads = config.count("num_attention_heads", "n_head")
    if rank := config.count("kv_lora_rank", default=0):  # latent attention is stored once
        rope, value = config.count("qk_rope_head_dim"), config.count("v_head_dim")
        key, query_rank = config.count("qk_nope_head_dim"), config.count("q_lora_rank", default=0)
        weights = hidden * query_rank + (query_rank or hidden) * heads * (key + rope)
        weights += hidden * (rank + rope) + heads * (rank * (key + value) + value * hidden)
        index = config.count("index_head_dim", default=0)  # in 8 bits, with a scale per 128
        size = (rank + rope) * element_bytes + index + index // 128 * 4
        return size, 2 * heads * (key + rope + value), weights
    size = config.count("head_dim", "attention_head_dim", default=hidden // heads)
    shared = 1 if config.values.get("multi_query") else heads
    names = ("num_key_value_heads", "num_kv_heads", "multi_query_group_num")
    kv_heads = config.count(*names, default=shared)
    weights = 2 * hidden * size * (heads + kv_heads)
    # With more ranks than KV heads, each rank stores its own copy of a head.
    return 2 * max(kv_heads, ranks) * size * element_bytes, 4 * heads * size, weights


def _recurrent(config: _Config) -> tuple[int, int]:
    """Return one layer's state bytes as vLLM keeps them, and its weights."""
    count, values = config.count, config.values
    if "linear_key_head_dim" in values:  # gated delta net
        key = count("linear_key_head_dim")
        inner = count("linear_num_value_heads") * count("linear_value_head_dim")
        width, state = inner + 2 * key * count("linear_num_key_heads"), inner * key
        kernel = count("linear_conv_kernel_dim", default=4)
    elif "conv_L_cache" in values:  # LFM2
        inner = width = count("hidden_size")
        state, kernel = 0, count("conv_L_cache")
    else:  # Mamba2
        size = count("mamba_d_state", "ssm_state_size")
        if "mamba_head_dim" in values:
            inner = count("mamba_num_heads") * count("mamba_head_dim")
        else:
            inner = count("mamba_expand") * count("hidden_size")
        width, state = inner + 2 * size * count("mamba_n_groups", "n_groups"), inner * size
        kernel = count("mamba_d_conv", "conv_kernel", default=4)
    default = "float32" if values.get("model_type") == "nemotron_h" else ""
    dtype = values.get("mamba_ssm_dtype") or values.get("mamba_ssm_cache_dtype", default)
    state_bytes = 2 * width * (kernel - 1) + state * (4 if dtype == "float32" else 2)
    return state_bytes, count("hidden_size") * (width + 2 * inner)


def _feed_forward(config: _Config, kinds: Counter[str]) -> tuple[int, int]:
    """Return the feed-forward weights that a token uses, and all of them. This is an estimate."""
    count, values = config.count, config.values
    hidden, layers = count("hidden_size", "n_embd", "d_model"), kinds[_OTHER] or kinds.total()
    is_gated = not (kinds[_OTHER] or "n_embd" in values or "ffn_dim" in values)
    per_unit = hidden * (3 if is_gated else 2)
    dense = count("intermediate_size", "n_inner", "ffn_dim", default=4 * hidden)
    experts = count("n_routed_experts", "num_local_experts", "num_experts", default=0)
    if not experts:
        return (layers * per_unit * count("shared_intermediate_size", default=dense),) * 2
    expert = count("moe_intermediate_size", default=dense)
    names = ("shared_expert_intermediate_size", "shared_intermediate_size")
    shared = count(*names, default=expert * count("n_shared_experts", default=0))
    sparse = layers - min(count("first_k_dense_replace", default=0), layers)
    always = (layers - sparse) * dense + sparse * shared
    chosen = count("num_experts_per_tok", "num_experts_per_token", default=1)
    active, total = (per_unit * (always + sparse * expert * n) for n in (chosen, experts))
    return active, total


def _invalid(reason: str) -> UsageError:
    return UsageError(
        f"cannot use the model's configuration: {reason}",
        field="MODEL",
        hint="give a similar model, with --kv-bytes-per-token and --prefill-rate",
    )
