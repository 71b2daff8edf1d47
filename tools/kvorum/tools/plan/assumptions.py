"""Derives the assumptions of `kvorum plan` that were not given, and builds the plan's inputs."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, Final, NamedTuple

from kvorum.core import limits
from kvorum.core.config.zone_prices import ZonePrices
from kvorum.tools.errors import UsageError
from kvorum.tools.plan.estimate import Disks, Pods, Site
from kvorum.tools.plan.gpus import GPUS
from kvorum.tools.plan.model.checkpoint import Checkpoint
from kvorum.tools.plan.model.config import Config
from kvorum.tools.plan.model.context import context_tokens
from kvorum.tools.plan.model.sizes import Model, describe
from kvorum.tools.plan.on_hosts import fewest_cpus
from kvorum.tools.plan.rates import Compression, Route, RouteCosts, costs_of, host_rates
from kvorum.tools.plan.reuse import Traffic, traffic_of_log, traffic_of_rates
from kvorum.tools.plan.workload import ZONES, Workload, in_whole_blocks
from kvorum.tools.text import flag_of

_WEIGHTS_SHARE_MAX: Final = 0.7
_VLLM_MEMORY_SHARE: Final = 0.9
_VLLM_BLOCK_TOKENS: Final = 16
_FP8_BITS: Final = 8
_BLOCKS_PER_PROMPT_MIN: Final = 3
_UTILIZATION: Final = 0.5
_EXPERTS_UTILIZATION: Final = 0.3
"""Each expert multiplies small matrices, and tokens move between the GPUs."""
_HOST_BYTES_PER_GPU: Final = 64 << 30
_CHART_HOST_CPUS: Final = 4.0
_HOST_CPUS_PER_GPU_MAX: Final = 4
"""GPU hosts have 12 or more CPUs for each GPU, and the engines need most of them."""
_REQUESTS_PER_S: Final = 10.0
_SAME_ZONE: Final = 0.9
_GIB: Final = 1 << 30


class Inputs(NamedTuple):
    """What a plan is calculated from.

    Attributes:
        assumptions: the value of every flag.
        given: the same, with None for those that were derived after the model was placed.
    """

    model: Model
    workload: Workload
    site: Site
    assumptions: dict[str, Any]
    warnings: list[str]
    given: dict[str, Any]

    def vary(self, name: str, value: float) -> tuple[Workload, Site]:
        """Return the inputs with another value of one flag, which must not affect the model."""
        flags = self.given | {name: value}
        traffic = self.workload.traffic if flags["log"] else _traffic(self.model, flags)
        workload = _workload(self.model, traffic, flags)
        return workload, _site(workload, flags)


def derive(checkpoint: Checkpoint, given: dict[str, Any]) -> Inputs:
    """Return the inputs for these flags, of which those that are None are derived.

    Raises:
        UsageError: the flags do not say enough about the model, or its weights do not fit.
    """
    flags = dict(given)
    model = _place_model(checkpoint, flags)
    warnings = _unsettled_doubts(model, given)
    if flags["compression"] > 1:
        if flags["kv_bits"] <= _FP8_BITS:
            raise UsageError(
                "nodes do not compress KV of 8 bits", field="--compression", limit="1 for FP8"
            )
        warnings.append('--compression needs the connector option "codec": "lossless".')
    traffic = _traffic(model, flags)
    warnings += traffic.notes
    if 0 < (context := context_tokens(Config(checkpoint.config))) < traffic.prompt_tokens:
        warnings.append(
            f"The mean prompt has {traffic.prompt_tokens:,} tokens, but the model's configuration "
            f"allows {context:,}. An engine refuses such prompts unless its context is extended."
        )
    placed = dict(flags)
    workload = _workload(model, traffic, flags)
    if workload.busy_gpus * workload.computed_share() > workload.engines * workload.gpus:
        warnings.append("Without a further cache, prefill alone needs more than --engines.")
    if traffic.prompt_tokens < _BLOCKS_PER_PROMPT_MIN * flags["block_tokens"]:
        warnings.append(
            f"Only whole blocks of {flags['block_tokens']:,} tokens are cached, so prompts this "
            "short lose much of their reuse."
        )
    if traffic.requests_per_s and not 0.5 < workload.requests_per_s / traffic.requests_per_s < 2:
        warnings.append(
            f"The log has {traffic.requests_per_s:.3g} requests per second. The cache sizes are "
            "those for the log, and do not grow with --requests-per-s."
        )
    return Inputs(model, workload, _site(workload, flags), flags, warnings, placed)


def _default(flags: dict[str, Any], **values: object) -> None:
    flags.update({name: value for name, value in values.items() if flags[name] is None})


def _place_model(checkpoint: Checkpoint, flags: dict[str, Any]) -> Model:
    """Return the model on the GPUs of one engine."""
    _default(flags, weight_size=describe(checkpoint).weight_bytes, kv_bits=checkpoint.kv_bits)
    context_ranks = flags["context_parallel"]
    gpu_bytes, gpus = GPUS[flags["gpu"]].memory_gb * 1e9, flags["tensor_parallel"] or context_ranks
    while flags["weight_size"] > _WEIGHTS_SHARE_MAX * gpus * gpu_bytes:
        gpus *= 2
    _default(flags, gpus=gpus)
    # An engine that spans hosts runs pipeline stages, which divide the layers and copy no KV.
    # Only context parallelism can need more ranks in a stage than a host has.
    _default(flags, tensor_parallel=min(flags["gpus"], max(flags["host_gpus"], context_ranks)))
    if flags["tensor_parallel"] > flags["gpus"]:
        raise UsageError(
            f"--tensor-parallel is {flags['tensor_parallel']}",
            field="--tensor-parallel",
            limit=f"at most --gpus, which is {flags['gpus']}",
        )
    if flags["tensor_parallel"] % context_ranks:
        raise UsageError(
            f"--context-parallel is {context_ranks}",
            field="--context-parallel",
            limit=f"a divisor of --tensor-parallel, which is {flags['tensor_parallel']}",
        )
    if flags["weight_size"] > flags["gpus"] * gpu_bytes and flags["prefill_rate"] is None:
        raise UsageError(
            f"the weights take about {flags['weight_size'] / 1e9:.0f} GB, but the GPUs have "
            f"{flags['gpus'] * gpu_bytes / 1e9:.0f} GB",
            field="--gpus",
            hint="give more GPUs, the real --weight-size, or a measured --prefill-rate",
        )
    model = describe(checkpoint, flags["kv_bits"], flags["tensor_parallel"], context_ranks)
    _default(flags, kv_bytes_per_token=model.token_bytes, block_tokens=model.block_tokens)
    return replace(model, weight_bytes=flags["weight_size"])


def _unsettled_doubts(model: Model, given: dict[str, Any]) -> list[str]:
    warnings = []
    for doubt in model.doubts:
        missing = [flag_of(name) for name in doubt.flags if given[name] is None]
        if not missing:
            continue
        text, remedy = doubt.text.removesuffix("."), " and ".join(missing)
        if doubt.is_fatal:
            raise UsageError(
                f"cannot use the model's configuration: {text}",
                field="MODEL",
                hint=f"give {remedy}",
            )
        warnings.append(f"{text[:1].upper()}{text[1:]}. Give {remedy} to settle it.")
    return warnings


def _traffic(model: Model, flags: dict[str, Any]) -> Traffic:
    block_tokens = flags["block_tokens"]
    if flags["log"] is not None:
        traffic = traffic_of_log(flags["log"], flags["tokenizer"], block_tokens)
        flags.update(prompt_tokens=traffic.prompt_tokens, reuse=traffic.reuse, reuse_after=None)
        _default(flags, requests_per_s=traffic.requests_per_s or _REQUESTS_PER_S)
        return traffic
    _default(flags, requests_per_s=_REQUESTS_PER_S)
    tokens = flags["prompt_tokens"]
    traffic = traffic_of_rates(
        flags["requests_per_s"], tokens, flags["reuse"], flags["reuse_after"]
    )
    context_ranks = flags["context_parallel"]
    if model.recurrent_bytes:
        # The engine's own hits end at a block of state, which context parallelism does not widen.
        page_tokens = math.ceil(block_tokens / context_ranks)
    else:
        page_tokens = min(block_tokens, _VLLM_BLOCK_TOKENS * context_ranks)
    return replace(
        traffic,
        lru=in_whole_blocks(traffic.lru, tokens, page_tokens),
        kvorum=in_whole_blocks(traffic.kvorum, tokens, block_tokens),
    )


def _workload(model: Model, traffic: Traffic, flags: dict[str, Any]) -> Workload:
    gpu, gpus, tokens = GPUS[flags["gpu"]], flags["gpus"], traffic.prompt_tokens
    _default(
        flags,
        gpu_price=gpu.price,
        gpu_utilization=_EXPERTS_UTILIZATION if model.has_experts else _UTILIZATION,
        state_size=round(model.state_bytes(tokens)),
        same_zone=max(_SAME_ZONE, flags["sticky"] + (1 - flags["sticky"]) / ZONES),
    )
    if not flags["kv_bytes_per_token"] + flags["state_size"]:
        raise UsageError("the model has no KV", field="--kv-bytes-per-token", limit="above 0")
    if flags["prefill_rate"] is None:
        flops = gpus * gpu.tflops * 1e12 * flags["gpu_utilization"]
        flags["prefill_rate"] = tokens * flops / model.prefill_flops(tokens)
    workload = Workload(
        token_bytes=flags["kv_bytes_per_token"],
        state_bytes=flags["state_size"],
        route=Route.LATENT if model.gpu_copies > 1 else Route.DIRECT,
        gpus=gpus,
        gpu_price=flags["gpu_price"],
        prefill_s=tokens / flags["prefill_rate"],
        prefix_cost=_prefix_cost(model, traffic),
        engines=flags["engines"] or 1,
        engine_cache_bytes=flags["engine_cache"] or 0,
        running_requests=flags["running_requests"],
        link_bytes_per_s=flags["link_rate"],
        break_even=flags["break_even"],
        traffic=traffic,
        requests_per_s=flags["requests_per_s"],
        sticky=flags["sticky"],
        same_zone=flags["same_zone"],
    )
    each = None
    if flags["engine_cache"] is None:
        each = _gpu_cache_bytes(model, workload, gpus * gpu.memory_gb * 1e9)
        workload = replace(workload, engine_cache_bytes=workload.engines * each)
    if flags["engines"] is None:
        workload = workload.with_enough_engines(each)
    _default(flags, engines=workload.engines, engine_cache=round(workload.engine_cache_bytes))
    return workload


def _prefix_cost(model: Model, traffic: Traffic) -> float:
    mean_flops = traffic.reuse * model.prefill_flops(traffic.prompt_tokens)
    if not mean_flops:
        return 1.0
    return model.prefill_flops(traffic.reuse * traffic.prompt_tokens) / mean_flops


def _gpu_cache_bytes(model: Model, workload: Workload, memory_bytes: float) -> float:
    """Return the distinct KV that fits beside the weights. Every rank has a copy of latent KV."""
    free_bytes = max(_VLLM_MEMORY_SHARE * memory_bytes - model.weight_bytes, 0)
    distinct = workload.kv_bytes(workload.new_share, 1.0)
    held = workload.kv_bytes(workload.new_share * model.gpu_copies, 1.0)
    return free_bytes * distinct / held


def _node_rates(costs: RouteCosts, flags: dict[str, Any]) -> None:
    if (measured := flags["node_rate"]) is not None:
        # It tells how fast the CPUs are, and so the local rate too.
        local = costs.store.node_bytes_per_s(measured / costs.network.node_cpu_bytes_per_s)
        _default(flags, remote_rate=measured, local_rate=max(local, measured))
    _default(
        flags,
        node_rate=costs.network.node_bytes_per_s(flags["node_cpus"]),
        remote_rate=costs.network.node_bytes_per_s(flags["host_cpus"]),
        local_rate=costs.store.node_bytes_per_s(flags["host_cpus"]),
    )


def _site(workload: Workload, flags: dict[str, Any]) -> Site:
    if flags["host_cpus"] is None:
        # A given rate does not depend on the CPUs, so more of them would gain nothing.
        has_rate = any(flags[name] for name in ("local_rate", "remote_rate", "node_rate"))
        flags["host_cpus"] = _CHART_HOST_CPUS if has_rate else _host_cpus(workload, flags)
    return _site_with_cpus(workload, flags)


def _host_cpus(workload: Workload, flags: dict[str, Any]) -> float:
    most = max(_HOST_CPUS_PER_GPU_MAX * flags["host_gpus"], _CHART_HOST_CPUS)

    def site_with(cpus: float) -> Site:
        return _site_with_cpus(workload, flags | {"host_cpus": cpus})

    return fewest_cpus(workload, site_with, most)


def _site_with_cpus(workload: Workload, flags: dict[str, Any]) -> Site:
    _default(flags, host_memory=flags["host_gpus"] * _HOST_BYTES_PER_GPU)
    _default(flags, node_price=flags["node_cpus"] * flags["cpu_price"])
    costs = costs_of(workload.route)
    _node_rates(costs, flags)
    host_price = flags["host_cpus"] * flags["cpu_price"]
    stored_tokens = flags["block_tokens"]
    if workload.state_bytes:  # such a model has rows, and short ones are stored in packs
        stored_tokens *= max(1, limits.BLOCK_TOKENS_DEFAULT // stored_tokens)
    blocks = math.ceil(workload.traffic.prompt_tokens / stored_tokens)
    memory_price = flags["memory_price"] * flags["node_memory"] / _GIB
    return Site(
        shards=flags["shards"],
        hosts=math.ceil(workload.engines * workload.gpus / flags["host_gpus"]),
        host_pods=Pods(flags["host_memory"], flags["host_disk"], flags["host_cpus"], host_price),
        own_pods=Pods(
            flags["node_memory"],
            flags["node_disk"],
            flags["node_cpus"],
            flags["node_price"] + memory_price,
        ),
        node_bytes_per_s=flags["node_rate"],
        host_rates=host_rates(costs, flags["host_cpus"], flags["local_rate"], flags["remote_rate"]),
        block_bytes=workload.prompt_bytes / blocks,
        pinned_tokens=flags["pinned_tokens"],
        cpu_price=flags["cpu_price"],
        gib_price=flags["memory_price"],
        disks=Disks(flags["disk_rate"], flags["disk_price"], flags["disk_writes_per_day"]),
        compression=Compression(flags["compression"]),
        prices=ZonePrices(
            cross_zone_price=flags["cross_zone_price"],
            gpu_price=workload.gpu_price,
            prefill_bytes_per_s=min(
                max(workload.prompt_bytes / workload.prefill_s / workload.gpus, 1), 1e15
            ),
        ),
    )
