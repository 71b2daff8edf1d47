"""The result of `kvorum plan` as text."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias

from kvorum.node.control.memory_budget import chart_cold_max
from kvorum.tools.plan.estimate import GPU_HOSTS, OFFLOAD
from kvorum.tools.plan.flags import FROM_LOG, format_percent, format_rate, spelled
from kvorum.tools.plan.helm import quantity
from kvorum.tools.plan.workload import ZONES
from kvorum.tools.text import Table, flag_of, format_count, format_size

_TITLES: Final = {
    OFFLOAD: "offload",
    GPU_HOSTS: "host nodes",
    "spread": "own, spread",
    "local": "own, local",
}
_HOSTS_VALUES: Final = "values-host-nodes.yaml"
_WIDTH: Final = 100


def _time(seconds: float) -> str:
    return f"{1000 * seconds:,.0f} ms"


def _parameters(count: int) -> str:
    return f"{count / 1e9:,.1f}B" if count >= 1e9 else f"{count / 1e6:,.0f}M"


_Rows: TypeAlias = Mapping[str, tuple[str, Callable[[Any], str]]]
_MONEY: Final = "{:,.0f}".format
_SIZE_ROWS: Final[_Rows] = {
    "shards": ("shards", str),
    "pod_cpus": ("CPUs of a node", "{:g}".format),
    "arena_bytes": ("memory for KV", format_size),
    "disk_bytes": ("disks", format_size),
    "pinned_tokens": ("pinned tokens on members", "{:,}".format),
    "disk_write_share": ("stores written to disk", format_percent),
    "load": ("load of the nodes", format_percent),
    "disk_load": ("load of the disks", format_percent),
    "link_load": ("load of the engines' links", format_percent),
}
_OUTCOME_ROWS: Final[_Rows] = {
    "cached_ratio": ("prompt tokens cached", format_percent),
    "hit_ratio": ("prompt tokens restored", format_percent),
    "remote_hit_ratio": ("  from another host", format_percent),
    "fetch_bytes_per_s": ("rate of a fetch", format_rate),
    "ttft_s": ("mean TTFT", _time),
    "cross_zone_bytes_per_s": ("between zones", format_rate),
    "saving": ("GPU time saved per month", _MONEY),
    "node_cost": ("cache nodes per month", _MONEY),
    "disk_cost": ("disks per month", _MONEY),
    "transfer_cost": ("transfer per month", _MONEY),
}


def describe(result: Mapping[str, Any]) -> str:
    """Return a result as text."""
    warnings = list(result["warnings"])
    if result["bad_line_count"]:
        warnings.append(f"Bad lines of the log, skipped: {result['bad_line_count']:,}")
    paragraphs = (
        _wrapped([result["verdict"]]),
        _wrapped(f"Warning: {warning}" for warning in warnings),
        _wrapped(_workload_lines(result)),
        _table(result),
        _wrapped(result["obstacles"]),
        *(_installation(result) if result["pays"] else ()),
        _assumptions(result["assumptions"]),
    )
    return "\n\n".join(filter(None, paragraphs))


def _wrapped(lines: Iterable[str], indent: str = "") -> str:
    wrapper = textwrap.TextWrapper(
        _WIDTH, indent, indent, break_on_hyphens=False, break_long_words=False
    )
    return "\n".join(map(wrapper.fill, lines))


def _workload_lines(result: Mapping[str, Any]) -> list[str]:
    given = result["assumptions"]
    model = "Model: its number of parameters is unknown"
    if result["total_parameters"]:
        model = (
            f"Model: {_parameters(result['total_parameters'])} parameters, "
            f"{_parameters(result['active_parameters'])} of them active, "
            f"in {given['weight_size'] / 1e9:,.1f} GB"
        )
    state = f", and {format_size(result['state_bytes'])} per prompt" * bool(result["state_bytes"])
    return [
        model,
        *result["notes"],
        f"KV: {format_size(result['kv_bytes_per_token'])} per token{state}",
        (
            f"A prompt of {given['prompt_tokens']:,} tokens: {format_size(result['prompt_bytes'])}"
            f", computed in {_time(result['prefill_s'])}, "
            f"which is {format_rate(result['break_even_bytes_per_s'])}"
        ),
        (
            f"1 GB of KV: {result['recompute_price']:.2g} to compute, "
            f"{given['cross_zone_price']:g} to move between zones"
        ),
        (
            f"Fleet: {format_count(given['engines'], 'engine')} of "
            f"{format_count(given['gpus'], 'GPU')} on {format_count(result['hosts'], 'host')}, "
            f"for {result['fleet_cost']:,.0f} per month; "
            f"prefill keeps {result['prefill_gpus_without']:,.1f} GPUs busy"
        ),
        (
            f"Their prefix caches have {result['engine_hit_ratio']:.0%} of the tokens, and the "
            f"mean TTFT is {_time(result['ttft_without_s'])}. Each choice adds:"
        ),
    ]


def _table(result: Mapping[str, Any]) -> str:
    columns = [one for one in result["choices"] if one["choice"] in (OFFLOAD, GPU_HOSTS)]
    columns += result["placements"]
    rows = []
    for key, (label, spell) in {**_SIZE_ROWS, **_OUTCOME_ROWS}.items():
        # An overloaded cluster does not reach its outcome.
        values = [one[key] if key in _SIZE_ROWS or not one["overloaded"] else 0 for one in columns]
        if any(values):
            rows.append((label, *(spell(value) if value else "-" for value in values)))
    nets = ["overloaded" if one["overloaded"] else f"{one['net']:+,.0f}" for one in columns]
    rows.append(("net per month", *nets))
    titles = ("", *(_TITLES[option["placement"]] for option in columns))
    return Table("", titles, rows, ("",)).plain()


def _installation(result: Mapping[str, Any]) -> tuple[str, ...]:
    given = result["assumptions"]
    chosen = next(one for one in result["choices"] if one["choice"] == result["recommended"])
    title = f"Helm values to add to {_HOSTS_VALUES}, besides image and host.nodeSelector:"
    if chosen["disk_bytes"]:
        title = (
            f"Helm values to add to {_HOSTS_VALUES}, besides image, host.nodeSelector and "
            "host.drives.paths. Divide host.drives.size among those paths:"
        )
    prices = f"--gpu-price {given['gpu_price']:g}"
    prices += f" --gpu-kv-rate {format_rate(result['gpu_kv_bytes_per_s'])}"
    if chosen["choice"] != GPU_HOSTS:
        locality = f'"locality": "{chosen["placement"]}"'
        title = f"Helm values besides image and zones, with {locality} in the connectors:"
        prices = f"--cross-zone-price {given['cross_zone_price']:g} {prices}"
    return (
        "\n".join(["Settings without Kubernetes:", *_settings(chosen, result["hosts"])]),
        "\n".join([_wrapped([title]), *_yaml(chosen["helm_values"], "  ")]),
        f"Prices for the running cluster:\n  kvorum prices {prices}",
    )


def _settings(chosen: Mapping[str, Any], hosts: int) -> Iterator[str]:
    """Yield as TOML what the chart makes of the Helm values."""
    values, members = chosen["helm_values"], ZONES * chosen["shards"]
    kinds = {"node": (members, "member")}
    if "host" in values:
        kinds["host"] = (hosts, "host node")
    for section, (count, noun) in kinds.items():
        settings = {}
        holds_kv = section == "host" or "host" not in values
        if holds_kv:
            settings["memory"] = quantity(chosen["arena_bytes"] // count)
        if holds_kv and chosen["disk_bytes"]:
            settings["cold_max"] = quantity(chart_cold_max(chosen["disk_bytes"] // count))
        settings |= values[section].get("settings", {})
        yield f"  # {format_count(count, noun)}"
        yield from (f"  {name} = {json.dumps(value)}" for name, value in settings.items())


def _yaml(values: Mapping[str, Any], indent: str) -> Iterator[str]:
    for key, value in values.items():
        if isinstance(value, dict):
            yield f"{indent}{key}:"
            yield from _yaml(value, indent + "  ")
        else:
            yield f"{indent}{key}: {json.dumps(value) if isinstance(value, bool) else value}"


def _assumptions(given: Mapping[str, Any]) -> str:
    flags = [
        f"{flag_of(name)}={spelled(name, value)}"
        for name, value in sorted(given.items())
        if value is not None and not (given["log"] and name in FROM_LOG)
    ]
    return "Assumptions:\n" + _wrapped([" ".join(flags)], "  ")
