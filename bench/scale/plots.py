"""Plots throughput, latency and read imbalance against cluster size."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure

from bench.scale.model import Row


def draw(rows: Sequence[Row], path: Path) -> None:
    """Write the plot to an .svg or .png file."""
    figure = Figure(figsize=(12, 4), layout="constrained")
    speed, times, balance = figure.subplots(1, 3)
    nodes = [row.nodes for row in rows]
    linear = [row.throughput / row.efficiency / 1e3 for row in rows]
    speed.plot(nodes, [row.throughput / 1e3 for row in rows], "o-", label="simulated")
    speed.plot(nodes, linear, "--", label="linear")
    speed.set(title="Throughput", ylabel="thousand prompts per second", yscale="log")
    times.plot(nodes, [row.p99_ms for row in rows], "o-", label="p99")
    times.plot(nodes, [row.p50_ms for row in rows], "o-", label="p50")
    times.set(title="Prompt latency", ylabel="ms", ylim=0)
    balance.plot(nodes, [row.imbalance for row in rows], "o-", label="simulated")
    balance.set(title="Reads of the busiest node", ylabel="multiple of the mean", yscale="log")
    for axes in figure.axes:
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter("{x:g}")
        axes.set_xscale("log", base=2)
        axes.set_xticks(nodes, [str(count) for count in nodes])
        axes.set_xlabel("nodes")
        axes.grid(alpha=0.3)
        axes.legend()
    figure.savefig(path)
