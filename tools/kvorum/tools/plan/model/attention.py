"""The KV, weights and work of one attention layer, with KV as vLLM keeps it on a GPU."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from kvorum.tools.plan.model.config import Config, UnknownShapeError
from kvorum.tools.plan.model.layers import WINDOW_KEYS, Kind, Layer


class Work(NamedTuple):
    """Each token spends `flops` on each of the `span` tokens before it."""

    flops: float
    span: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Attention:
    """One layer's sizes, over all ranks.

    Attributes:
        token_bytes: KV that is kept for every token.
        window_token_bytes: KV that is kept for each of the last `window_tokens`.
        state_bytes: state of a fixed size.
        is_replicated: every rank has the same KV, which is counted once.
        page_tokens: the block size that its kernels need.
        context_ranks_max: the most ranks among which vLLM can divide its tokens.
    """

    parameters: int
    work: tuple[Work, ...]
    token_bytes: float = 0
    window_token_bytes: int = 0
    window_tokens: int = 0
    state_bytes: int = 0
    is_replicated: bool = False
    page_tokens: int = 16
    context_ranks_max: int = 1


def attention_of(layer: Layer, kv_bits: int, ranks: int) -> Attention:
    """Return the sizes of a layer with full attention or a window."""
    config = layer.config
    if config.get("compress_ratios", "compress_rates"):
        return _compressed(layer, kv_bits)
    if config.count("kv_lora_rank", default=0):
        attention = replace(_latent(layer, kv_bits), context_ranks_max=ranks)
    else:
        attention = _with_block_index(_grouped(layer, kv_bits, ranks), config, ranks)
    if layer.reuses_kv:
        attention = replace(attention, token_bytes=0)
    if layer.kind is Kind.FULL:
        return attention
    window = config.count(*WINDOW_KEYS)
    return replace(
        attention,
        token_bytes=0,
        window_token_bytes=int(attention.token_bytes),
        window_tokens=window,
        work=tuple(Work(flops, min(span, window)) for flops, span in attention.work),
        context_ranks_max=1,
    )


def _heads(config: Config) -> int:
    return config.count("num_attention_heads", "n_head", "n_heads")


def _grouped(layer: Layer, kv_bits: int, ranks: int) -> Attention:
    """Return the sizes of multi-head, grouped-query or multi-query attention."""
    config, hidden = layer.config, layer.config.hidden
    heads, kv_heads, key, value = _grouped_shape(layer)
    parameters = hidden * heads * (key + value)
    if config.get("attn_output_gate", "attention_output_gate"):
        parameters += hidden * heads * value
    # Gemma 4 derives K and V from one projection in these layers, but stores both.
    has_one_projection = config.get("attention_k_eq_v") and layer.kind is Kind.FULL
    if not layer.reuses_kv:
        parameters += hidden * kv_heads * (key if has_one_projection else key + value)
    # With more ranks than KV heads, each rank stores its own copy of a head.
    token_bytes = max(kv_heads, ranks) * (key + value) * kv_bits // 8
    work = Work(2 * heads * (key + value))
    head_copies = max(ranks // kv_heads, 1)
    return Attention(
        parameters=parameters,
        work=(work,),
        token_bytes=token_bytes,
        context_ranks_max=math.gcd(head_copies, heads // kv_heads),
    )


def _grouped_shape(layer: Layer) -> tuple[int, int, int, int]:
    """Return the numbers of query heads and KV heads, and the sizes of a key and a value."""
    config, count = layer.config, layer.config.count
    heads = _heads(config)
    key = count("head_dim", "attention_head_dim", "kv_channels", default=config.hidden // heads)
    kv_heads = count(
        "num_key_value_heads",
        "num_kv_heads",
        "num_attention_groups",
        "multi_query_group_num",
        "attn_config.kv_n_heads",
        default=heads,
    )
    if config.get("multi_query") and not config.get("new_decoder_architecture"):
        kv_heads = 1
    value = count("v_head_dim", default=0)
    if layer.kind is Kind.FULL:
        key = count("global_head_dim", default=key)
        global_heads = count("num_global_key_value_heads", default=kv_heads)
        if config.get("attention_k_eq_v") is not False:
            kv_heads = global_heads
    else:
        other = "attention_other_setting"
        names = ("swa_num_attention_heads", "num_sliding_attention_heads")
        heads = count(*names, f"{other}.num_attention_heads", default=heads)
        kv_heads = count(
            "swa_num_key_value_heads", f"{other}.num_attention_groups", default=kv_heads
        )
        key = count("swa_head_dim", f"{other}.head_dim", default=key)
        value = count("swa_v_head_dim", default=value)
        config.skip(f"{other}.attention_type", f"{other}.true_head_dim")
    return heads, kv_heads, key, value or key


def _with_block_index(attention: Attention, config: Config, ranks: int) -> Attention:
    """Add the index by which MiniMax M3 selects the blocks that a token attends to."""
    section = "sparse_attention_config"
    if not config.get(f"{section}.use_sparse_attention"):
        return attention
    if not config.count(f"{section}.sparse_attention_freq", default=0):
        return attention
    size = config.count(f"{section}.sparse_index_dim")
    heads = config.count(f"{section}.sparse_num_index_heads")
    block = config.count(f"{section}.sparse_block_size")
    span = block * config.count(f"{section}.sparse_topk_blocks")
    config.skip(f"{section}.sparse_local_block", f"{section}.sparse_disable_index_value")
    return replace(
        attention,
        parameters=attention.parameters + config.hidden * size * (heads + 1),
        token_bytes=attention.token_bytes + ranks * size * 2,  # 16 bits, on every rank
        work=(Work(attention.work[0].flops, span), Work(2 * heads * size)),
        page_tokens=block,
    )


def _latent(layer: Layer, kv_bits: int) -> Attention:
    """Return the sizes of multi-head latent attention, which may be sparse as in DeepSeek V3.2."""
    config, count = layer.config, layer.config.count
    hidden, heads = config.hidden, _heads(config)
    rank, query_rank = count("kv_lora_rank"), count("q_lora_rank", default=0)
    key, value = count("qk_nope_head_dim"), count("v_head_dim")
    rope = count("qk_rope_head_dim", default=0)
    config.skip("head_dim", "qk_head_dim", "num_key_value_heads")  # they repeat the above
    parameters = hidden * query_rank + (query_rank or hidden) * heads * (key + rope)
    parameters += hidden * (rank + rope) + heads * (rank * (key + value) + value * hidden)
    if config.get("mla_use_output_gate"):
        parameters += hidden * heads * value
    token_bytes = (rank + rope) * kv_bits // 8
    work = [Work(2 * heads * (key + rope + value))]
    if count("index_head_dim", default=0):
        # The sparse kernel works on the latent vectors themselves.
        work = [Work(2 * heads * (2 * rank + rope), count("index_topk"))]
        if kv_bits == 8:  # a 32-bit scale per 128 elements; RoPE stays in 16 bits
            token_bytes = rank + rank // 128 * 4 + 2 * rope
        if _has_indexer(layer):
            indexer = _indexer(config)
            parameters += indexer.parameters
            token_bytes += int(indexer.token_bytes)
            work += indexer.work
    return Attention(
        parameters=parameters,
        work=tuple(work),
        token_bytes=token_bytes,
        is_replicated=True,
        page_tokens=128,
    )


def _has_indexer(layer: Layer) -> bool:
    """Return False if the layer reuses the tokens that an earlier layer selected."""
    config = layer.config
    period = config.count("index_topk_freq", default=1)
    offset = config.count("index_skip_topk_offset", default=2)
    listed = config.get("indexer_types", "index_topk_pattern")
    if isinstance(listed, list | str) and layer.index < len(listed):
        return listed[layer.index] not in ("shared", "S")
    return max(layer.index - offset + 1, 0) % period == 0


def _indexer(config: Config) -> Attention:
    """Return the sizes of the small attention that selects the tokens of a sparse layer."""
    size, heads = config.count("index_head_dim"), config.count("index_n_heads")
    query_rank = config.count("q_lora_rank", default=config.hidden)
    return Attention(
        parameters=query_rank * heads * size + config.hidden * (size + heads),
        work=(Work(2 * heads * size),),
        token_bytes=size + size // 128 * 4,  # always 8 bits, with a 32-bit scale per 128
    )


def _compression_ratio(layer: Layer) -> int:
    config = layer.config
    ratio = config.count("compress_ratios", default=0)
    rates, kinds = config.get("compress_rates"), config.entries("layer_types")
    if isinstance(rates, dict) and layer.index < len(kinds):  # as transformers saves it
        ratio = Config(rates).count(kinds[layer.index], default=0)
    if ratio not in (0, 1, 4, 128):
        raise UnknownShapeError(f"compress_ratios has the unknown ratio {ratio}")
    return ratio


def _compressed(layer: Layer, kv_bits: int) -> Attention:
    """Return the sizes of DeepSeek V4's layers: a window, and one entry per `ratio` tokens."""
    config, count, ratio = layer.config, layer.config.count, _compression_ratio(layer)
    hidden, heads = config.hidden, _heads(config)
    size, window = count("head_dim"), count("sliding_window")
    rope = count("qk_rope_head_dim", default=int(size * config.ratio("partial_rotary_factor")))
    query_rank, output_rank = count("q_lora_rank"), count("o_lora_rank")
    config.skip("num_key_value_heads")
    parameters = query_rank * (hidden + heads * size) + hidden * size
    parameters += output_rank * (heads * size + count("o_groups") * hidden)
    # In 8 bits, an entry has 8 bytes of scales, and RoPE stays in 16 bits.
    entry_bytes = size + rope + 8 if kv_bits == 8 else size * kv_bits // 8
    flops = 4 * heads * size
    work = [Work(flops, window)]
    token_bytes, pending_width, pending_tokens = 0.0, 0, 0
    if ratio == 4:  # entries overlap, and an indexer selects among them
        indexer = _indexer(config)
        parameters += indexer.parameters
        token_bytes = (entry_bytes + indexer.token_bytes) / ratio
        work.append(Work(flops / ratio, ratio * count("index_topk")))
        work.append(Work(indexer.work[0].flops / ratio))
        pending_width, pending_tokens = 4 * (size + count("index_head_dim")), 2 * ratio
    elif ratio == 128:
        token_bytes = entry_bytes / ratio
        work.append(Work(flops / ratio))
        pending_width, pending_tokens = 2 * size, ratio
    return Attention(
        parameters=parameters + hidden * pending_width,
        work=tuple(work),
        token_bytes=token_bytes,
        window_token_bytes=entry_bytes,
        window_tokens=window,
        state_bytes=4 * pending_width * pending_tokens,  # the compressor's inputs, in 32 bits
        is_replicated=True,
        page_tokens=256,
    )
