"""The parts of an engine without a model, on any release of vLLM, for `drive` and `parallel`."""

import types

from vllm import config as configs
from vllm.v1 import kv_cache_interface as specs
from vllm.v1 import outputs
from vllm.v1.attention.backends.utils import resolve_kv_cache_layout
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.engine import core

from kvorum.client.engines.vllm.planning import lookups, policies
from kvorum.core import limits
from kvorum.tools.engine.server import kvorum_config

HAS_MANAGER_CONFIGS = hasattr(specs, "ManagerConfig")


def extend_time_limits():
    """Keep a busy machine from causing a miss."""
    limits.LOOKUP_BUDGET_S_DEFAULT = limits.LOOKUP_BUDGET_S_CAP = 30.0
    lookups._LOOKUP_WAIT_S_MAX = policies._LOAD_BASE_S = 30.0


def attention_layer(*, is_latent=False, window=0, chunk=0, **page):
    """Return what an attention layer gives to vLLM's planner. `page` has its spec's fields."""
    manager, policy = managers.FullAttentionManager, {}
    name = "MLAAttentionSpec" if is_latent else "FullAttentionSpec"
    if window:
        manager, policy = managers.SlidingWindowManager, {"sliding_window": window}
        name = "SlidingWindowMLASpec" if is_latent else "SlidingWindowSpec"
    elif chunk:
        manager, policy = managers.ChunkedLocalAttentionManager, {"attention_chunk_size": chunk}
        name = "ChunkedLocalAttentionSpec"
    if not HAS_MANAGER_CONFIGS:
        return getattr(specs, name)(**page, **policy)
    spec = specs.MLAAttentionSpec if is_latent else specs.AttentionSpec
    return manager.layer_config(spec(**page), **policy)


def state_layer(page, **policy):
    """Likewise for a layer with recurrent state."""
    if not HAS_MANAGER_CONFIGS:
        return specs.MambaSpec(**page, **policy, mamba_cache_mode="align")
    return managers.MambaManager.layer_config(
        specs.MambaSpec(**page), **policy, enable_prefix_caching=True
    )


def engine_config(model_config, cache_config, options, *, has_state, **parts):
    """Return the configuration of an engine with a GPU's defaults and the connector's `options`."""
    config = configs.VllmConfig(
        model_config=model_config,
        device_config=configs.DeviceConfig("cpu"),
        cache_config=cache_config,
        scheduler_config=configs.SchedulerConfig(2048, False, async_scheduling=False),
        kv_transfer_config=configs.KVTransferConfig(**kvorum_config(**options)),
        **parts,
    )
    config.scheduler_config.async_scheduling = True
    config.scheduler_config.disable_hybrid_kv_cache_manager = False  # off without a platform
    if not HAS_MANAGER_CONFIGS:
        managers.register_all_kvcache_specs(config)
        if has_state:
            config.cache_config.mamba_cache_mode = "align"
    return config


def add_modules(config, names, **attributes):
    """Stand in for the model's modules of these layers."""
    backend = types.SimpleNamespace(get_name=lambda: "STAMPS")
    module = types.SimpleNamespace(get_attn_backend=lambda: backend, **attributes)
    config.compilation_config.static_forward_context.update(dict.fromkeys(names, module))


def plan_caches(config, layers_by_rank, rank_bytes, layout="LBNHC"):
    """Return the scheduler's and the workers' KV cache configurations, as the engine core does."""
    all_layers = [layer for layers in layers_by_rank for layer in layers.values()]
    resolve_kv_cache_layout(config, [[layout]], all_layers)
    arguments = [config, layers_by_rank, [rank_bytes] * len(layers_by_rank)]
    if hasattr(core, "get_global_kv_cache_groups"):
        arguments.append(core.get_global_kv_cache_groups(config, layers_by_rank))
    if hasattr(core, "plan_kv_cache"):
        scheduler, workers = core.plan_kv_cache(*arguments)
    else:
        workers = core.get_kv_cache_configs(*arguments)
        scheduler = core.generate_scheduler_kv_cache_config(workers)
    config.cache_config.num_gpu_blocks = scheduler.num_blocks
    config.cache_config.block_size = min(
        group_spec(group).block_size for group in scheduler.kv_cache_groups
    )
    sizes = kv_cache_utils.resolve_kv_cache_block_sizes(scheduler, config)
    for caches in (scheduler, *workers):
        caches.kv_cache_layout = layout
        caches.hash_block_size = sizes[1]
        if resolve := getattr(core, "resolve_cache_hit_alignment_tokens", None):
            caches.cache_hit_alignment_tokens = resolve(scheduler, config, *sizes)
    return scheduler, workers


def group_spec(group):
    """Return the object that has a KV cache group's `block_size` and `dcp_sharded`."""
    return group if HAS_MANAGER_CONFIGS else group.kv_cache_spec


def process_group(rank=0, size=1):
    """Stand in for a group of ranks that exchange no tensors."""
    return types.SimpleNamespace(
        rank_in_group=rank,
        world_size=size,
        is_last_rank=rank == size - 1,
        broadcast_object=lambda value, **_: value,
    )


def fail_load(*_, **__):
    raise OSError("a failed load")


def step_output(connector, finished_ids, sampled):
    """Return a worker's output of a step. `sampled` has the new tokens of each request."""
    results = connector.get_transfer_results(finished_ids)
    fields = {
        "req_ids": list(sampled),
        "sampled_token_ids": list(sampled.values()),
        "kv_connector_output": outputs.KVConnectorOutput(
            finished_recving=results.finished_recving,
            failed_recving=results.failed_recving,
            invalid_block_ids=connector.get_block_ids_with_load_errors(),
            kv_connector_worker_meta=connector.build_connector_worker_meta(),
        ),
    }
    if "req_id_to_index" in outputs.ModelRunnerOutput.__dataclass_fields__:
        fields["req_id_to_index"] = {name: at for at, name in enumerate(sampled)}
    return outputs.ModelRunnerOutput(**fields)
