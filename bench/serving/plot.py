"""Plots the request rates of the benchmark with simulated GPUs, for the README.

python -m bench.serving --paced --json | python -m bench.serving.plot docs/images/serving.png
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Final

from kvorum.cli.plots import open_figure

_SYSTEMS: Final = {
    "none": ("vLLM alone", "0.7"),
    "offload": ("vLLM offload to memory", "0.7"),
    "offload_fs": ("vLLM offload to memory and disk", "0.7"),
    "lmcache": ("LMCache with disk and peers", "0.7"),
    "kvorum_hosts": ("Kvorum, host nodes", "C0"),
    "kvorum": ("Kvorum, members over TLS", "#8fbbd9"),
}
"""The label and the color of each."""
_WORKLOADS: Final = {
    "agents": "Agents",
    "random": "Random routing",
    "rollout": "Engines restart",
    "host_lost": "A host is lost",
    "no_reuse": "No reuse",
}


def main(path: Path) -> None:
    """Draw a panel for each workload, with a bar for each system."""
    rows = json.load(sys.stdin)["rows"]
    rates = {(row["workload"], row["system"]): row["requests_per_s"] or 0 for row in rows}
    labels, colors = zip(*_SYSTEMS.values(), strict=True)
    with open_figure(path, (10.5, 2.9)) as figure:
        panels = figure.subplots(1, len(_WORKLOADS), sharex=True, sharey=True)
        for axes, (workload, title) in zip(panels, _WORKLOADS.items(), strict=True):
            values = [rates.get((workload, system), 0) for system in _SYSTEMS]
            bars = axes.barh(labels, values, color=colors)
            texts = [f"{value:.1f}" if value else "not measured" for value in values]
            axes.bar_label(bars, texts, padding=3)
            axes.set(title=title, xlim=(0, 1.25 * max(rates.values())), xticks=[])
            axes.spines[["top", "right", "bottom"]].set_visible(False)
            axes.tick_params(left=False)
        panels[0].invert_yaxis()
        figure.supxlabel(
            "Requests per second; more is better. Simulated GPUs: "
            "four vLLM servers on three hosts, which share two CPU cores.",
            fontsize="medium",
        )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
