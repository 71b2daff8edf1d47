"""Plots the request rates of the benchmark with simulated GPUs, for the README.

python -m bench.serving --paced --long --workloads agents random --json > serving.json
python -m bench.serving.plot docs/images/serving.png < serving.json
"""

from __future__ import annotations

import json
import statistics
import sys
from collections import defaultdict
from pathlib import Path
from typing import Final

from kvorum.tools.figures import open_figure

_SYSTEMS: Final = {
    "none": ("vLLM alone", "0.7"),
    "offload": ("vLLM offload to memory", "0.7"),
    "offload_fs": ("vLLM offload to memory and disk", "0.7"),
    "offload_shared": ("vLLM offload to a shared directory", "0.7"),
    "lmcache": ("LMCache with disk and peers", "0.7"),
    "mooncake": ("Mooncake Store over TCP", "0.7"),
    "kvorum_hosts": ("Kvorum, host nodes", "C0"),
    "kvorum_windows": ("Kvorum, host nodes, a model with windows", "#8fbbd9"),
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
    """Draw a panel for each workload: a system's median is a bar, and its range a line."""
    rates = defaultdict[tuple[str, str], list[float]](list)
    for row in json.load(sys.stdin)["rounds"]:
        if row["requests_per_s"]:
            rates[row["workload"], row["system"]].append(row["requests_per_s"])
    highest = max(map(max, rates.values()))
    measured = {name for pair in rates for name in pair}
    workloads = {workload: title for workload, title in _WORKLOADS.items() if workload in measured}
    systems = {system: style for system, style in _SYSTEMS.items() if system in measured}
    with open_figure(path, (10.5, 1.3 + 0.3 * len(systems))) as figure:
        (panels,) = figure.subplots(1, len(workloads), sharex=True, sharey=True, squeeze=False)
        for axes, (workload, title) in zip(panels, workloads.items(), strict=True):
            for system, (label, color) in systems.items():
                values = rates.get((workload, system), [0.0])
                median = statistics.median(values)
                axes.barh(label, median, color=color)
                if len(values) > 1:
                    axes.plot([min(values), max(values)], [label, label], "k|-", linewidth=1)
                text = f"{median:.1f}" if median else "not measured"
                axes.text(max(values) + 0.03 * highest, label, text, va="center")
            axes.set(title=title, xlim=(0, 1.25 * highest), xticks=[])
            axes.spines[["top", "right", "bottom"]].set_visible(False)
            axes.tick_params(left=False)
        panels[0].invert_yaxis()
        figure.supxlabel(
            "Requests per second; more is better. A line shows the range of the rounds, and a bar "
            "without one has a single round.\n"
            "Simulated GPUs: four vLLM servers on three hosts, which share two CPU cores.",
            fontsize="medium",
        )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
