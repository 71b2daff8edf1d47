"""Compares the choices, and returns the result of `kvorum plan` as its JSON has it."""

from __future__ import annotations

import math
from dataclasses import asdict, replace
from typing import Any, Final

from kvorum.cli.output import format_count
from kvorum.cli.plan.assumptions import Inputs
from kvorum.cli.plan.estimate import (
    GPU_HOSTS,
    HOURS_PER_MONTH,
    LOAD_MAX,
    OFFLOAD,
    PLACEMENTS,
    Option,
    Site,
    best,
    offload,
    options,
)
from kvorum.cli.plan.flags import format_rate
from kvorum.cli.plan.workload import ZONES, Workload

OWN_NODES: Final = "own_nodes"
_GAIN_SHARE_MIN: Final = 0.02
"""Of the cost of prefill. A smaller gain over offload is within the plan's error."""
_CHART_SHARDS_MAX: Final = 32
_HOSTS_SHARDS_MAX: Final = 128
"""`maxShards` in the chart's values for GPU hosts."""


def summarize(inputs: Inputs) -> dict[str, Any]:
    """Return the result. `placements`, `placement` and `helm_values` are those of own nodes."""
    model, workload, site = inputs.model, inputs.workload, inputs.site
    placements = [best(options(workload, site, placement)) for placement in PLACEMENTS]
    choices = {OFFLOAD: offload(workload, site)}
    if on_hosts := options(workload, site, GPU_HOSTS):
        choices[GPU_HOSTS] = best(on_hosts)
    choices[OWN_NODES] = best(placements)
    cluster = best([option for name, option in choices.items() if name != OFFLOAD])
    chosen = cluster if _pays(workload, cluster, choices[OFFLOAD]) else choices[OFFLOAD]
    return {
        "total_parameters": model.total_parameters,
        "active_parameters": model.active_parameters,
        "kv_bytes_per_token": workload.token_bytes,
        "state_bytes": round(workload.state_bytes),
        "prompt_bytes": round(workload.prompt_bytes),
        "prefill_s": workload.prefill_s,
        "fetch_s": workload.prompt_bytes / cluster.fetch_bytes_per_s,
        "break_even_bytes_per_s": workload.prompt_bytes / workload.prefill_s,
        "gpu_kv_bytes_per_s": site.prices.prefill_bytes_per_s,
        "recompute_price": site.prices.recompute_price,
        "hosts": site.hosts,
        "fleet_cost": _fleet_cost(workload),
        "engine_hit_ratio": workload.engine_hit_ratio,
        "ttft_without_s": workload.computed_share() * workload.prefill_s,
        "prefill_gpus_without": workload.busy_gpus * workload.computed_share(),
        "prefill_gpus": workload.busy_gpus * workload.computed_share(cluster.hit_ratio),
        "choices": [
            {"choice": name, **_as_json(option), "helm_values": _helm_values(site, option)}
            for name, option in choices.items()
        ],
        "recommended": next(name for name, option in choices.items() if option is chosen),
        "placements": [_as_json(option) for option in placements],
        "placement": choices[OWN_NODES].placement,
        "pays": chosen.placement != OFFLOAD,
        "verdict": _verdict(workload, chosen, choices[OFFLOAD], cluster),
        "obstacles": _obstacles(workload, site, choices),
        "helm_values": _helm_values(site, choices[OWN_NODES]),
        "notes": list(model.notes),
        "warnings": inputs.warnings,
        "assumptions": inputs.assumptions,
        "bad_line_count": workload.traffic.bad_line_count,
    }


def _as_json(option: Option) -> dict[str, Any]:
    return asdict(option) | {"overloaded": not option.carries}


def _fleet_cost(workload: Workload) -> float:
    return HOURS_PER_MONTH * workload.engines * workload.gpus * workload.gpu_price


def _pays(workload: Workload, cluster: Option, free: Option) -> bool:
    prefill_cost = HOURS_PER_MONTH * workload.busy_gpus * workload.gpu_price
    return cluster.carries and cluster.net - free.net > _GAIN_SHARE_MIN * prefill_cost


def _quantity(size_bytes: int) -> str:
    """Return a size as Kubernetes writes it, rounded down to whole MiB."""
    count, unit = size_bytes >> 20, "Mi"
    for larger in ("Gi", "Ti"):
        if count % 1_024 == 0:
            count, unit = count >> 10, larger
    return f"{count}{unit}"


def _helm_values(site: Site, option: Option) -> dict[str, Any] | None:
    if option.placement == OFFLOAD:
        return None
    on_hosts = option.placement == GPU_HOSTS
    values: dict[str, Any] = {"shards": option.shards}
    if option.shards > (_HOSTS_SHARDS_MAX if on_hosts else _CHART_SHARDS_MAX):
        values["maxShards"] = option.shards
    node: dict[str, Any] = {"resources": {"limits": {"memory": _quantity(option.pod_memory_bytes)}}}
    settings: dict[str, Any] = {}
    if option.disk_bytes:
        disk_bytes = option.disk_bytes // (option.shards * ZONES)
        node["coldTier"] = {"enabled": True, "size": _quantity(disk_bytes)}
        daily_bytes = max(round(disk_bytes * site.disks.writes_per_day), 1 << 20)
        settings["cold_daily_max"] = _quantity(daily_bytes)
    elif on_hosts:
        node["coldTier"] = {"enabled": False}
    if site.prices.cross_zone_price and not on_hosts:
        settings["cross_zone_price"] = site.prices.cross_zone_price
    if settings:
        node["settings"] = settings
    return values | {"node": node}


def _place(option: Option) -> str:
    if option.placement == GPU_HOSTS:
        return f"on {option.shards * ZONES} GPU hosts" + " and their disks" * bool(
            option.disk_bytes
        )
    shards = format_count(option.shards, "shard")
    disks = ", disks" * bool(option.disk_bytes)
    return f"on its own nodes, with {option.placement} placement{disks} and {shards}"


def _verdict(workload: Workload, chosen: Option, free: Option, cluster: Option) -> str:
    """`cluster` is the best choice with Kvorum."""
    if chosen is not free:
        gain = chosen.net - free.net
        verdict = (
            f"Kvorum pays {_place(chosen)}: it saves {gain:,.0f} per month more than offload to "
            f"host memory, which is {gain / _fleet_cost(workload):.1%} of what the GPUs cost."
        )
        change = round(chosen.ttft_s / free.ttft_s - 1, 2) if free.ttft_s else 0
        if change:
            direction = "longer" if change > 0 else "shorter"
            verdict += f" Its mean TTFT is {abs(change):.0%} {direction} than with offload."
        return verdict
    verdict = "Kvorum does not pay, and offload to host memory would save nothing."
    if free.net >= 1:
        verdict = (
            "Kvorum does not pay. Use a sticky router and the engines' own offload to host memory, "
            f"which are free and save {free.net:,.0f} per month."
        )
    if not cluster.carries:
        return verdict
    outcome = "saves" if cluster.net > -0.5 else "loses"
    verdict += f" At best, Kvorum {outcome} {abs(cluster.net):,.0f}, {_place(cluster)}"
    return verdict + ("; that is too little gain for a cluster." if cluster.net > free.net else ".")


def _obstacles(workload: Workload, site: Site, choices: dict[str, Option]) -> list[str]:
    """Return a sentence for each choice that is impossible, overloaded or not fully used."""
    found = []
    if GPU_HOSTS not in choices:
        pods = ZONES * (site.shards or 1)
        need = "spare memory there; see --host-memory"
        if site.hosts < pods:
            need = f"at least {pods} hosts, and the fleet has {site.hosts}"
        found.append(f"On the GPU hosts, Kvorum needs {need}.")
    for name, place in ((GPU_HOSTS, "On the GPU hosts"), (OWN_NODES, "On its own nodes")):
        if name in choices and (obstacle := _obstacle(workload, site, choices[name])):
            found.append(f"{place}, {obstacle}")
    return found


def _obstacle(workload: Workload, site: Site, option: Option) -> str | None:
    pods = site.host_pods if option.placement == GPU_HOSTS else site.own_pods
    if option.load > LOAD_MAX:
        rate = math.ceil(site.node_bytes_per_s * option.load / LOAD_MAX / 1e8) * 1e8
        faster = best(options(workload, replace(site, node_bytes_per_s=rate), option.placement))
        outcome = f" Its net would then be {faster.net:+,.0f} per month." * faster.carries
        return f"Kvorum is overloaded: it needs a --node-rate of {format_rate(rate)}.{outcome}"
    if option.link_load > LOAD_MAX:
        return "Kvorum overloads the engines' links; see --link-rate."
    if option.skips_fetches:
        return (
            f"a fetch at {format_rate(option.fetch_bytes_per_s)} is below the break-even rate of a "
            "busy engine, so connectors skip it. With --break-even=false it saves GPU time, but "
            "delays the first token."
        )
    if pods.disk_bytes and not option.disk_bytes:
        return (
            "disks are left out: with this --disk-rate and --disk-writes-per-day, they do not "
            "save their --disk-price."
        )
    return None
