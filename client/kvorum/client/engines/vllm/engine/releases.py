"""The supported releases of vLLM, and everything that differs between them.

Differences are detected by feature, not by version number, so that nightly builds work too.
The connector's logic reaches vLLM only through this module, which imports it on demand.
"""

from __future__ import annotations

import copy
import ctypes
import functools
import importlib
import inspect
import logging
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvorum.client.engines.vllm.engine.interfaces import Request
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.status.supply import Source

_LOG: Final = logging.getLogger("vllm.kvorum")

OLDEST: Final = (0, 31)
NEWEST: Final = (0, 36)
"""The newest release that was tested. A later one must have the names below."""

_CAPTURE_MODE_RELAXED: Final = 2

_CONNECTORS: Final = "distributed.kv_transfer.kv_connector.v1"
NEEDS: Final = {
    f"{_CONNECTORS}.base:KVConnectorBase_V1": "get_handshake_metadata "
    "set_xfer_handshake_metadata_pp_aware build_connector_worker_meta get_finished on_new_request "
    "get_block_ids_with_load_errors has_pending_push_work has_pending_block_frees reset_cache "
    "bind_kv_cache_manager get_transfer_results",
    f"{_CONNECTORS}.base:KVConnectorTransferResults": "failed_recving",
    f"{_CONNECTORS}.base:SupportsHMA": "request_finished_all_groups",
    f"{_CONNECTORS}.base:KVConnectorHandshakeMetadata": "",
    f"{_CONNECTORS}.base:KVConnectorWorkerMetadata": "aggregate",
    "_custom_ops:swap_blocks_batch": "",
    "config:ModelConfig": "is_prefix_caching_supported is_hybrid is_moe model_weights",
    "config:MultiModalConfig": "mm_processor_kwargs video_pruning_rate",
    "config:ParallelConfig": "cp_kv_cache_interleave_size decode_context_parallel_size "
    "prefill_context_parallel_size local_world_size nnodes_within_dp",
    "config:VllmConfig": "instance_id offload_config",
    "model_executor.layers.attention:Attention": "kv_cache_dtype",
    "model_executor.layers.attention:MLAAttention": "kv_cache_dtype",
    "model_executor.layers.mamba.abstract:MambaBase": "get_state_dtype get_state_shape",
    "model_executor.parameter:SharedWeightParameter": "partitions",
    "lora.request:LoRARequest": "is_3d_lora_weight load_inplace lora_int_id lora_name lora_path",
    "v1.core.kv_cache_manager:KVCacheManager": "allocate_slots free get_block_ids "
    "evict_blocks reset_prefix_cache usage take_events kv_cache_event_metadata",
    "v1.engine.core:EngineCore": "collective_rpc model_executor reset_encoder_cache",
    "v1.engine.core:EngineCoreProc": "input_queue",
    "config:KVTransferConfig": "kv_load_failure_policy",
    "tracing:extract_trace_context": "",
    "tracing:instrument_manual": "",
    "v1.core.block_pool:BlockPool": "blocks touch free_blocks get_num_free_blocks medium "
    "cache_full_blocks cache_partial_block emit_cached_block_events enable_kv_cache_events "
    "hash_block_size kv_event_queue",
    "v1.core.sched.scheduler:Scheduler": "failed_recving_kv_req_ids finished_recving_kv_req_ids "
    "pause_state update_from_output _preempt_request",
    "v1.core.sched.output:KVConnectorBlockState": "get_block_ids boundary_state_offloads",
    "v1.kv_cache_interface:KVCacheConfig": "kv_tp_replicas kv_cache_layout "
    "prefix_cacheable_group_ids",
    "v1.kv_cache_interface:KVCacheSpec": "dcp_sharded",
    "v1.request:Request": "all_token_ids cache_salt kv_transfer_params lora_request mm_features "
    "num_preemptions prompt_embeds resumable trace_headers _block_hasher block_hashes "
    "update_block_hashes priority sampling_params",
}
"""Classes of vLLM, and the attributes of each that the connector uses."""
ROW_NEEDS: Final = {
    f"{_CONNECTORS}.offloading.config:build_offloading_config": "",
    "v1.request:Request": "shared_prefix_boundary",
}
"""Likewise for an engine that stores rows."""
FULL_KINDS: Final = frozenset({"Attention", "FullAttention", "MLAAttention"})
"""The `Group.kinds` whose attention needs all earlier tokens."""


def version() -> str:
    """Return the version of the installed vLLM."""
    return str(importlib.import_module("vllm").__version__)


def envs() -> Any:
    """Return vLLM's environment variables."""
    return importlib.import_module("vllm.envs")


def platform() -> Any:
    """Return vLLM's description of this host's devices."""
    return importlib.import_module("vllm.platforms").current_platform


def parallel_state() -> Any:
    """Return vLLM's module that has the process groups of a worker."""
    return importlib.import_module("vllm.distributed.parallel_state")


def tracing() -> Any:
    """Return vLLM's module that exports spans."""
    return importlib.import_module("vllm.tracing")


def copy_batch(sources: Any, targets: Any, sizes: Any) -> None:
    """Queue copies on the current stream with one call. All three are int64 tensors on the CPU."""
    importlib.import_module("vllm._custom_ops").swap_blocks_batch(sources, targets, sizes)


def relax_stream_capture() -> None:
    """Let this thread allocate, pin and wait while the engine's thread captures a CUDA graph.

    Such a call would otherwise fail the capture. Elastic expert parallelism captures while
    transfers run. vLLM's offload does the same in its thread, but only in later releases.
    """
    if functions := _capture_mode_functions():
        exchange_mode, clear_error = functions
        if exchange_mode(ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED))):
            clear_error()  # or torch would raise it at this thread's next kernel


@functools.cache
def _capture_mode_functions() -> tuple[Any, Any] | None:
    try:
        wrapper = importlib.import_module("vllm.distributed.device_communicators.cuda_wrapper")
        runtime, prefix = wrapper.CudaRTLibrary().lib, "hip" if platform().is_rocm() else "cuda"
        exchange_mode = getattr(runtime, f"{prefix}ThreadExchangeStreamCaptureMode")
        return exchange_mode, getattr(runtime, f"{prefix}GetLastError")
    except (ImportError, AssertionError, AttributeError, OSError) as error:
        _LOG.warning("Kvorum's transfers may fail a later capture of CUDA graphs: %r", error)
        return None


def check(needs: Mapping[str, str] = NEEDS) -> None:
    """Raise `InvalidArgumentError` if vLLM is too old, or untested and lacks one of `needs`."""
    release = _release()
    if release and release < OLDEST:
        raise _unsupported("it is too old")
    if not release or release > NEWEST:
        missing = [name for path, names in needs.items() for name in _missing(path, names)]
        if missing:
            raise _unsupported(f"it lacks {', '.join(missing)}")


def _release(text: str | None = None) -> tuple[int, int] | None:
    match = re.match(r"(\d+)\.(\d+)\.\d", text or version())  # a build without tags is 0.1.devN
    return (int(match[1]), int(match[2])) if match else None


def check_implemented(connector: Any) -> None:
    """Raise `InvalidArgumentError` if vLLM has added an abstract method to a base class."""
    if missing := sorted(connector.__abstractmethods__):
        raise _unsupported(f"it requires {', '.join(missing)}")


def _unsupported(reason: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"Kvorum does not support vLLM {version()}: {reason}",
        field="vllm",
        limit="vLLM {}.{} to {}.{}".format(*OLDEST, *NEWEST),
        hint="pip install 'vllm=={}.{}.*'".format(*NEWEST),
    )


def _missing(path: str, attributes: str) -> list[str]:
    module, name = path.split(":")
    try:
        cls = getattr(importlib.import_module(f"vllm.{module}"), name)
    except (ImportError, AttributeError):
        return [name]
    assigned = getattr(getattr(inspect.unwrap(cls.__init__), "__code__", None), "co_names", ())
    present = {*dir(cls), *getattr(cls, "__dataclass_fields__", ()), *assigned}
    return [f"{name}.{attribute}" for attribute in attributes.split() if attribute not in present]


class Group(NamedTuple):
    """One of vLLM's KV cache groups.

    Attributes:
        kinds: names of its spec and manager classes, without those suffixes.
        page_tokens: the tokens of a page, which context parallelism divides among several ranks.
        page_bytes: the size of a page. Before 0.36, all layers count as the first.
        window_tokens: how many earlier tokens a sliding window keeps; otherwise 0.
        chunk_tokens: the size of a chunk of chunked attention; otherwise 0.
        is_draft: whether a page depends on the token after it, which vLLM's hashes do not cover.
    """

    kinds: frozenset[str]
    page_tokens: int
    page_bytes: int
    window_tokens: int = 0
    chunk_tokens: int = 0
    is_draft: bool = False

    @property
    def is_full(self) -> bool:
        """Whether its attention needs all earlier tokens."""
        return self.kinds <= FULL_KINDS

    @property
    def has_state(self) -> bool:
        """Whether its pages hold recurrent state."""
        return "Mamba" in self.kinds


def groups_of(vllm_config: Any, kv_cache_config: Any) -> list[Group]:
    """Describe the KV cache groups."""
    groups = []
    for group in kv_cache_config.kv_cache_groups:
        if hasattr(group, "manager_config"):  # since 0.35
            specs, page_tokens = list(group.kv_cache_specs.values()), group.block_size
            names = [group.manager_cls.__name__, *map(_spec_name, specs)]
            policy, is_divided = group.manager_config.params, group.dcp_sharded
            is_draft = False
        else:
            policy, is_divided = group.kv_cache_spec, group.kv_cache_spec.dcp_sharded
            specs = list(getattr(policy, "kv_cache_specs", {"": policy}).values())
            page_tokens, policy = policy.block_size, next(iter(specs), None)
            names = [type(spec).__name__ for spec in specs]
            is_draft = getattr(group, "is_eagle_group", False)
        if is_divided:
            page_tokens *= vllm_config.parallel_config.decode_context_parallel_size
        names += ["NonCausal" for spec in specs if getattr(spec, "non_causal", False)]
        kinds = frozenset(re.sub("(Spec|Manager)$", "", name) for name in names)
        if not offloads_pipeline_stages():  # the scheduler then has only the first layer's spec
            specs = specs[:1] * len(group.layer_names)
        page_bytes = sum(spec.page_size_bytes for spec in specs)
        if window := getattr(policy, "sliding_window", None) or 0:
            # Some draft models compute the last tokens again.
            window += getattr(policy, "extra_retained_tokens", 0) - 1
        chunk = getattr(policy, "attention_chunk_size", None) or 0
        groups.append(Group(kinds, page_tokens, page_bytes, window, chunk, is_draft))
    return groups


def _spec_name(spec: Any) -> str:
    """Name a subclass of attention by its base: where managers exist, it changes only the page."""
    bases = [base.__name__ for base in type(spec).__mro__]
    is_kv = "AttentionSpec" in bases and "HiddenStateCacheSpec" not in bases
    return "AttentionSpec" if is_kv else bases[0]


def free_loaded_pages(scheduler: Any, request: Request) -> bool:
    """Put a waiting request in the state that follows a failed load; False while it is loading."""
    if request.status.name == "WAITING_FOR_REMOTE_KVS":
        if request.request_id not in scheduler.finished_recving_kv_req_ids:
            return False
        scheduler.failed_recving_kv_req_ids.add(request.request_id)
    elif request.is_finished():
        return False
    scheduler.kv_cache_manager.free(request)
    request.num_computed_tokens = 0
    return True


def skips_loads(request: Request) -> bool:
    """Return whether a request must compute its prompt, for example for its logprobs."""
    name = "skip_reading_external_kv"  # since 0.34
    return bool(getattr(request, name if hasattr(request, name) else "skip_reading_prefix_cache"))


def has_other_inputs(request: Request) -> bool:
    """Return whether a request has options that make its KV depend on more than earlier tokens."""
    sampling = getattr(getattr(request, "sampling_params", None), "extra_args", None) or {}
    pooling = getattr(getattr(request, "pooling_params", None), "extra_kwargs", None) or {}
    return "prefix_lm_len" in sampling or "compressed_token_type_ids" in pooling


def lookahead_tokens(vllm_config: Any) -> int:
    """Return the tokens after a block that vLLM includes in its hash, for a draft model's KV."""
    if hasattr(vllm_config, "num_hash_lookahead_tokens"):  # since 0.34
        return int(vllm_config.num_hash_lookahead_tokens)
    if vllm_config.speculative_config and (_release() or OLDEST) > NEWEST:
        raise _unsupported("it lacks VllmConfig.num_hash_lookahead_tokens")
    return 0


def draft_reads_ahead(draft: Any) -> bool:
    """Return whether the draft's KV at a position depends on the next token, as with EAGLE."""
    if hasattr(draft, "use_eagle"):  # until 0.34
        return bool(draft.use_eagle())
    kind = draft.speculator_config
    return bool(kind.uses_target_hidden_states or kind.draft_kv_depends_on_lookahead)


def draft_has_kv(draft: Any) -> bool:
    """Return whether a `SpeculativeConfig` adds layers to the KV cache."""
    if draft_reads_ahead(draft):
        return True
    if hasattr(draft, "uses_draft_model"):  # until 0.34
        return bool(draft.uses_draft_model())
    return bool(draft.speculator_config.base_method == "draft_model")


def applies_adapters_to_all(vllm_config: Any) -> bool:
    """Return whether a step with an adapter applies one to its requests without an adapter too.

    The CPU kernels of 0.31 and 0.32 do, because they take the index -1 for the last slot.
    """
    if vllm_config.lora_config is None or vllm_config.device_config.device_type != "cpu":
        return False
    if _missing("lora.ops.torch_ops:bgmv_shrink", ""):
        return False
    torch = importlib.import_module("torch")
    shrink = importlib.import_module("vllm.lora.ops.torch_ops").bgmv_shrink
    output = torch.zeros(1, 1)
    shrink(torch.ones(1, 1), torch.ones(1, 1, 1), output, torch.tensor([-1]))
    return bool(output.any())


def offloads_pipeline_stages() -> bool:
    """Return whether all pipeline stages agree on the layout of vLLM's offload."""
    return not _missing("v1.kv_cache_interface:KVCacheConfig", "max_stage_bytes_per_block")


def offloads_outer_heads(release: str | None) -> bool:
    """Return whether the offload copies heads that lie outside the pages; None is this release."""
    return (_release(release) or OLDEST) >= (0, 35)


def overlooks_state(vllm_config: Any, scheduler_caches: Any) -> bool:
    """Return whether the scheduler would not end steps where recurrent state is cached.

    That of 0.35 looks for such layers in the first pipeline stage only.
    """
    has_state = any(group.has_state for group in groups_of(vllm_config, scheduler_caches))
    return has_state and not getattr(scheduler_caches, "has_mamba_layers", True)


def hit_source(source: Source) -> Any:
    """Return vLLM's name of a source. vLLM 0.31 has none, and never asks for one."""
    names = importlib.import_module("vllm.v1.metrics.cache_hit_source").CacheHitSource
    return {Source.MEMORY: names.HOST, Source.DISK: names.DISK, Source.REMOTE: names.P2P}[source]


def offload_layout(vllm_config: Any, kv_cache_config: Any, **options: object) -> Any:
    """Return the `OffloadingConfig` that vLLM's own offload would have with these options."""
    config = copy.copy(vllm_config)
    config.kv_transfer_config = copy.copy(vllm_config.kv_transfer_config)
    config.kv_transfer_config.kv_connector_extra_config = options
    module = importlib.import_module(f"vllm.{_CONNECTORS}.offloading.config")
    return module.build_offloading_config(config, kv_cache_config)


def offload_copies(layout: Any) -> int:
    """Return how many ranks have an area of their own in a row of that offload."""
    if layout.replicated_layout:
        return 1
    replicas = getattr(layout, "canonical_kv_replicas", 1)  # since 0.36
    return int(layout.parallel.world_size // replicas)
