"""Selects the stored format of an engine, and refuses the engines that Kvorum cannot serve."""

from __future__ import annotations

import copy
import logging
from dataclasses import replace
from typing import Any, Final

from kvorum.client import Fingerprint
from kvorum.client.engines.vllm.engine import ranks, releases
from kvorum.client.engines.vllm.formats.whole_rows import is_divided
from kvorum.client.engines.vllm.model import identity
from kvorum.client.engines.vllm.options import BLOCKS, ROWS, Options
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError

_LOG: Final = logging.getLogger("vllm.kvorum")

_ROW_KINDS: Final = releases.FULL_KINDS | {
    "ChunkedLocalAttention",
    "DFlashSlidingWindow",
    "Mamba",
    "SlidingWindow",
    "SlidingWindowMLA",
}
_FALLBACK_MARK: Final = " fallback"
"""Ends the `rope` of a namespace in which 0.7.0 or 0.8.0 stored windows as blocks by default."""


def prepare(vllm_config: Any) -> bool:
    """Return whether to expect rows. Call it before vLLM groups the model's layers.

    For blocks, this makes vLLM put sliding-window layers in one group with full attention.
    """
    options, model = Options.of(vllm_config), vllm_config.model_config
    scheduler = vllm_config.scheduler_config
    if options.format == ROWS or model.is_hybrid:
        return True
    if scheduler.disable_hybrid_kv_cache_manager:
        return False
    if options.format == BLOCKS:
        scheduler.disable_hybrid_kv_cache_manager = True
        return False
    # The cluster may have KV of these engines as blocks, which was once their default.
    had_blocks = model.get_sliding_window() or is_divided(vllm_config)
    may_have_blocks = had_blocks and _may_widen_windows(vllm_config)
    if may_have_blocks and (reason := _reason_for_blocks(vllm_config, options)):
        _LOG.warning("Kvorum stores blocks, so vLLM keeps all tokens of windows: %s", reason)
        scheduler.disable_hybrid_kv_cache_manager = True
        return False
    return "sliding_attention" in (getattr(model.hf_text_config, "layer_types", None) or ())


def _may_widen_windows(vllm_config: Any) -> bool:
    """Return whether the model may have windows, and they can be treated as full attention."""
    config = vllm_config.model_config.hf_text_config
    # DeepSeek V4's compressor states are windows of a few tokens, and far larger than its KV.
    if getattr(config, "compress_ratios", None) or getattr(config, "compress_rates", None):
        return False
    if getattr(config, "sconv_kernel_size", None):  # vLLM cannot widen Inkling's convolutions
        return False
    return _has_windows(vllm_config) or bool(vllm_config.speculative_config)  # or its draft does


def _has_windows(vllm_config: Any) -> bool:
    config = vllm_config.model_config.hf_text_config
    return bool(
        vllm_config.model_config.get_sliding_window()
        or getattr(config, "attention_chunk_size", None)
        or set(getattr(config, "layer_types", None) or ()) - {"full_attention"}
    )


def _reason_for_blocks(vllm_config: Any, options: Options) -> str | None:
    """Return why the cluster's contents keep an engine with windows from storing rows."""
    release = options.compatible_release
    stored = identity.stored_namespaces(vllm_config, options, options.weights_revision, release)
    if not any(map(identity.has_blocks, stored.values())):
        return None
    if options.namespace:  # it holds one fingerprint, even if it is empty
        return "its namespace has that format; for rows, name another or delete it"
    used = [stored[name] for name in identity.may_have_kv(options, stored)]
    if used and all(map(identity.has_blocks, used)):
        return (
            "the cluster has this model's KV only in that format; "
            "to give up that KV and its pins, set format to rows"
        )
    return None


def block_fingerprint(vllm_config: Any, plain: Fingerprint, revision: str | None) -> Fingerprint:
    """Return the fingerprint of an engine that stores blocks: `plain`, unless its KV is marked."""
    options = Options.of(vllm_config)
    has_draft_on_hosts = vllm_config.speculative_config and is_divided(vllm_config)
    if options.namespace or not (_has_windows(vllm_config) or has_draft_on_hosts):
        return plain
    marked = replace(plain, rope=plain.rope + _FALLBACK_MARK)
    release = options.compatible_release
    stored = identity.stored_fingerprints(vllm_config, options, revision, release)
    return marked if marked in stored and plain not in stored else plain


def choose(vllm_config: Any, kv_cache_config: Any) -> str:
    """Return the format for these KV cache groups. All processes of an engine choose the same.

    Raises:
        InvalidArgumentError: no permitted format can serve the engine.
    """
    options, groups = Options.of(vllm_config), releases.groups_of(vllm_config, kv_cache_config)
    _check_processes(vllm_config)
    if getattr(kv_cache_config, "hisparse_host_num_blocks", None) is not None:
        raise InvalidArgumentError(
            "Kvorum does not support HiSparse, whose KV in host memory vLLM gives to no cache",
            field="hisparse_config",
        )
    if options.format != ROWS and len(groups) == 1 and groups[0].is_full:
        page_tokens, page_bytes = groups[0].page_tokens, groups[0].page_bytes
        # The pages of pipeline stages may differ in size.
        has_stages = vllm_config.parallel_config.pipeline_parallel_size > 1
        bytes_fit = page_bytes <= limits.PART_BYTES_MAX or has_stages
        if options.format == BLOCKS or (bytes_fit and page_tokens <= limits.BLOCK_TOKENS_MAX):
            return BLOCKS
    kinds = {kind for at in kv_cache_config.prefix_cacheable_group_ids for kind in groups[at].kinds}
    has_state = vllm_config.model_config.is_hybrid or "Mamba" in kinds
    if options.format == BLOCKS:
        reason = "blocks need one group of full attention; set format to auto"
    elif unknown := sorted(kinds - _ROW_KINDS):
        reason = f"it has layers of the kind {', '.join(unknown)}"
    elif has_state and not vllm_config.cache_config.enable_prefix_caching:
        reason = reuse_obstacle(vllm_config) or "recurrent state needs --enable-prefix-caching"
    elif not kinds:
        reason = reuse_obstacle(vllm_config) or "it has no KV that vLLM reuses"
    else:
        return ROWS
    raise InvalidArgumentError(f"Kvorum cannot cache this model: {reason}", field="model")


def check_stages(vllm_config: Any, scheduler_caches: Any) -> None:
    """Raise `InvalidArgumentError` if vLLM's scheduler would not keep recurrent state."""
    if releases.overlooks_state(vllm_config, scheduler_caches):
        raise InvalidArgumentError(
            "this vLLM cannot cache recurrent state if the first pipeline stage has none",
            field="pipeline_parallel_size",
            hint="use fewer stages, or vLLM 0.36",
        )


def reuse_obstacle(vllm_config: Any) -> str | None:
    """Return why vLLM itself would not reuse a prefix. A user's flag is no such reason."""
    if not vllm_config.model_config.is_prefix_caching_supported:
        return "vLLM does not support prefix caching for this model or its pooling"
    if vllm_config.cache_config.enable_prefix_caching:
        return None
    if releases.platform().is_cpu() and not vllm_config.scheduler_config.enable_chunked_prefill:
        return "vLLM computes each prompt in one step on this CPU"
    if releases.envs().VLLM_BATCH_INVARIANT or _model_disables_prefix_caching(vllm_config):
        return "vLLM turns prefix caching off for this model or for batch invariance"
    return None


def _model_disables_prefix_caching(vllm_config: Any) -> bool:
    """Run the model's configuration hook on a copy that has prefix caching on."""
    from vllm.model_executor.models.config import MODELS_CONFIG_MAP  # noqa: PLC0415  # rarely used

    hook = MODELS_CONFIG_MAP.get(vllm_config.model_config.architecture)
    if hook is None:
        return False
    trial = copy.copy(vllm_config)
    vars(trial).update({name: copy.copy(part) for name, part in vars(trial).items()})
    trial.cache_config.enable_prefix_caching = True
    try:
        hook.verify_and_update_config(trial)
    except (ValueError, AssertionError, NotImplementedError):
        return True
    return not trial.cache_config.enable_prefix_caching


def _check_processes(vllm_config: Any) -> None:
    parallel, envs = vllm_config.parallel_config, releases.envs()
    if parallel.distributed_executor_backend == "external_launcher" and parallel.world_size > 1:
        # Each rank has its own scheduler, and the timing of lookups would make them disagree.
        raise InvalidArgumentError(
            "Kvorum does not support several ranks under an external launcher",
            field="distributed_executor_backend",
        )
    if vllm_config.model_config.enable_sleep_mode and not envs.VLLM_ENABLE_V1_MULTIPROCESSING:
        # Such an engine does not step between calls, so saves would still hold their pages.
        raise InvalidArgumentError(
            "Kvorum does not support sleep mode in an in-process engine",
            field="enable_sleep_mode",
            hint="unset VLLM_ENABLE_V1_MULTIPROCESSING",
        )
    is_compiled_graph = not getattr(envs, "VLLM_USE_RAY_V2_EXECUTOR_BACKEND", True)
    if is_compiled_graph and ranks.uses_ray(parallel) and parallel.pipeline_parallel_size > 1:
        # Only the last stage's output reaches the scheduler, so no transfer would ever end.
        raise InvalidArgumentError(
            "Kvorum does not support pipeline parallelism in Ray's compiled graph",
            field="distributed_executor_backend",
            hint="unset VLLM_USE_RAY_V2_EXECUTOR_BACKEND",
        )
