"""Counts the parameters outside attention: feed-forward blocks, embeddings and encoders."""

from __future__ import annotations

import enum
import re
from typing import Final, NamedTuple

from kvorum.tools.plan.model.config import Config, UnknownShapeError
from kvorum.tools.plan.model.doubts import PREFILL, WEIGHTS
from kvorum.tools.plan.model.layers import Kind, Layer


class Part(enum.Enum):
    """The parts of a model that a checkpoint may quantize differently."""

    ATTENTION = enum.auto()  # also the weights of a recurrent layer
    MLP = enum.auto()
    SHARED_EXPERTS = enum.auto()
    EXPERTS = enum.auto()
    EMBEDDING = enum.auto()
    HEAD = enum.auto()
    ENCODER = enum.auto()


class Weights(NamedTuple):
    """The parameters of a part, and how many of them prefill multiplies each token by."""

    part: Part
    total: int
    computed: int
    layer: int | None = None


EXPERT_KEYS: Final = (
    "n_routed_experts",
    "num_local_experts",
    "num_experts",
    "moe_num_experts",
    "ffn_config.moe_num_experts",
)
_CHOSEN_KEYS: Final = (
    "num_experts_per_tok",
    "num_experts_per_token",
    "experts_per_token",
    "top_k_experts",
    "moe_top_k",
    "moe_topk",
    "moe_k",
    "ffn_config.moe_top_k",
)
_WIDTH_KEYS: Final = (
    "intermediate_size",
    "ffn_hidden_size",
    "ffn_dim",
    "n_inner",
    "ffn_config.ffn_hidden_size",
)
_DENSE_WIDTH_KEYS: Final = ("intermediate_size_mlp", "dense_intermediate_size", *_WIDTH_KEYS)
_EXPERT_WIDTH_KEYS: Final = ("moe_intermediate_size", "expert_intermediate_size", *_WIDTH_KEYS)
_SHARED_WIDTH_KEYS: Final = (
    "moe_shared_expert_intermediate_size",
    "shared_expert_intermediate_size",
    "shared_intermediate_size",
    "share_expert_dim",
    "share_expert_dims",
)
_SHARED_COUNT_KEYS: Final = (
    "n_shared_experts",
    "num_shared_experts",
    "num_shared_expert",
    "moe_num_shared_experts",
)


def feed_forward_of(layer: Layer) -> list[Weights]:
    """Return the weights of a layer's MLP or experts."""
    config = layer.config
    config.skip(*_DENSE_WIDTH_KEYS)  # files keep them although no layer is dense
    has_own_layers = config.get("single_block_layers")
    if config.get("no_mlp") or (has_own_layers and layer.kind not in (Kind.MLP, Kind.EXPERTS)):
        return []
    is_beside_mlp = config.get("enable_moe_block")  # Gemma 4
    if not _has_experts(layer) or is_beside_mlp is False:
        return [_mlp(layer)]
    return [_mlp(layer), *_experts(layer)] if is_beside_mlp else _experts(layer)


def _has_experts(layer: Layer) -> bool:
    config, count, index = layer.config, layer.config.count, layer.index
    if count(*EXPERT_KEYS, default=1) == 1:
        config.skip(*_CHOSEN_KEYS, "moe_intermediate_size")
        return False
    first = count("first_k_dense_replace", "num_dense_layers", "moe_layer_start_index", default=0)
    step = count(
        "decoder_sparse_step", "interleave_moe_layer_step", "moe_layer_interval", default=1
    )
    period = count("moe_layer_freq", "expert_layer_period", default=0)
    offset = count("expert_layer_offset", default=0)
    last = count("moe_layer_end_index", default=index)
    dense = config.entries("mlp_only_layers")
    config.skip("use_moe", "moe_every_n_layer")
    if layer.kind in (Kind.MLP, Kind.EXPERTS):
        return layer.kind is Kind.EXPERTS
    if index < len(kinds := config.entries("mlp_layer_types")):
        return bool(kinds[index] != "dense")
    if listed := config.get("moe_layers", "moe_layers_enum"):  # a list, or a text with commas
        return str(index) in re.findall(r"\d+", str(listed))
    if isinstance(config.get("moe_layer_freq"), list):
        return period > 0
    is_in_step = (index + 1) % step == 0 and index % (period or 1) == offset
    return first <= index <= last and is_in_step and index not in dense


def _matrices(config: Config) -> int:
    """Return 3 for an MLP with a gate, and 2 for one without."""
    is_gated = config.get("gated_mlp")
    if is_gated is None:
        activation = config.get(
            "hidden_act", "hidden_activation", "activation_function", "activation"
        )
        is_gated = not re.match("gelu|relu|xielu", str(activation))
    return 3 if is_gated else 2


def _mlp(layer: Layer) -> Weights:
    config, hidden = layer.config, layer.config.hidden
    width = config.count(*_DENSE_WIDTH_KEYS, default=int(config.ratio("mlp_ratio") * hidden))
    if config.count(*EXPERT_KEYS, default=1) == 1:  # Granite 4 without experts
        width = config.count("shared_intermediate_size", default=width)
    if not width:
        width = 4 * hidden
        text = "The configuration has no intermediate_size; four times hidden_size is assumed."
        config.doubt(text, WEIGHTS, PREFILL)
    if config.get("use_double_wide_mlp") and layer.reuses_kv:
        width *= 2
    parameters = _matrices(config) * hidden * width
    return Weights(Part.MLP, parameters, parameters, layer.index)


def _experts(layer: Layer) -> list[Weights]:
    config, count, hidden = layer.config, layer.config.count, layer.config.hidden
    experts, width = count(*EXPERT_KEYS), count(*_EXPERT_WIDTH_KEYS)
    chosen = min(count(*_CHOSEN_KEYS, default=0), experts)
    if not chosen:
        chosen = 1
        config.doubt("The configuration has no num_experts_per_tok; 1 is assumed.", PREFILL)
    shared_width = count(*_SHARED_WIDTH_KEYS, default=width * count(*_SHARED_COUNT_KEYS, default=0))
    # Latent experts work in a narrower space, with one projection into it and one back.
    latent = count("moe_latent_size", "routed_expert_hidden_size", default=0)
    expert = _matrices(config) * (latent or hidden) * width
    shared = hidden * (_matrices(config) * shared_width + 2 * latent + experts)  # with the router
    return [
        Weights(Part.EXPERTS, experts * expert, chosen * expert, layer.index),
        Weights(Part.SHARED_EXPERTS, shared, shared, layer.index),
    ]


def embeddings_of(config: Config, layers: int) -> list[Weights]:
    """Return the embeddings and the output head, which prefill applies only to the last token."""
    vocabulary = config.count("vocab_size", "padded_vocab_size", default=0)
    if not vocabulary:
        config.doubt("The configuration has no vocab_size; embeddings are left out.", WEIGHTS)
    table = vocabulary * config.hidden
    weights = [Weights(Part.HEAD, table, 0)]
    if not config.get("tie_word_embeddings", "tie_embedding"):
        weights.append(Weights(Part.EMBEDDING, table, 0))
    own_vocabulary = config.count("vocab_size_per_layer_input", default=vocabulary)
    width = layers * config.count("hidden_size_per_layer_input", default=0)  # the small Gemmas
    projections = 3 * config.hidden * width
    weights.append(Weights(Part.EMBEDDING, own_vocabulary * width + projections, projections))
    return weights


def encoders_of(config: Config) -> list[Weights]:
    """Return an estimate of the vision and audio encoders."""
    weights = []
    for key in ("vision_config", "audio_config"):
        if isinstance(section := config.get(key), dict) and section:
            try:
                weights.append(Weights(Part.ENCODER, _encoder_parameters(Config(section)), 0))
            except UnknownShapeError as error:
                config.doubt(f"The encoder of {key} is left out: {error}.", WEIGHTS)
    return weights


def _encoder_parameters(config: Config) -> int:
    count = config.count
    hidden = count("embed_dim", "vt_hidden_size", "width", default=0) or config.hidden
    layers = count("num_hidden_layers", "depth", "vt_num_hidden_layers", "layers", "encoder_layers")
    width = count("intermediate_size", "vt_intermediate_size", default=4 * hidden)
    is_gated = config.get("hidden_act") == "silu" or config.family == "gemma4_vision"
    parameters = layers * hidden * (4 * hidden + (3 if is_gated else 2) * width)
    if output := count("out_hidden_size", default=0):  # Qwen's mergers of neighbouring patches
        merged = hidden * count("spatial_merge_size", default=1) ** 2
        mergers = 1 + len(config.entries("deepstack_visual_indexes"))
        parameters += mergers * merged * (merged + output)
    return parameters
