"""Compares eviction policies on a trace: `python -m bench.eviction --trace FILE`.

Each policy and the offline optimum replay the trace at several fractions of its working set.
`--warm FILE` replays another trace first, to fill the cache and the policy's history. `--shards N`
replays through real placement and engines in three zones. See bench/README.md.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import chain
from pathlib import Path

import click

from bench.cluster_replay import replay
from bench.prefix_tree import Trace, coarsen, join, load, working_set
from bench.simulation import Score, optimum, simulate
from kvorum.core.errors import KvorumError
from kvorum.node.engine.eviction.registry import DEPRECATED_NAMES, POLICIES
from kvorum.node.engine.settings import DEFAULT_EVICTION
from tests import machine_lock

FRACTIONS = (0.01, 0.02, 0.05, 0.10, 0.25)
OPTIMUM = "optimum"
BASELINE = "radix_lru"
DEFAULT = "default"
ROW_NAMES = {
    name: DEFAULT if name == DEFAULT_EVICTION else name.replace("-", "_")
    for name in POLICIES
    if name not in DEPRECATED_NAMES
}
"""Maps a policy's name in the settings to its name in the output, which scripts rely on."""


@dataclass(frozen=True)
class Row:
    """The result of one policy at one cache size."""

    trace: str
    policy: str
    capacity_fraction: float
    capacity_blocks: int
    token_hit_ratio: float
    us_per_request: float


@dataclass(frozen=True)
class ClusterRow(Row):
    """The result of one policy at one cache size, in a cluster."""

    shards: int
    reachable_ratio: float


def measure(
    trace: Trace,
    warm: int,
    names: Sequence[str],
    fractions: Sequence[float] = FRACTIONS,
    shards: int = 0,
) -> Iterator[Row]:
    """Yield a row for each policy and size; the first `warm` requests are not scored."""
    blocks = working_set(trace.part(warm, len(trace)))
    for fraction in fractions:
        capacity = max(1, int(blocks * fraction))
        for name in names:
            if shards and name != OPTIMUM:
                started = time.process_time()
                hits, reachable = replay(trace, capacity, name, shards, warm)
                cost_us = round((time.process_time() - started) / max(len(trace), 1) * 1e6, 2)
                values = (trace.name, ROW_NAMES[name], fraction, capacity, round(hits, 6), cost_us)
                yield ClusterRow(*values, shards, round(reachable, 4))
                continue
            score = _play(trace, capacity, name, warm)
            yield Row(
                trace.name,
                ROW_NAMES.get(name, name),
                fraction,
                capacity,
                round(score.token_hit_ratio, 6),
                round(score.us_per_request, 2),
            )


def _play(trace: Trace, capacity: int, name: str, warm: int) -> Score:
    if name == OPTIMUM:
        return optimum(trace, capacity, warm)
    return simulate(trace, capacity, POLICIES[name](), warm)


def table(rows: Sequence[Row]) -> str:
    """Format rows: hit ratio, share of the gap between LRU and the optimum closed, and CPU cost."""
    ratios = {(row.policy, row.capacity_fraction): row.token_hit_ratio for row in rows}
    lines = [f"{'policy':<12}{'size':>6}{'blocks':>10}{'hits':>9}{'of gap':>9}{'us/req':>9}"]
    if any(isinstance(row, ClusterRow) for row in rows):
        lines[0] += f"{'reachable':>11}"
    for row in rows:
        least = ratios.get((BASELINE, row.capacity_fraction), 0.0)
        gap = ratios.get((OPTIMUM, row.capacity_fraction), least) - least
        share = f"{(row.token_hit_ratio - least) / gap:9.1%}" if gap > 0 else f"{'-':>9}"
        lines.append(
            f"{row.policy:<12}{row.capacity_fraction:>6.0%}{row.capacity_blocks:>10}"
            f"{row.token_hit_ratio:>9.4f}{share}{row.us_per_request:>9.1f}"
        )
        if isinstance(row, ClusterRow):
            lines[-1] += f"{row.reachable_ratio:>11.1%}"
    return "\n".join(lines)


def plot(rows: Sequence[Row], path: Path) -> None:
    """Plot hit ratio against size, one line per policy; the file suffix selects the format.

    Raises:
        click.ClickException: matplotlib is not installed.
    """
    try:
        from matplotlib.figure import Figure  # noqa: PLC0415  # optional, heavy
    except ImportError as error:
        raise click.ClickException(
            "--plot needs matplotlib; run `pip install '.[bench]'` in the Kvorum checkout"
        ) from error
    figure = Figure(figsize=(7, 4.5), layout="constrained")
    axes = figure.add_subplot()
    for name in dict.fromkeys(row.policy for row in rows):
        mine = [row for row in rows if row.policy == name]
        axes.plot(
            [100 * row.capacity_fraction for row in mine],
            [row.token_hit_ratio for row in mine],
            marker="o",
            label=name,
            linestyle="--" if name == OPTIMUM else "-",
        )
    axes.set(xscale="log", xlabel="capacity, % of the working set", ylabel="token hit ratio")
    axes.set_title(rows[0].trace if rows else "")
    axes.legend()
    figure.savefig(path)


@click.command()
@click.option("--trace", "trace_path", type=click.Path(path_type=Path), required=True)
@click.option(
    "--warm", "warm_path", type=click.Path(path_type=Path), help="Trace to replay first, unscored."
)
@click.option(
    "--policy",
    "chosen",
    multiple=True,
    type=click.Choice([OPTIMUM, *dict.fromkeys(chain(*ROW_NAMES.items()))]),
)
@click.option(
    "--coarsen",
    "factor",
    type=click.IntRange(1),
    default=1,
    help="Merge this many blocks into one.",
)
@click.option(
    "--shards", type=click.IntRange(1, 64), help="Replay through a cluster of three zones."
)
@click.option(
    "--size",
    "sizes",
    multiple=True,
    type=click.FloatRange(0, 100, min_open=True),
    help="Capacity in percent of the working set; repeatable.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@click.option("--plot", "plot_path", type=click.Path(path_type=Path), help="Draw an SVG or PNG.")
def main(  # noqa: PLR0913  # one argument for each flag
    trace_path: Path,
    warm_path: Path | None,
    chosen: tuple[str, ...],
    factor: int,
    *,
    shards: int | None,
    sizes: tuple[float, ...],
    as_json: bool,
    plot_path: Path | None,
) -> None:
    """Compare eviction policies on a trace."""
    try:
        trace, warm = load(trace_path), 0
        if warm_path is not None:
            trace, warm = join(load(warm_path), trace)
    except (OSError, ValueError) as error:
        raise click.ClickException(str(error)) from error
    if factor > 1:
        trace = coarsen(trace, factor)
    names = [name for name in (OPTIMUM, *ROW_NAMES) if {name, ROW_NAMES.get(name)} & set(chosen)]
    fractions = [size / 100 for size in sizes] or FRACTIONS
    try:
        rows = list(measure(trace, warm, names or (OPTIMUM, *ROW_NAMES), fractions, shards or 0))
    except KvorumError as error:
        raise click.ClickException(str(error)) from error
    if plot_path is not None:
        plot(rows, plot_path)
    print(json.dumps({"rows": [asdict(row) for row in rows]}) if as_json else table(rows))


if __name__ == "__main__":
    machine_lock.acquire()
    main()
