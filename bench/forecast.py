"""Compares the forecast's horizons with the controller alone, at equal node-hours.

`python -m bench.forecast --trace FILE[:COLUMN]...` replays load series through the autoscaler's
simulator. A forecast adds capacity, and any added capacity lowers the overload. So the controller
alone gets the same node-hours, by a lower target load. See bench/README.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click
import numpy as np

from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.forecast.forecaster import ForecastSettings
from kvorum.autoscaler.simulation.plant import RAMP_S, STEP_S
from kvorum.autoscaler.simulation.replay import run_kvorum
from kvorum.autoscaler.simulation.trace import Trace, parse_trace
from kvorum.core.errors import InvalidArgumentError
from tests import machine_lock

HORIZONS_MINUTES = (5, 30, 60, 120)
PEAKS_SHARDS = (6, 9, 13, 18, 24, 32)
"""A series has few overloads, and rounding to whole shards decides some. Sizes average that out."""
_TARGET_STEP = 0.03
_TARGET_MIN = 0.2


class Row(NamedTuple):
    """The result of one horizon, as means over the sizes.

    Attributes:
        horizon_minutes: the forecast's horizon.
        in_use_share: share of the time during which a model was in use.
        extra_node_hours: relative to the controller alone at the same target load.
        overload_minutes: with the forecast.
        alone_minutes: the overload of the controller alone at equal node-hours; NaN if no target
            load has that many.
    """

    horizon_minutes: int
    in_use_share: float
    extra_node_hours: float
    overload_minutes: float
    alone_minutes: float


class _Result(NamedTuple):
    node_hours: float  # per shard of the peak, so that each size has the same weight
    overload_minutes: float
    in_use_share: float


def compare(
    trace: Trace,
    horizons_minutes: Sequence[int] = HORIZONS_MINUTES,
    peaks_shards: Sequence[int] = PEAKS_SHARDS,
    ramp_s: float = RAMP_S,
) -> Iterator[Row]:
    """Yield a row for each horizon. All other settings are the defaults."""
    demands = {peak: trace.demand(STEP_S, peak).tolist() for peak in peaks_shards}

    def replay(target_load: float, forecast: ForecastSettings) -> _Result:
        control, results = ControlSettings(target_load=target_load), []
        for peak, demand in demands.items():
            plant, reports = run_kvorum(demand, control, forecast, ramp_s)
            in_use_share = sum(report.in_use_share for report in reports)
            results.append((plant.node_hours / peak, plant.overload_minutes, in_use_share))
        return _Result._make(np.mean(results, axis=0).tolist())

    target, disabled = ControlSettings().target_load, ForecastSettings(enabled=False)
    alone = {target: replay(target, disabled)}
    for minutes in horizons_minutes:
        ours = replay(target, ForecastSettings(horizon_s=60.0 * minutes))
        while max(alone.values()).node_hours < ours.node_hours and min(alone) > _TARGET_MIN:
            lower = min(alone) - _TARGET_STEP
            alone[lower] = replay(lower, disabled)
        node_hours, overloads, _ = zip(*sorted(alone.values()), strict=True)
        yield Row(
            minutes,
            ours.in_use_share,
            ours.node_hours / alone[target].node_hours - 1,
            ours.overload_minutes,
            float(np.interp(ours.node_hours, node_hours, overloads, right=np.nan)),
        )


@click.command()
@click.option(
    "--trace",
    "traces",
    multiple=True,
    required=True,
    metavar="FILE[:COLUMN]",
    help="A load series, as for `kvorum autoscale simulate`; repeatable.",
)
@click.option(
    "--horizon",
    "horizons_minutes",
    multiple=True,
    type=click.IntRange(0, 500),
    default=HORIZONS_MINUTES,
    help="In minutes; repeatable.",
)
@click.option(
    "--ramp",
    "ramp_s",
    type=click.IntRange(STEP_S),
    default=RAMP_S,
    show_default=True,
    help="Seconds in which slots and their blocks migrate to a shard that has started.",
)
def main(traces: tuple[str, ...], horizons_minutes: tuple[int, ...], ramp_s: int) -> None:
    """Print the overload minutes with each horizon, and without a forecast at equal node-hours."""
    for name in traces:
        path, _, column = name.partition(":")
        try:
            trace = parse_trace(Path(path).read_text(encoding="utf-8-sig"), column)
            rows = list(compare(trace, horizons_minutes, ramp_s=ramp_s))
        except (OSError, UnicodeError, InvalidArgumentError) as error:
            raise click.ClickException(f"{name}: {error}") from error
        print(f"{name}\n{'horizon':>8}{'in use':>8}{'node-hours':>12}{'overload':>10}{'alone':>8}")
        for row in rows:
            use = f"{row.horizon_minutes:>7}m{row.in_use_share:>8.0%}{row.extra_node_hours:>+12.1%}"
            print(f"{use}{row.overload_minutes:>10.1f}{row.alone_minutes:>8.1f}", flush=True)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
