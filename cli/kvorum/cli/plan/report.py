"""The result of `kvorum plan` as JSON, as text and as a plot."""

from __future__ import annotations

import json
import shlex
import textwrap
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from kvorum.cli.output import Table, format_count, format_size
from kvorum.cli.plan.estimate import PLACEMENTS, Option, Workload, best, carries
from kvorum.cli.plots import open_figure
from kvorum.core.zone_prices import GB

FROM_LOG: Final = ("prompt_tokens", "reuse", "reuse_after")
"""The assumptions that a log replaces."""
_CHART_SHARDS_MAX: Final = 32
_WIDTH: Final = 100


def _percent(share: float) -> str:
    return f"{share:.0%}"


def _rate(bytes_per_s: float) -> str:
    return (
        f"{bytes_per_s / GB:.3g}GB/s" if bytes_per_s >= GB / 10 else f"{bytes_per_s / 1e6:.1f}MB/s"
    )


def _size(size_bytes: float) -> str:
    return format_size(size_bytes).replace(" ", "")


def _time(seconds: float) -> str:
    return f"{1000 * seconds:,.0f} ms"


_MONEY: Final = "{:,.0f}".format
_ROWS: Final[Mapping[str, tuple[str, Callable[[Any], str]]]] = {
    "shards": ("shards", str),
    "arena_bytes": ("arenas in all", format_size),
    "load": ("load", _percent),
    "hit_ratio": ("prompt tokens restored", _percent),
    "ttft_s": ("mean TTFT", _time),
    "cross_zone_bytes_per_s": ("between zones", _rate),
    "saving": ("GPU time saved per month", _MONEY),
    "node_cost": ("cache nodes per month", _MONEY),
    "transfer_cost": ("transfer per month", _MONEY),
    "net": ("net per month", "{:+,.0f}".format),
}
_SPELLINGS: Final[Mapping[str, Callable[[Any], str]]] = {
    **dict.fromkeys(("gpu_utilization", "reuse", "same_zone"), _percent),
    **dict.fromkeys(("kv_bytes_per_token", "engine_cache", "node_memory"), _size),
    **dict.fromkeys(("link_rate", "node_rate"), _rate),
    "prefill_rate": "{:.0f}".format,
    "break_even": json.dumps,
    **dict.fromkeys(("log", "tokenizer"), shlex.quote),
    "reuse_after": "{:g}s".format,
}


def spelled(name: str, value: object) -> str:
    """Return an assumption's value as its flag takes it."""
    return _SPELLINGS.get(name, str)(value)


def flag_of(name: str) -> str:
    """Return the flag of an assumption."""
    return "--" + name.replace("_", "-")


def summarize(workload: Workload) -> dict[str, Any]:
    """Return the result, without the assumptions."""
    options = [best(workload.options(placement)) for placement in PLACEMENTS]
    chosen, prices = max(options, key=lambda one: one.net), workload.prices
    break_even = workload.prompt_bytes / workload.prefill_s
    busy_gpus = workload.requests_per_s * workload.prefill_s * workload.gpus
    values: dict[str, Any] = {"shards": chosen.shards}
    if chosen.shards > _CHART_SHARDS_MAX:
        values["maxShards"] = chosen.shards
    mib = workload.node_limit_bytes >> 20
    memory = f"{mib}Mi" if mib % 1_024 else f"{mib >> 10}Gi"
    values["node"] = {"resources": {"limits": {"memory": memory}}}
    if prices.cross_zone_price:
        values["node"]["settings"] = {"cross_zone_price": prices.cross_zone_price}
    return {
        "kv_bytes_per_token": workload.model.token_bytes,
        "state_bytes": round(workload.model.state_bytes(workload.prompt_tokens)),
        "prompt_bytes": round(workload.prompt_bytes),
        "prefill_s": workload.prefill_s,
        "fetch_s": workload.prompt_bytes / workload.link_bytes_per_s,
        "break_even_bytes_per_s": break_even,
        "gpu_kv_bytes_per_s": prices.prefill_bytes_per_s,
        "recompute_price": prices.recompute_price,
        "engine_hit_ratio": workload.engine_hit_ratio,
        "ttft_without_s": (1 - workload.engine_hit_ratio) * workload.prefill_s,
        "prefill_gpus_without": busy_gpus * (1 - workload.engine_hit_ratio),
        "prefill_gpus": busy_gpus * (1 - workload.engine_hit_ratio - chosen.hit_ratio),
        "placements": [asdict(option) for option in options],
        "placement": chosen.placement,
        "pays": chosen.net > 0 and carries(chosen),
        "verdict": _verdict(workload, chosen),
        "helm_values": values,
    }


def _verdict(workload: Workload, chosen: Option) -> str:
    size = f"{chosen.placement} placement and {format_count(chosen.shards, 'shard')}"
    if workload.is_link_slow and workload.break_even:
        return (
            "Kvorum does not pay: the link is below the break-even rate, so connectors skip every "
            "fetch. With --break-even=false they save GPU time, but delay the first token."
        )
    if not carries(chosen):
        return f"One cluster cannot carry this traffic: its load is {chosen.load:.0%} with {size}."
    if chosen.net > 0:
        verdict = f"Kvorum pays: it saves {chosen.net:,.0f} per month, with {size}."
    else:
        cause = "the cache nodes; other values of --node-memory and --node-rate may lower it"
        verdict = (
            f"Kvorum does not pay: it loses {-chosen.net:,.0f} per month, with {size}. The largest "
            f"cost is {'transfer' if chosen.transfer_cost > chosen.node_cost else cause}."
        )
    without_s = (1 - workload.engine_hit_ratio) * workload.prefill_s
    if not (change := round(chosen.ttft_s / without_s - 1, 2) if without_s else 0):
        return verdict
    return f"{verdict} The mean TTFT {'rises' if change > 0 else 'falls'} by {abs(change):.0%}."


def describe(result: Mapping[str, Any]) -> str:
    """Return a result as text."""
    given, placement = result["assumptions"], result["placement"]
    state = f", and {format_size(result['state_bytes'])} per prompt" * bool(result["state_bytes"])
    rows = [
        (label, *(spell(option[key]) for option in result["placements"]))
        for key, (label, spell) in _ROWS.items()
    ]
    flags = [
        f"{flag_of(name)}={spelled(name, value)}"
        for name, value in sorted(given.items())
        if value is not None and not (given["log"] and name in FROM_LOG)
    ]
    skipped = [f"Bad lines of the log, skipped: {result['bad_line_count']:,}"]
    helm = [
        f'Helm values besides image and zones, with "locality": "{placement}" in the connectors:',
        *_yaml(result["helm_values"], "  "),
        "",
    ]
    lines = [
        *textwrap.wrap(result["verdict"], _WIDTH),
        "",
        f"KV: {format_size(result['kv_bytes_per_token'])} per token{state}",
        (
            f"A prompt of {given['prompt_tokens']:,} tokens: "
            f"{format_size(result['prompt_bytes'])}, "
            f"{_time(result['prefill_s'])} to compute, {_time(result['fetch_s'])} to fetch"
        ),
        f"Break-even: {_rate(result['break_even_bytes_per_s'])} per engine",
        (
            f"1 GB of KV: {result['recompute_price']:.2g} to compute, "
            f"{given['cross_zone_price']:g} to move between zones"
        ),
        (
            f"Without Kvorum: the engine's own cache has {result['engine_hit_ratio']:.0%} of the "
            f"tokens, and the mean TTFT is {_time(result['ttft_without_s'])}"
        ),
        (
            f"Prefill keeps {result['prefill_gpus_without']:,.1f} GPUs busy without Kvorum and "
            f"{result['prefill_gpus']:,.1f} with it, in engines of {given['gpus']} (--gpus)"
        ),
        *skipped * bool(result["bad_line_count"]),
        "",
        Table("", ("", *PLACEMENTS), list(rows), ("",)).plain(),
        "",
        *helm * (result["prefill_gpus"] < result["prefill_gpus_without"]),
        "Prices for the running cluster:",
        (
            f"  kvorum prices --cross-zone-price {given['cross_zone_price']:g} --gpu-price "
            f"{given['gpu_price']:g} --gpu-kv-rate {_rate(result['gpu_kv_bytes_per_s'])}"
        ),
        "",
        "Assumptions:",
        textwrap.fill(
            " ".join(flags),
            _WIDTH,
            initial_indent="  ",
            subsequent_indent="  ",
            break_on_hyphens=False,
            break_long_words=False,
        ),
    ]
    return "\n".join(lines)


def _yaml(values: Mapping[str, Any], indent: str) -> Iterator[str]:
    for key, value in values.items():
        if isinstance(value, dict):
            yield f"{indent}{key}:"
            yield from _yaml(value, indent + "  ")
        else:
            yield f"{indent}{key}: {value}"


def draw(workload: Workload, path: Path) -> None:
    """Plot the net saving and the hit ratio of each placement by size."""
    options = {placement: workload.options(placement) for placement in PLACEMENTS}
    with open_figure(path, (10, 7)) as figure:
        # The placements' figures can differ by orders of magnitude, so each has its own axes.
        panels = figure.subplots(2, len(options), sharex="col", squeeze=False)
        for (money, hits), (placement, found) in zip(panels.T, options.items(), strict=True):
            shards_max = max(8, 2 * best(found).shards)
            shown = found[:shards_max]
            shards = [one.shards for one in shown]
            money.plot(shards, [one.net for one in shown], "o-", markersize=4)
            hits.plot(shards, [one.hit_ratio for one in shown], "o-", markersize=4)
            fewest = next((one.shards for one in shown if carries(one)), shards_max)
            for axes in (money, hits):
                axes.axvspan(0.5, fewest - 0.5, color="0.9", label="overloaded")
                axes.axvline(best(found).shards, color="C2", ls="--", label="best size")
                axes.grid(alpha=0.3)
            money.set(title=f"{placement} placement", ylabel="net saving per month")
            money.yaxis.set_major_formatter("{x:+,.0f}")
            hits.set(xlabel="shards", ylabel="share of prompt tokens restored", ylim=(0, 1))
            hits.locator_params(axis="x", integer=True)
            hits.legend()
