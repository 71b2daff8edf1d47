"""The plot of `kvorum plan`: Kvorum on own nodes by size, against offload and host nodes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum.tools.figures import open_figure
from kvorum.tools.plan.estimate import PLACEMENTS, Option, Site, best, options
from kvorum.tools.plan.on_hosts import host_nodes, offload
from kvorum.tools.plan.workload import Workload

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_TITLES: Final = {placement: f"own nodes, {placement} placement" for placement in PLACEMENTS}
_SHARDS_SHOWN_MIN: Final = 8


def draw(workload: Workload, site: Site, path: Path) -> None:
    """Plot the net saving and the hit ratio by the number of shards."""
    free, hosts = offload(workload, site), host_nodes(workload, site)
    kinds = {name: options(workload, site, name) for name in _TITLES}
    with open_figure(path, (4.5 * len(kinds), 7)) as figure:
        # The figures can differ by orders of magnitude, so each kind has its own axes.
        panels = figure.subplots(2, len(kinds), sharex="col", squeeze=False)
        for (money, hits), (name, found) in zip(panels.T, kinds.items(), strict=True):
            _draw_figure(money, found, free, hosts, "net")
            money.set(title=_TITLES[name], ylabel="net saving per month")
            money.yaxis.set_major_formatter("{x:+,.0f}")
            _draw_figure(hits, found, free, hosts, "hit_ratio")
            hits.set(xlabel="shards", ylabel="share of prompt tokens restored", ylim=(0, 1))
            hits.locator_params(axis="x", integer=True, min_n_ticks=1)
        lines = {line.get_label(): line for axes in figure.axes for line in axes.get_lines()}
        figure.legend(handles=list(lines.values()), loc="outside lower center", ncols=3)


def _draw_figure(
    axes: Axes, found: Sequence[Option], free: Option, hosts: Option | None, field: str
) -> None:
    chosen = best(found)
    shown = [one for one in found if one.shards <= max(_SHARDS_SHOWN_MIN, 2 * chosen.shards)]

    def add(points: Sequence[Option], style: str, label: str) -> None:
        if points:
            values = [getattr(one, field) for one in points]
            axes.plot([one.shards for one in points], values, style, markersize=4, label=label)

    series = {("C0", "memory"): [one for one in shown if not one.disk_bytes]}
    if with_disks := [one for one in shown if one.disk_bytes]:
        # Only the best size of disk is drawn.
        each = best(with_disks).disk_bytes // best(with_disks).shards
        series["C1", "with disks"] = [one for one in shown if one.disk_bytes == each * one.shards]
    for (color, label), points in series.items():
        add([one for one in points if one.carries], f"{color}o-", label)
        add([one for one in points if not one.carries], f"{color}x", f"{label}, overloaded")
    axes.axhline(getattr(free, field), color="C3", ls=":", label="offload, without Kvorum")
    if hosts is not None and hosts.carries:
        axes.axhline(getattr(hosts, field), color="C4", ls="-.", label="host nodes")
    if chosen.carries:
        axes.axvline(chosen.shards, color="C2", ls="--", label="highest net")
    axes.grid(alpha=0.3)
