"""Returns the result of `kvorum plan` as its JSON has it."""

from __future__ import annotations

import math
from dataclasses import asdict, replace
from typing import Any, Final

from kvorum.tools.plan.assumptions import Inputs
from kvorum.tools.plan.comparison import Comparison, Variation, compare, deciding
from kvorum.tools.plan.estimate import (
    GPU_HOSTS,
    HOURS_PER_MONTH,
    LOAD_MAX,
    OFFLOAD,
    Option,
    Site,
    best,
    options,
)
from kvorum.tools.plan.flags import format_rate, spelled
from kvorum.tools.plan.helm import helm_values
from kvorum.tools.plan.workload import Workload
from kvorum.tools.text import flag_of, format_count

OWN_NODES: Final = "own_nodes"


def summarize(inputs: Inputs) -> dict[str, Any]:
    """Return the result. `placements`, `placement` and `helm_values` are those of own nodes."""
    model, workload, site = inputs.model, inputs.workload, inputs.site
    comparison = compare(workload, site)
    placements, cluster = comparison.placements, comparison.cluster
    choices = {OFFLOAD: comparison.offload}
    if comparison.hosts is not None:
        choices[GPU_HOSTS] = comparison.hosts
    choices[OWN_NODES] = best(placements)
    chosen = cluster if comparison.pays else comparison.offload
    variation = deciding(inputs, comparison)
    return {
        "total_parameters": model.total_parameters,
        "active_parameters": model.active_parameters,
        "kv_bytes_per_token": workload.token_bytes,
        "state_bytes": round(workload.state_bytes),
        "route": workload.route.value,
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
            {"choice": name, **_as_json(option), "helm_values": helm_values(workload, site, option)}
            for name, option in choices.items()
        ],
        "recommended": next(name for name, option in choices.items() if option is chosen),
        "placements": [_as_json(option) for option in placements],
        "placement": choices[OWN_NODES].placement,
        "pays": chosen.placement != OFFLOAD,
        "verdict": f"{_verdict(inputs, comparison)} {_dependence(inputs, comparison, variation)}",
        "decided_by": variation._asdict(),
        "obstacles": _obstacles(workload, site, choices),
        "helm_values": helm_values(workload, site, choices[OWN_NODES]),
        "notes": list(model.notes),
        "warnings": inputs.warnings,
        "assumptions": inputs.assumptions,
        "bad_line_count": workload.traffic.bad_line_count,
    }


def _as_json(option: Option) -> dict[str, Any]:
    return asdict(option) | {"overloaded": not option.carries}


def _fleet_cost(workload: Workload) -> float:
    return HOURS_PER_MONTH * workload.engines * workload.gpus * workload.gpu_price


def _place(site: Site, option: Option) -> str:
    if option.placement == GPU_HOSTS:
        return f"on {format_count(site.hosts, 'GPU host')}" + " with disks" * bool(
            option.disk_bytes
        )
    shards = format_count(option.shards, "shard")
    disks = ", disks" * bool(option.disk_bytes)
    return f"on its own nodes, with {option.placement} placement{disks} and {shards}"


def _verdict(inputs: Inputs, comparison: Comparison) -> str:
    site, free, cluster = inputs.site, comparison.offload, comparison.cluster
    tiers = "host memory and disks" if free.disk_bytes else "host memory"
    if comparison.pays:
        gain = cluster.net - free.net
        verdict = (
            f"Kvorum pays {_place(site, cluster)}: it saves {gain:,.0f} per month more than "
            f"offload to {tiers}, which is {gain / _fleet_cost(inputs.workload):.1%} "
            "of what the GPUs cost."
        )
        change = round(cluster.ttft_s / free.ttft_s - 1, 2) if free.ttft_s else 0
        if change:
            direction = "longer" if change > 0 else "shorter"
            verdict += f" Its mean TTFT is {abs(change):.0%} {direction} than with offload."
        return verdict
    verdict = "Kvorum does not pay, and offload to host memory would save nothing."
    if free.net >= 1:
        verdict = (
            f"Kvorum does not pay. Use a sticky router and the engines' own offload to {tiers}, "
            f"which save {free.net:,.0f} per month."
        )
    if comparison.hosts is not None and comparison.hosts.load > LOAD_MAX:
        return (
            f"{verdict} Host nodes are overloaded at a rate of "
            f"{format_rate(site.host_rates.store)} within a host and "
            f"{format_rate(site.host_rates.remote)} between hosts."
        )
    if not cluster.carries:
        return verdict
    outcome = "saves" if cluster.net > -0.5 else "loses"
    verdict += f" Kvorum {outcome} {abs(cluster.net):,.0f} {_place(site, cluster)}"
    return verdict + ("; that is too little gain for a cluster." if cluster.net > free.net else ".")


def _dependence(inputs: Inputs, comparison: Comparison, variation: Variation) -> str:
    name = variation.assumption
    assumed = f"{flag_of(name)}={spelled(name, inputs.assumptions[name])}"
    other = spelled(name, variation.value)
    if not variation.reverses:
        return (
            f"The most sensitive assumption is {assumed}, but the verdict is the same at {other}."
        )
    outcome = "would not pay" if comparison.pays else "would pay"
    return f"The deciding assumption is {assumed}: at {other}, Kvorum {outcome}."


def _obstacles(workload: Workload, site: Site, choices: dict[str, Option]) -> list[str]:
    """Return a sentence for each choice that is impossible, overloaded or not fully used."""
    found = []
    if GPU_HOSTS not in choices:
        found.append("On the GPU hosts, Kvorum needs spare memory; see --host-memory.")
    for name, place in ((GPU_HOSTS, "On the GPU hosts"), (OWN_NODES, "On its own nodes")):
        if name in choices and (obstacle := _obstacle(workload, site, choices[name])):
            found.append(f"{place}, {obstacle}")
    return found


def _obstacle(workload: Workload, site: Site, option: Option) -> str | None:
    pods = site.host_pods if option.placement == GPU_HOSTS else site.own_pods
    if option.load > LOAD_MAX and option.placement == GPU_HOSTS:
        factor = math.ceil(10 * option.load / LOAD_MAX) / 10
        advice = "see --host-cpus"
        if site.host_rates.is_limited_by_loop:
            advice = (
                "a node's event loop limits the local rate, so more --host-cpus do not raise it"
            )
        return (
            f"Kvorum is overloaded: it needs {factor:g} times the --local-rate and --remote-rate; "
            f"{advice}."
        )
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
