"""`kvorum autoscale simulate`: replays a demand trace and compares three controllers."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
import numpy as np

from kvorum.autoscaler.simulation.plant import STEP_S
from kvorum.autoscaler.simulation.replay import Comparison, compare
from kvorum.autoscaler.simulation.trace import TIME_UNITS_S, Trace, parse_trace
from kvorum.cli.commands.autoscale.options import settings_options
from kvorum.cli.output import common_options, print_result
from kvorum.cli.plots import plot_option
from kvorum.tools.figures import open_figure
from kvorum.tools.inputs import read_file
from kvorum.tools.text import Table, format_count

if TYPE_CHECKING:
    from kvorum.autoscaler.forecast.history import Series
    from kvorum.autoscaler.settings import AutoscalerSettings

_TRACE_BYTES_MAX: Final = 32 << 20


@click.command("simulate")
@click.option(
    "--trace",
    "trace_file",
    required=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="A CSV file with a time and a demand in any unit on each line.",
)
@click.option("--column", default="", metavar="NAME", help="The demand, if there are several.")
@click.option(
    "--time-unit",
    type=click.Choice(list(TIME_UNITS_S)),
    help="Unit of numeric times; by default the one in the column's name, or else seconds.",
)
@click.option(
    "--peak-shards",
    type=click.IntRange(1, 1_024),
    help="The trace's peak in shards of rated capacity; by default half of control.shards_max.",
)
@click.option("--lstm", is_flag=True, help="Also train the LSTM; needs torch.")
@plot_option("demand and capacity over time")
@settings_options
@common_options
def command(  # noqa: PLR0913  # one for each flag
    *,
    trace_file: Path,
    column: str,
    time_unit: str | None,
    peak_shards: int | None,
    lstm: bool,
    plot: Path | None,
    settings: AutoscalerSettings,
    as_json: bool,
) -> None:
    """Replay a demand trace through the controller, Kubernetes' HPA and a fixed size."""
    text = read_file(trace_file, "--trace", _TRACE_BYTES_MAX)
    trace = parse_trace(text, column, time_unit or "")
    demand = trace.demand(STEP_S, peak_shards or settings.control.shards_max / 2)
    forecast = replace(settings.forecast, enabled=True, lstm=True) if lstm else settings.forecast
    comparison = compare(demand.tolist(), settings.control, forecast)
    result = _result(trace, demand, comparison)
    print_result(as_json, result, _text(result))
    if plot:
        _draw(demand, comparison, plot)


def _result(trace: Trace, demand: Series, comparison: Comparison) -> dict[str, Any]:
    return {
        "trace": {
            "column": trace.column,
            "time_unit": trace.time_unit,
            "rows": len(trace.values),
            "missing_rows": trace.missing_rows,
            "hours": round(len(demand) * STEP_S / 3_600, 3),
            "mean_shards": round(float(demand.mean()), 2),
            "peak_shards": round(float(demand.max()), 2),
        },
        "rows": [
            {
                "controller": name,
                "overload_minutes": plant.overload_minutes,
                "node_hours": round(plant.node_hours, 3),
                "reversals": plant.reversals,
                "direction_changes": plant.direction_changes,
                "edge_node_hours": round(plant.edge_node_hours, 3),
            }
            for name, plant in comparison.plants.items()
        ],
        "hpa_target": round(comparison.hpa_target, 4),
        "hpa_matched": comparison.hpa_matched,
        "forecast_errors": [
            {key: round(v, 4) if isinstance(v, float) else v for key, v in asdict(one).items()}
            for one in comparison.forecasts
        ],
    }


def _text(result: dict[str, Any]) -> str:
    missing = " and {missing_rows} without a value" if result["trace"]["missing_rows"] else ""
    summary = (
        "{column}: {rows} rows" + missing + ", time unit {time_unit}, "
        "{hours:g} h; scaled to a mean of {mean_shards:g} and a peak of {peak_shards:g} shards"
    ).format_map(result["trace"])
    match = "within 2 %" if result["hpa_matched"] else "the closest, but no target is within 2 %"
    parts = [
        summary,
        _table(result["rows"]),
        f"HPA's target is {result['hpa_target']:.1%}: {match} of Kvorum's node-hours.",
    ]
    if result["forecast_errors"]:
        parts.append(_table(result["forecast_errors"]))
    return "\n\n".join(parts)


def _table(rows: list[dict[str, Any]]) -> str:
    columns = tuple(name.replace("_", " ") for name in rows[0])
    cells = [tuple("-" if value is None else str(value) for value in row.values()) for row in rows]
    return Table("", columns, cells, columns[:1]).plain()


def _draw(demand: Series, comparison: Comparison, path: Path) -> None:
    hours = np.arange(len(demand)) * STEP_S / 3_600
    with open_figure(path, (12, 8)) as figure:
        panels = figure.subplots(len(comparison.plants), 1, sharex=True, sharey=True)
        for axes, (name, plant) in zip(panels, comparison.plants.items(), strict=True):
            capacity = np.array(plant.capacities)
            over = demand > capacity + 1e-6
            axes.plot(hours, demand, color="0.55", linewidth=0.7, label="demand")
            axes.plot(hours, capacity, color="C0", linewidth=1.0, label="capacity")
            axes.plot(hours[over], demand[over], ".", color="C3", markersize=4, label="overload")
            axes.set_title(
                f"{name}: {plant.overload_minutes:g} overload minutes, "
                f"{plant.node_hours:,.0f} node-hours, {format_count(plant.reversals, 'reversal')}",
                loc="left",
            )
            axes.set_ylabel("shards")
            axes.grid(alpha=0.3)
        panels[-1].set_ylim(bottom=0)
        panels[-1].set_xlabel("hours")
        figure.legend(handles=panels[0].get_lines(), loc="outside lower center", ncols=3)
