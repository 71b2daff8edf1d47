"""What a checkpoint does not tell, and which of its unread keys may change a size."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvorum.core.errors import shown

KV: Final = "kv_bytes_per_token"
STATE: Final = "state_size"
PREFILL: Final = "prefill_rate"
WEIGHTS: Final = "weight_size"


@dataclass(frozen=True, slots=True)
class Doubt:
    """Something that the plan cannot tell.

    Attributes:
        flags: the assumptions that settle it, if all of them are given.
        is_fatal: no plan can be made unless it is settled.
    """

    text: str
    flags: tuple[str, ...]
    is_fatal: bool = False


def _words(text: str) -> re.Pattern[str]:
    """Return a pattern that finds any of these expressions as whole words of a key."""
    return re.compile(rf"(?<![a-z0-9])({'|'.join(text.split())})(?![a-z0-9])")


_HARMLESS: Final = _words(
    # Tokens, generation, training and bookkeeping.
    r"""(token|pad|bos|eos|start|end|words)_ids? token_index ignore_index tokenizer id2label
    label2id labels auto_map architectures version name_or_path task_specific_params js_config
    max_length min_length ^top_k$ beams? penalty temperature sequences repeat suppress logits?
    use_cache cache_implementation ^output_\w+s$ dropout pdrop drop init initializer loss aux coef
    jitter pretraining_tp ep_size tp_plan seed ^(mamba_)?chunk_size(_feed_forward)?$ kernels
    implementation impl flash ^(torch_)?dtype$ fp32 unsloth """
    # Positions, norms, activations and scalars.
    r"""m?rope rotary alibi theta yarn positions? positional n_ctx seq seqlen sequence_length
    context_length nope \w*norms? ln eps epsilon bias(es)? sinks? act activation swiglu scale
    scaling scalar multipliers? softcap(ping)? clip clamp limit bound time_step dt residual res
    bidirectional causal hc mhc gate_type score_type parallel_attn """
    # How experts are chosen.
    r"""router routing scoring topk_method topk_groups? ^n_group$ expert_groups? grouped_topk
    renormalize overlap hash_layers """
    # Layers for speculative decoding, which vLLM loads only on request, and inputs other than text.
    r"mtp nextn image img video vision visual audio media mm multimodal projector patch"
)
_SUBJECTS: Final[tuple[tuple[str, tuple[str, ...], re.Pattern[str]], ...]] = (
    (
        "the weights",
        (WEIGHTS, PREFILL),
        _words("experts? moe mlp ffn? intermediate dense vocab embed(ding)?s?"),
    ),
    (
        "the window or recurrent state",
        (STATE,),
        _words(r"mamba ssm conv\w* recurrent lru state"),
    ),
    (
        "the KV",
        (KV, PREFILL),
        _words(
            r"""kv cache heads? attn attention layers? windows? sliding swa mla cla lora latent
            linear index(er)? compress\w* sparse hybrid shared? sharing"""
        ),
    ),
)
_KEYS_SHOWN_MAX: Final = 6


def doubts_of_unread(unread: Mapping[str, object]) -> list[Doubt]:
    """Return a doubt for each size that keys which no rule has read may change.

    Sizes are whole numbers, so any such number or list counts unless its key is known to be
    harmless. A switch, a text or a fraction counts if its key names a part of a model.
    """
    groups: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for key, value in unread.items():
        name = key.lower()
        if not value or _HARMLESS.search(name):
            continue
        subject = next(
            ((what, flags) for what, flags, words in _SUBJECTS if words.search(name)), None
        )
        if subject is None and type(value) in (int, list, dict):
            subject = ("any size", (KV, PREFILL, WEIGHTS))
        if subject is not None:
            groups.setdefault(subject, []).append(key)
    return [
        Doubt(f"The plan has no rule for {_listed(keys)}, which may change {what}.", flags)
        for (what, flags), keys in groups.items()
    ]


def _listed(keys: list[str]) -> str:
    text = ", ".join(map(shown, keys[:_KEYS_SHOWN_MAX]))
    more = len(keys) - _KEYS_SHOWN_MAX
    return f"{text} and {more} more keys" if more > 0 else text
