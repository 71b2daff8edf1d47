"""Plots the result of `kvorum bench --prompts --json` for docs/testing/benchmarks.md.

kvorum bench --prompts --json | python -m bench.plot_prompts docs/images/whole-prompts.png
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Final

from kvorum.tools.figures import open_figure

_SYSTEMS: Final = {
    "socket": "raw socket",
    "kvorum": "Kvorum",
    "memcached": "memcached",
    "mooncake": "Mooncake",
    "redis": "Redis",
}
_PANELS: Final = (
    ("fetch", "get", 1),
    ("store", "put", 1),
    ("fetch, two copies", "get", 2),
    ("store, two copies", "put", 2),
)
_GPU_GB_S: Final = 4.0


def main(path: Path) -> None:
    """Draw a panel for each transport and operation, for Llama 3 8B."""
    rates = {
        (row["path"], row["op"], row["copies"], row["system"]): row["gb_s"]
        for row in json.load(sys.stdin)["prompts"]
        if row["model"] == "llama-3-8b"
    }
    systems = {key: name for key, name in _SYSTEMS.items() if key in {one[3] for one in rates}}
    colors = ["C0" if system == "kvorum" else "0.7" for system in systems]
    right = 1.25 * max(_GPU_GB_S, *rates.values())  # with room for the labels
    with open_figure(path, (11, 4.2)) as figure:
        grid = figure.subplots(2, len(_PANELS), sharex=True, sharey=True)
        for panels, transport in zip(grid, ("tcp", "tls"), strict=True):
            for axes, (title, op, copies) in zip(panels, _PANELS, strict=True):
                values = [rates.get((transport, op, copies, system), 0) for system in systems]
                bars = axes.barh(list(systems.values()), values, color=colors)
                labels = [f"{value:.2f}" if value else "not measured" for value in values]
                axes.bar_label(bars, labels, padding=3, bbox={"color": "white", "pad": 0})
                axes.axvline(_GPU_GB_S, color="C3", linestyle="--", zorder=0)
                axes.set(title=f"{transport.upper()}: {title}", xlim=(0, right))
        grid[0, 0].invert_yaxis()
        figure.supxlabel(
            "GB/s for 256 MiB of Llama 3 8B, over loopback on two cores. "
            "Dashed: the estimated rate at which an H100 computes it.",
            fontsize="medium",
        )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
