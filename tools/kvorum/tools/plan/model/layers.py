"""Finds the kind of each layer, and the keys that differ between layers."""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvorum.core.errors import shown
from kvorum.tools.plan.model.config import Config, UnknownShapeError
from kvorum.tools.plan.model.doubts import KV, PREFILL, WEIGHTS


class Kind(enum.Enum):
    """How a layer combines tokens. `MLP` and `EXPERTS` layers have only a feed-forward block."""

    FULL = enum.auto()
    WINDOW = enum.auto()
    RECURRENT = enum.auto()
    MLP = enum.auto()
    EXPERTS = enum.auto()


@dataclass(frozen=True, slots=True)
class Layer:
    """One layer. With `reuses_kv`, it attends to the KV of an earlier layer and stores none."""

    index: int
    kind: Kind
    config: Config
    reuses_kv: bool


_KINDS: Final = {
    name: kind
    for kind, names in (
        (Kind.FULL, "full_attention attention * G indexed_attention deepseek_sparse_attention"),
        (Kind.FULL, "compressed_sparse_attention heavily_compressed_attention"),
        (Kind.WINDOW, "sliding_attention chunked_attention L"),
        (Kind.RECURRENT, "linear_attention mamba conv M"),
        (Kind.MLP, "mlp -"),
        (Kind.EXPERTS, "moe E"),
    )
    for name in names.split()
}
_LISTS: Final = (
    ("layer_types", _KINDS),
    ("layers_block_type", _KINDS),
    ("hybrid_override_pattern", _KINDS),
    ("hybrid_layer_pattern", {"0": Kind.FULL, "1": Kind.WINDOW}),
    ("attn_type_list", {"0": Kind.RECURRENT, "1": Kind.FULL}),
)
"""Keys that have an entry for each layer, and the meaning of the entries."""
_INTERVALS: Final = (
    ("full_attention_interval", Kind.RECURRENT),
    ("sliding_window_pattern", Kind.WINDOW),
    ("_sliding_window_pattern", Kind.WINDOW),
    ("global_attn_every_n_layers", Kind.WINDOW),
)
"""Keys that give full attention to every nth layer, and the kind of the other layers."""
_IMPLYING_KEYS: Final = (
    *(key for key, _ in (*_LISTS, *_INTERVALS)),
    *("attn_layer_indices", "full_attn_idxs", "attn_layer_period", "attn_layer_offset"),
    *("linear_attn_config.full_attn_layers", "linear_attn_config.kda_layers"),
    *("use_sliding_window", "max_window_layers"),
)
WINDOW_KEYS: Final = ("sliding_window", "sliding_window_size", "attention_chunk_size")
_STATE_KEYS: Final = (
    "mamba_d_state",
    "ssm_state_size",
    "state_size",
    "linear_key_head_dim",
    "linear_attn_config.head_dim",
)
_LAYERS_MAX: Final = 1_024


def layers_of(config: Config) -> list[Layer]:
    """Return the model's layers."""
    if config.get("is_encoder_decoder"):
        raise UnknownShapeError("is_encoder_decoder is set, and the connector serves only decoders")
    count = config.count("num_hidden_layers", "n_layer", "n_layers", "num_layers", default=0)
    if count > _LAYERS_MAX:
        raise UnknownShapeError(f"it has {count} layers, and the limit is {_LAYERS_MAX}")
    kinds = _listed_kinds(config, count) or _implied_kinds(config, count)
    config.skip(*_IMPLYING_KEYS, *WINDOW_KEYS)  # files often state the same layout twice
    if Kind.RECURRENT not in kinds and not config.get("parallel_mamba"):
        for key in _STATE_KEYS:
            if config.get(key):
                raise UnknownShapeError(f"it has {key}, but does not say which layers use it")
    first_reusing = len(kinds) - config.count("num_kv_shared_layers", default=0)
    overrides = _overrides(config)
    layers = []
    for index, kind in enumerate(kinds):
        own = overrides.get(index, {})
        view = config.of_layer(index, own)
        layers.append(Layer(index, _own_kind(kind, view, own), view, index >= first_reusing))
    return layers


def _listed_kinds(config: Config, count: int) -> list[Kind]:
    for key, meanings in _LISTS:
        if not (entries := config.get(key)):
            continue
        if not isinstance(entries, list | str) or len(entries) > _LAYERS_MAX:
            raise UnknownShapeError(f"{key} is not a list of at most {_LAYERS_MAX} layers")
        if len(entries) < count:
            text = f"{key} has {len(entries)} entries for {count} layers; only those are counted."
            config.doubt(text, KV, PREFILL, WEIGHTS)
        # Further entries are layers for speculative decoding.
        names = [str(entry) for entry in entries[: count or None]]
        if unknown := set(names) - meanings.keys():
            raise UnknownShapeError(f"{key} has layers of the unknown kind {shown(min(unknown))}")
        return [meanings[name] for name in names]
    return []


def _implied_kinds(config: Config, count: int) -> list[Kind]:
    if not count:
        raise UnknownShapeError("it has no num_hidden_layers")
    full, rest = _full_attention_layers(config, range(count))
    return [Kind.FULL if index in full else rest for index in range(count)]


def _full_attention_layers(config: Config, layers: range) -> tuple[Sequence[int], Kind]:
    """Return the indexes of the layers with full attention, and the kind of the others."""
    if recurrent := config.entries("linear_attn_config.kda_layers"):  # counted from 1
        return [index for index in layers if index + 1 not in recurrent], Kind.RECURRENT
    if listed := config.entries("attn_layer_indices", "full_attn_idxs"):
        return listed, Kind.RECURRENT
    if period := config.count("attn_layer_period", default=0):
        return layers[config.count("attn_layer_offset", default=0) :: period], Kind.RECURRENT
    return _periodic_layers(config, layers)


def _periodic_layers(config: Config, layers: range) -> tuple[Sequence[int], Kind]:
    for key, rest in _INTERVALS:
        value = config.get(key)
        # EXAONE spells its interval as local and global layers: "LLLG".
        interval = len(value) if isinstance(value, str) else config.count(key, default=0)
        if interval:
            return layers[interval - 1 :: interval], rest
    if config.get("attention_chunk_size"):  # Llama 4 has full attention where it has no RoPE
        if uses_rope := config.entries("no_rope_layers"):
            return [index for index, entry in enumerate(uses_rope) if not entry], Kind.WINDOW
        interval = config.count("no_rope_layer_interval", default=4)
        return layers[interval - 1 :: interval], Kind.WINDOW
    if config.count(*WINDOW_KEYS, default=0) and config.get("use_sliding_window") is not False:
        return layers[: config.count("max_window_layers", default=0)], Kind.WINDOW
    return layers, Kind.WINDOW


def _overrides(config: Config) -> dict[int, dict[str, Any]]:
    """Return the keys that have their own value in a layer, by its index."""
    if blocks := config.entries("block_configs")[:_LAYERS_MAX]:
        return {index: _searched_block(config, block) for index, block in enumerate(blocks)}
    given = config.get("per_layer_config") or {}
    if not isinstance(given, dict):
        raise UnknownShapeError("per_layer_config is not an object")
    overrides = {}
    for key, values in given.items():
        if not str(key).isdecimal() or len(str(key)) > 4 or not isinstance(values, dict):
            raise UnknownShapeError(f"per_layer_config has the unknown entry {shown(key)}")
        overrides[int(key)] = values
    return overrides


def _searched_block(config: Config, block: object) -> dict[str, Any]:
    """Translate an entry of Nemotron-NAS's `block_configs` to the usual keys."""
    if not isinstance(block, dict) or not all(
        isinstance(block.get(part), dict) for part in ("attention", "ffn")
    ):
        raise UnknownShapeError("block_configs has entries without attention and ffn")
    attention, ffn = Config(block["attention"]), Config(block["ffn"])
    values: dict[str, Any] = {"no_attention": attention.get("no_op"), "no_mlp": ffn.get("no_op")}
    if group := attention.count("n_heads_in_group", default=0):
        values["num_key_value_heads"] = config.count("num_attention_heads") // group
    if multiple := ffn.ratio("ffn_mult"):
        width = int(2 * multiple * config.hidden / 3)
        values["intermediate_size"] = 256 * math.ceil(width / 256)
    for part, unread in (("attention", attention.unread()), ("ffn", ffn.unread())):
        values |= {f"block_configs.{part}.{key}": value for key, value in unread.items() if value}
    return values


def _own_kind(kind: Kind, view: Config, overrides: dict[str, Any]) -> Kind:
    if view.get("no_attention"):
        return Kind.MLP
    if kind is Kind.FULL and overrides.get("sliding_window"):
        return Kind.WINDOW
    if kind is not Kind.WINDOW:
        return kind
    if view.get(*WINDOW_KEYS) is None:
        raise UnknownShapeError("it has layers with a window, but no sliding_window")
    # A list of windows has 0 for full attention, and Phi's window is longer than any prompt.
    window = view.count(*WINDOW_KEYS, default=0)
    longest = view.count("max_position_embeddings", default=window + 1)
    return Kind.WINDOW if 0 < window < longest else Kind.FULL
