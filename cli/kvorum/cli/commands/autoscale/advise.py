"""`kvorum autoscale advise`: the cost model for a running cluster."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvorum.autoscaler.cost import CostModel
from kvorum.autoscaler.signals.estimator import Reading
from kvorum.autoscaler.signals.source import SignalSource
from kvorum.cli.commands.autoscale.options import read_settings, settings_flags
from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import duration
from kvorum.cli.plots import plot_option
from kvorum.core.errors import UnavailableError
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.figures import open_figure
from kvorum.tools.text import Table, format_count, format_size
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state

if TYPE_CHECKING:
    from kvorum.autoscaler.settings import AutoscalerSettings
    from kvorum.client import AsyncAdmin

_SIZES_MIN: Final = 8
_EVEN_SIZES_MAX: Final = 16


@click.command("advise")
@click.option(
    "--window",
    "window_s",
    type=duration(0.1, 120),
    default="5s",
    show_default=True,
    help="How long to measure the demand.",
)
@plot_option("hit ratio and cost against shard count")
@settings_flags
@admin_options
def command(
    *,
    window_s: float,
    plot: Path | None,
    settings_file: Path | None,
    assignments: Sequence[str],
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Show hit ratio and cost against shard count, and recommend a size.

    With host nodes, first show what more memory or disk on them would gain.
    Settings that are not given are those of the autoscaler that ran last.
    """
    state = decode_state(run_admin(connection, lambda admin: admin.policies.get(STATE_POLICY)))
    stored = json.loads(state.settings) if state is not None and state.settings else None
    settings = read_settings(settings_file, assignments, defaults=stored)
    is_single = len(run_admin(connection, lambda admin: admin.cluster_map()).members) == 1
    model, shards, reading = run_admin(
        connection, lambda admin: _measure(admin, settings, window_s)
    )
    rated = settings.signals
    result = advice(model, shards) | {
        "rated_bytes_per_s": rated.rated_bytes_per_s,
        "rated_cpu_cores": rated.rated_cpu_cores,
    }
    bandwidth = format_size(round(rated.rated_bytes_per_s))
    rating = f"A node is rated for {bandwidth}/s and {rated.rated_cpu_cores:g} cores."
    text = f"{rating}\n\n{describe(result)}"
    if reading.hosts is not None:
        result["directory_fill"] = reading.signals["directory_fill"]
        result["pin_fill"] = reading.signals["pin_fill"]
        result["host_growth"] = [one._asdict() for one in reading.host_growth]
        of_hosts = _describe_hosts(reading)
        text = of_hosts if is_single else f"{of_hosts}\n\n{text}"
    print_result(as_json, result, text)
    if plot:
        draw(result, plot)


async def _measure(
    admin: AsyncAdmin, settings: AutoscalerSettings, window_s: float
) -> tuple[CostModel, int, Reading]:
    cluster = await admin.load.collect(settings.signals.timeout_s)
    source = SignalSource(admin, settings.signals)
    await source.read(time.monotonic())
    await asyncio.sleep(window_s)
    reading = await source.read(time.monotonic())
    if reading.demand is None:
        raise UnavailableError(f"cannot measure the demand: {reading.degraded or 'no reports'}")
    model = reading.cost_model(settings.cost, settings.control, len(cluster.map.zones))
    return model, sum(slots > 0 for slots in cluster.map.slots.counts().values()), reading


def _describe_hosts(reading: Reading) -> str:
    directory, pins = reading.signals["directory_fill"] or 0, reading.signals["pin_fill"] or 0
    fill = f"The directory is {directory:.0%} full, and the members' room for pins {pins:.0%}."
    if not reading.host_growth:
        return f"{fill}\nToo few blocks were reused to estimate the gain of larger host nodes."
    rows: list[tuple[str, ...]] = [
        (
            f"{format_size(one.bytes_per_host)} of {one.resource}",
            f"+{one.hit_gain:.1%}",
            f"{one.from_disk:.1%}" if one.resource == "memory" else "-",
        )
        for one in reading.host_growth
    ]
    columns = ("each host with", "local hit ratio", "from memory instead of disk")
    return f"{fill}\n\n{Table('', columns, rows, columns[:1]).plain()}"


def advice(model: CostModel, shards: int) -> dict[str, Any]:
    """Return the command's JSON result for a cluster that has `shards` now."""
    recommended, marginal = model.recommended(), model.marginal(shards)
    largest = max(_SIZES_MIN, 2 * shards, 2 * recommended)
    sizes = {1, shards, recommended}
    stride = -(-largest // _EVEN_SIZES_MAX)
    sizes.update(range(stride, largest + 1, stride))
    warnings = []
    without_minimum = replace(model, control=replace(model.control, shards_min=1))
    if model.is_marginal_low(shards):
        warnings.append(
            f"marginal performance per cost is {marginal:.2f}, below "
            f"{model.settings.marginal_min:g}: another shard would add little, and fewer would do"
        )
    elif without_minimum.is_marginal_low(shards):
        warnings.append(
            f"fewer shards would do, but control.shards_min is {model.control.shards_min}"
        )
    if model.estimate(shards).hit_ratio is None:
        warnings.append("too few lookups for a miss-ratio curve: only throughput is counted")
    return {
        "shards": shards,
        "recommended_shards": recommended,
        "demand": model.demand,
        "marginal_performance_per_cost": marginal,
        "warnings": warnings,
        "rows": [
            asdict(model.estimate(size)) | {"marginal": model.marginal(size)}
            for size in sorted(sizes)
        ],
    }


def describe(result: dict[str, Any]) -> str:
    """Return the result of `advice` as text."""
    marks = {"now": result["shards"], "recommended": result["recommended_shards"]}
    rows: list[tuple[str, ...]] = [
        (
            str(row["shards"]),
            f"{row['load']:.0%}",
            "-" if row["hit_ratio"] is None else f"{row['hit_ratio']:.1%}",
            f"{row['cost_per_hour']:.2f}",
            f"{row['marginal']:.2f}",
            ", ".join(mark for mark, size in marks.items() if size == row["shards"]),
        )
        for row in result["rows"]
    ]
    columns = ("shards", "load", "hit ratio", "cost per hour", "marginal", "")
    return "\n".join(
        [
            Table("", columns, rows, ("",)).plain(),
            "",
            f"Recommended: {format_count(marks['recommended'], 'shard')}; now {marks['now']}.",
            *(f"Warning: {warning}." for warning in result["warnings"]),
        ]
    )


def draw(result: dict[str, Any], path: Path) -> None:
    """Plot the result of `advice`."""
    rows = result["rows"]
    labels = {
        "hit_ratio": "hit ratio",
        "cost_per_hour": "cost per hour",
        "marginal": "marginal performance\nper cost",
    }
    with open_figure(path, (8, 8)) as figure:
        panels = figure.subplots(len(labels), 1, sharex=True)
        for axes, (key, label) in zip(panels, labels.items(), strict=True):
            axes.plot([row["shards"] for row in rows], [row[key] for row in rows], "o-")
            axes.axvline(result["shards"], color="0.7", linewidth=4, zorder=1, label="now")
            axes.axvline(result["recommended_shards"], color="C2", ls="--", label="recommended")
            axes.set_ylabel(label)
            axes.set_ylim(bottom=0)
            axes.grid(alpha=0.3)
        panels[0].set_ylim(top=1.05)
        panels[0].legend()
        panels[-1].set_xlabel("shards")
        panels[-1].locator_params(axis="x", integer=True)
