"""Adds up a model's layers, and checks the sum against the checkpoint's files and name."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import shown
from kvorum.tools.errors import UsageError
from kvorum.tools.plan.model.attention import Attention, Work, attention_of
from kvorum.tools.plan.model.checkpoint import Checkpoint
from kvorum.tools.plan.model.config import Config, UnknownShapeError
from kvorum.tools.plan.model.doubts import KV, PREFILL, STATE, WEIGHTS, Doubt, doubts_of_unread
from kvorum.tools.plan.model.families import FAMILIES
from kvorum.tools.plan.model.layers import Kind, layers_of
from kvorum.tools.plan.model.names import Measure, StatedSize, sizes_in, spelled
from kvorum.tools.plan.model.quantization import Quantization, default_kv_bits
from kvorum.tools.plan.model.recurrent import recurrent_of
from kvorum.tools.plan.model.weights import (
    EXPERT_KEYS,
    Part,
    Weights,
    embeddings_of,
    encoders_of,
    feed_forward_of,
)

_TOLERANCE: Final = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class Model:
    """The sizes of one model, over all ranks. A size that the checkpoint does not tell is 0.

    Attributes:
        token_bytes: KV per token in the layers with full attention.
        window_token_bytes: the same in the layers with a sliding window of `window_tokens`.
        recurrent_bytes: the state of the recurrent layers.
        attention_work: the work of all attention layers.
        total_parameters: with vision and audio encoders, without layers for speculative decoding.
        active_parameters: all of a dense language model's. With experts, those that a token is
            multiplied by: the output head, but not the input embedding.
        embedding_parameters: those of the active ones that prefill does not compute with.
        gpu_copies: bytes in GPU memory per byte that Kvorum stores.
        block_tokens: the block size of the vLLM connector, with vLLM's defaults on a GPU.
        notes: what was assumed, and where the size of the weights is from.
    """

    token_bytes: int = 0
    window_token_bytes: int = 0
    window_tokens: int = 0
    recurrent_bytes: int = 0
    attention_work: tuple[Work, ...] = ()
    total_parameters: int = 0
    active_parameters: int = 0
    embedding_parameters: int = 0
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
        total = 2 * max(self.active_parameters - self.embedding_parameters, 0) * tokens
        for flops, span in self.attention_work:
            reach = min(tokens, span)
            total += flops * reach * (tokens - reach / 2)
        return total


def describe(
    checkpoint: Checkpoint, kv_bits: int | None = None, ranks: int = 1, context_ranks: int = 1
) -> Model:
    """Return a model's sizes, with KV elements of `kv_bits` on tensor-parallel `ranks`.

    Decode context parallelism divides the tokens among each `context_ranks` of them.

    Raises:
        UsageError: a value of the configuration is malformed, or vLLM refuses `context_ranks`.
    """
    config = Config(checkpoint.config)
    default_bits = default_kv_bits(config, checkpoint.quantization)
    try:
        return _known_model(checkpoint, config, kv_bits or default_bits, ranks, context_ranks)
    except UnknownShapeError as error:
        return _unknown_model(checkpoint, kv_bits or default_bits, str(error))


def _known_model(
    checkpoint: Checkpoint, config: Config, kv_bits: int, ranks: int, context_ranks: int
) -> Model:
    model, weights = _add_layers(config, kv_bits, ranks, context_ranks)
    quantization = Quantization(config, checkpoint.quantization, checkpoint.name)
    stated_bytes = _stated_bytes(checkpoint, weights, quantization)
    counted_bytes = quantization.size_bytes(weights)
    stated_sizes = sizes_in(checkpoint.name) or sizes_in(_saved_name(checkpoint))
    doubts = [
        *_doubts_of_name(stated_sizes, model, weights, config),
        *config.doubts,
        *doubts_of_unread(config.unread()),
        *_doubts_of_family(config, model, is_confirmed=bool(stated_bytes or stated_sizes)),
    ]
    if stated_bytes:
        source = "weight files" if checkpoint.file_bytes else "index"
        notes = [f"The size of the weights is from the checkpoint's {source}."]
        doubts = _without_flag(doubts, WEIGHTS)
        doubts += _doubts_of_files(stated_bytes, counted_bytes, weights)
    else:
        notes = ["The size of the weights is computed from the configuration."]
        if quantization.format_in_name:
            notes.append(
                f"Only the name says {quantization.format_in_name}, which is assumed for the "
                "weights of all layers, but not for the KV."
            )
        if quantization.uncertainty:
            doubts.append(Doubt(f"quantization_config has {quantization.uncertainty}.", (WEIGHTS,)))
    return replace(
        model,
        weight_bytes=stated_bytes or counted_bytes,
        notes=(*notes, *model.notes),
        doubts=tuple(doubts),
    )


def _unknown_model(checkpoint: Checkpoint, kv_bits: int, reason: str) -> Model:
    doubts = [
        Doubt(reason, (KV, PREFILL), is_fatal=True),
        Doubt("Any window or recurrent state of the model is left out.", (STATE,)),
    ]
    weight_bytes = checkpoint.file_bytes or checkpoint.index_bytes
    if not weight_bytes:
        doubts.append(Doubt("The size of the model's weights is unknown.", (WEIGHTS,)))
    return Model(weight_bytes=weight_bytes, kv_bits=kv_bits, doubts=tuple(doubts))


def _add_layers(
    config: Config, kv_bits: int, ranks: int, context_ranks: int
) -> tuple[Model, list[Weights]]:
    """Return the model without the size of its weights, and the parameters of each part."""
    layers = layers_of(config)
    weights = embeddings_of(config, len(layers)) + encoders_of(config)
    attentions: list[Attention] = []
    states: list[int] = []
    for layer in layers:
        parameters = 0
        if layer.kind in (Kind.FULL, Kind.WINDOW):
            attentions.append(attention_of(layer, kv_bits, ranks))
            parameters += attentions[-1].parameters
        if layer.kind is Kind.RECURRENT or config.get("parallel_mamba"):
            recurrent = recurrent_of(layer.config)
            states.append(recurrent.state_bytes)
            parameters += recurrent.parameters
        weights.append(Weights(Part.ATTENTION, parameters, parameters, layer.index))
        weights += feed_forward_of(layer)
    if not attentions and not states:
        raise UnknownShapeError("it has neither attention nor recurrent layers")
    if context_ranks > 1:
        _check_context_ranks(attentions, ranks, context_ranks)
        attentions = [_with_divided_tokens(one, ranks, context_ranks) for one in attentions]
    model = _with_parameters(_cache_sizes(attentions, states, ranks), weights)
    return replace(model, kv_bits=kv_bits), weights


def _check_context_ranks(attentions: Sequence[Attention], ranks: int, context_ranks: int) -> None:
    most = math.gcd(ranks, *(one.context_ranks_max for one in attentions))
    if most % context_ranks == 0:
        return
    if any(one.window_tokens for one in attentions):
        reason = "vLLM does not divide the tokens of sliding windows"
    else:
        reason = "vLLM divides tokens only among ranks that hold the same KV head"
    raise UsageError(
        f"--context-parallel is {context_ranks}, but {reason}",
        field="--context-parallel",
        limit=f"a divisor of {most}" if most > 1 else "1",
    )


def _with_divided_tokens(attention: Attention, ranks: int, context_ranks: int) -> Attention:
    """Return a layer under decode context parallelism, where every rank's part is stored."""
    copies = ranks if attention.is_replicated else 1
    return replace(
        attention,
        token_bytes=attention.token_bytes * copies / context_ranks,
        is_replicated=False,
        page_tokens=attention.page_tokens * context_ranks,  # a rank's page keeps its size
    )


def _cache_sizes(attentions: Sequence[Attention], states: Sequence[int], ranks: int) -> Model:
    window_token_bytes = sum(one.window_token_bytes for one in attentions)
    window_bytes = sum(one.window_token_bytes * one.window_tokens for one in attentions)
    flops_by_span: Counter[float] = Counter()
    for attention in attentions:
        for flops, span in attention.work:
            flops_by_span[span] += round(flops)
    copies = ranks if any(one.is_replicated for one in attentions) else 1
    model = Model(
        token_bytes=math.ceil(sum(one.token_bytes for one in attentions)),
        window_token_bytes=window_token_bytes,
        window_tokens=window_bytes // max(window_token_bytes, 1),
        recurrent_bytes=sum(states) + sum(one.state_bytes for one in attentions),
        attention_work=tuple(Work(flops, span) for span, flops in flops_by_span.items()),
        gpu_copies=copies,
        block_tokens=_block_tokens(attentions, states, copies, ranks),
    )
    if states and copies > 1:
        note = "Beside recurrent state, the latent KV of every rank is stored."
        return replace(model, token_bytes=copies * model.token_bytes, gpu_copies=1, notes=(note,))
    return model


def _block_tokens(
    attentions: Sequence[Attention], states: Sequence[int], copies: int, ranks: int
) -> int:
    """Return the connector's block size. With rows, that is vLLM's largest."""
    layer_bytes = [
        size for one in attentions if (size := one.token_bytes or one.window_token_bytes)
    ]
    if not layer_bytes:
        return limits.BLOCK_TOKENS_DEFAULT
    page_tokens = max(one.page_tokens for one in attentions)
    if states:  # vLLM grows a page of KV until a layer's state fits in it
        return page_tokens * math.ceil(max(states) / (page_tokens * copies * max(layer_bytes)))
    if any(one.state_bytes for one in attentions):  # compressed layers have a fixed block size
        return page_tokens
    if any(one.window_tokens for one in attentions):  # vLLM gives all pages the same size
        return page_tokens * int(max(layer_bytes) // min(layer_bytes))
    rank_page_bytes = sum(layer_bytes) * copies / ranks * page_tokens
    pages = min(limits.BLOCK_TOKENS_DEFAULT / page_tokens, limits.PART_BYTES_MAX / rank_page_bytes)
    return page_tokens * max(int(pages), 1)


def _with_parameters(model: Model, weights: Sequence[Weights]) -> Model:
    total = sum(one.total for one in weights)
    computed = sum(one.computed for one in weights)
    has_experts = any(one.part is Part.EXPERTS for one in weights)
    if has_experts:
        active = computed + _parameters(weights, Part.HEAD)
    else:
        active = total - _parameters(weights, Part.ENCODER)
    return replace(
        model,
        total_parameters=total,
        active_parameters=active,
        embedding_parameters=active - computed,
        has_experts=has_experts,
    )


def _parameters(weights: Sequence[Weights], part: Part) -> int:
    return sum(one.total for one in weights if one.part is part)


def _is_close(value: float, expected: float) -> bool:
    return abs(value - expected) <= _TOLERANCE * expected


def _stated_bytes(
    checkpoint: Checkpoint, weights: Sequence[Weights], quantization: Quantization
) -> int:
    """Return the size of the loaded weights by the checkpoint's files or index, or else 0."""
    stated = checkpoint.file_bytes or checkpoint.index_bytes
    in_16_bits = 2 * sum(one.total for one in weights)
    if not quantization.is_configured:
        # vLLM loads 32-bit weights in 16 bits.
        return stated // 2 if _is_close(2 * in_16_bits, stated) else stated
    is_inflated = _is_close(stated, in_16_bits) and not _is_close(
        stated, quantization.size_bytes(weights)
    )
    # DeepSeek's index counts quantized weights as 16 bits.
    return checkpoint.file_bytes if is_inflated else stated


def _doubts_of_files(stated: int, counted: int, weights: Sequence[Weights]) -> list[Doubt]:
    with_second_head = counted + 2 * _parameters(weights, Part.HEAD)  # some repeat a tied one
    if _is_close(counted, stated) or counted <= stated <= with_second_head:
        return []
    text = (
        f"The configuration accounts for {counted / 1e9:,.1f} GB of weights, but the checkpoint "
        f"has {stated / 1e9:,.1f} GB, so the parameters may be miscounted."
    )
    return [Doubt(text, (PREFILL,))]


def _saved_name(checkpoint: Checkpoint) -> str:
    return str(checkpoint.config.get("_name_or_path")).rstrip("/").rpartition("/")[2]


def _doubts_of_name(
    sizes: Sequence[StatedSize], model: Model, weights: Sequence[Weights], config: Config
) -> list[Doubt]:
    routed = _parameters(weights, Part.EXPERTS)
    experts = config.of_layer(0, {}).count(*EXPERT_KEYS, default=1)
    counts = {
        Measure.TOTAL: model.total_parameters,
        Measure.ACTIVE: model.active_parameters,
        Measure.EFFECTIVE: model.active_parameters - model.embedding_parameters,
        Measure.ONE_EXPERT: model.total_parameters - routed + routed // experts,
    }
    outside = sum(_parameters(weights, part) for part in (Part.HEAD, Part.EMBEDDING, Part.ENCODER))
    doubts = []
    for size, measure, stated in sizes:
        counted = counts[measure]
        if _is_close(counted, stated):
            continue
        text = f"The name says {size}, but the plan counts {spelled(counted)} {measure.value}."
        if measure is Measure.TOTAL and counted - outside <= stated <= counted:
            text += (
                f" The name may leave out embeddings or encoders, which have {spelled(outside)}."
            )
        doubts.append(Doubt(text, (WEIGHTS, PREFILL)))
    return doubts


def _doubts_of_family(config: Config, model: Model, *, is_confirmed: bool) -> list[Doubt]:
    """Return the doubts about a family whose code may fix what its configuration does not say."""
    if config.family in FAMILIES:
        return []
    prefix = f"The plan does not know the model_type {shown(config.family)}"
    doubts = []
    if not is_confirmed:
        text = f"{prefix}, and has neither weight files nor a size in the name to check its count."
        doubts.append(Doubt(text, (WEIGHTS, PREFILL)))
    if model.window_token_bytes and not model.token_bytes:
        text = f"{prefix}, and assumes that sliding_window applies to all of its layers."
        doubts.append(Doubt(text, (KV, STATE)))
    return doubts


def _without_flag(doubts: Sequence[Doubt], settled: str) -> list[Doubt]:
    reduced = [replace(one, flags=tuple(f for f in one.flags if f != settled)) for one in doubts]
    return [doubt for doubt in reduced if doubt.flags]
