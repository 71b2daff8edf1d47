"""Inputs and results of a generation, and which options of `generate` may use the cache."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt
import torch
import transformers
from transformers import GenerationConfig, LogitsProcessorList

from kvorum.client.engines.transformers.kv_cache import Model
from kvorum.client.engines.transformers.prefix import Prefix
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.tokens import Tokens, token_array

Prompt: TypeAlias = "str | Tokens | Mapping[str, Any]"

_RESERVED_OPTIONS: Final = frozenset(
    {
        "assistant_model",
        "attention_mask",
        "cache",
        "cache_implementation",
        "input_ids",
        "inputs",
        "inputs_embeds",
        "past_key_values",
        "prompt_lookup_num_tokens",
        "return_dict_in_generate",
        "use_cache",
    }
)
"""Options of `generate` that `CachedGenerator` sets itself."""

_HARMLESS_OPTIONS: Final = frozenset(
    {
        *("max_length", "max_new_tokens", "min_length", "min_new_tokens", "max_time"),
        *("stop_strings", "stopping_criteria", "early_stopping", "tokenizer", "streamer"),
        *("do_sample", "temperature", "top_k", "top_p", "top_h", "min_p", "typical_p"),
        *("epsilon_cutoff", "eta_cutoff", "repetition_penalty", "encoder_repetition_penalty"),
        *("length_penalty", "exponential_decay_length_penalty", "no_repeat_ngram_size"),
        *("encoder_no_repeat_ngram_size", "bad_words_ids", "sequence_bias", "suppress_tokens"),
        *("begin_suppress_tokens", "forced_bos_token_id", "forced_eos_token_id"),
        *("logits_processor", "prefix_allowed_tokens_fn", "renormalize_logits", "logits_to_keep"),
        *("remove_invalid_values", "watermarking_config", "output_scores", "output_logits"),
        *("output_attentions", "output_hidden_states", "compile_config", "disable_compile"),
        *("bos_token_id", "eos_token_id", "pad_token_id", "decoder_start_token_id"),
        *("num_assistant_tokens", "num_assistant_tokens_schedule", "assistant_lookbehind"),
        *("assistant_confidence_threshold", "target_lookbehind", "num_beam_groups"),
        *("transformers_version", "_from_model_config", "synced_gpus"),
        # Set or checked in this module.
        *("num_beams", "num_return_sequences", "return_dict_in_generate", "use_cache"),
        "generation_config",
    }
)
"""Options without effect on the KV. Any other option bypasses the cache."""

_CHUNKED_PREFILL_RESUMES: Final = [*map(int, transformers.__version__.split(".")[:2])] >= [5, 27]
"""In transformers 5.20, `prefill_chunk_size` feeds the whole prompt to a cache that is filled."""

_GENERATION_FIELDS: Final = tuple(vars(GenerationConfig()))
_NOT_MODEL_INPUTS: Final = frozenset(
    {"offset_mapping", "special_tokens_mask", "length", "overflow_to_sample_mapping"}
)
_NEUTRAL_INPUTS: Final = {"attention_mask": 1, "token_type_ids": 0, "mm_token_type_ids": 0}


@dataclass(frozen=True, slots=True, kw_only=True)
class Generation:
    """The result of one prompt.

    Attributes:
        tokens: generated token ids, including any end token.
        text: the decoded tokens; None without a tokenizer.
        prompt_tokens: length of the prompt.
        cached_tokens: prompt tokens restored from the cache; always fewer than `prompt_tokens`,
            because the last token's output is needed.
        ttft_s: seconds from the call until the first token's logits.
        total_s: seconds from the call until the last token.
        store_queued: blocks queued for the background store.
        prefix: result of the cache read; None if the cache was bypassed.
    """

    tokens: tuple[int, ...]
    text: str | None
    prompt_tokens: int
    cached_tokens: int
    ttft_s: float
    total_s: float
    store_queued: int
    prefix: Prefix | None


class FirstLogits:
    """A pass-through logits processor that records the time of the first logits."""

    def __init__(self) -> None:
        self.at = 0.0

    def __call__(self, input_ids: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:  # noqa: ARG002  # the library's signature
        """Return `scores` unchanged."""
        if not self.at:
            if scores.is_cuda:
                torch.cuda.synchronize(scores.device)
            self.at = time.perf_counter()
        return scores


def generate_arguments(
    model: Model,
    options: Mapping[str, object],
    first: FirstLogits,
    *,
    greedy: bool,
    max_new_tokens: int,
) -> dict[str, Any]:
    """Return the arguments of `model.generate` other than the prompt and the cache.

    Raises:
        InvalidArgumentError: an option interferes with the cache or requests several sequences.
    """
    if max_new_tokens < 1:
        raise InvalidArgumentError(
            f"max_new_tokens is {max_new_tokens}", field="max_new_tokens", limit="at least 1"
        )
    for name in options:
        if name in _RESERVED_OPTIONS:
            raise InvalidArgumentError(
                f"{name} is set by CachedGenerator", field=name, hint="remove this option"
            )
    arguments: dict[str, Any] = dict(options)
    if greedy:
        arguments = {"do_sample": False, "num_beams": 1, "num_return_sequences": 1, **arguments}
    for name in ("num_beams", "num_return_sequences"):
        value = _effective(model, arguments, name)
        if value not in (None, 1):
            raise InvalidArgumentError(f"{name} is {value}", field=name, limit="1")
    others = arguments.get("logits_processor", ())
    arguments["logits_processor"] = LogitsProcessorList([first, *others])
    arguments["max_new_tokens"] = max_new_tokens
    arguments["return_dict_in_generate"] = False
    # A checkpoint's generation configuration may disable the cache or select another kind.
    arguments["use_cache"] = True
    arguments["cache_implementation"] = None
    return arguments


def uncacheable_option(model: Model, arguments: Mapping[str, Any]) -> str | None:
    """Return the name of an argument or generation setting that may change the KV, if any."""
    names = {name for name in arguments if arguments[name] is not None}
    names.difference_update(_GENERATION_FIELDS)
    names.update(
        name
        for name in _GENERATION_FIELDS
        if name not in _HARMLESS_OPTIONS and _effective(model, arguments, name)
    )
    if _CHUNKED_PREFILL_RESUMES:
        names.discard("prefill_chunk_size")
    if requested_adapter(arguments) is not None:
        names.discard("adapter_names")
    return min(names - _HARMLESS_OPTIONS, default=None)


def requested_adapter(arguments: Mapping[str, Any]) -> str | None:
    """Return the adapter that PEFT's `adapter_names` selects for a single prompt."""
    match arguments.get("adapter_names"):
        case [str(name)]:
            return name
    return None


def split_prompt(
    prompt: Tokens | Mapping[str, Any], device: torch.device
) -> tuple[npt.NDArray[np.uint32], dict[str, Any]]:
    """Split tokenizer or processor output into token ids and the other inputs that matter.

    Raises:
        InvalidArgumentError: it does not hold the token ids of exactly one prompt.
    """
    fields: dict[str, Any] = dict(prompt) if isinstance(prompt, Mapping) else {"input_ids": prompt}
    if "input_ids" not in fields:
        raise InvalidArgumentError("prompt has no input_ids", field="prompt", limit="token ids")
    ids = fields.pop("input_ids")
    if isinstance(ids, torch.Tensor):
        ids = ids.cpu()
    nested = isinstance(ids, list | tuple) and ids and isinstance(ids[0], list | tuple)
    if (nested or getattr(ids, "ndim", 1) == 2) and len(ids) == 1:
        ids = ids[0]
    tokens, inputs = token_array(ids), {}
    for name, value in fields.items():
        if value is None or name in _NOT_MODEL_INPUTS:
            continue
        if name in _NEUTRAL_INPUTS:
            row = torch.as_tensor(value, device=device).reshape(1, -1)
            if (row != _NEUTRAL_INPUTS[name]).any():
                inputs[name] = row
        elif isinstance(value, torch.Tensor | np.ndarray):
            inputs[name] = torch.as_tensor(value, device=device)
        else:
            inputs[name] = value
    return tokens, inputs


def _effective(model: Model, arguments: Mapping[str, Any], name: str) -> object:
    """Return a generation setting, with the precedence that `generate` gives its sources."""
    if name in arguments:
        return arguments[name]
    value = getattr(arguments.get("generation_config"), name, None)
    return getattr(model.generation_config, name, None) if value is None else value
