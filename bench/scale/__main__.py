"""Simulates clusters of up to 510 nodes in virtual time.

    python -m bench.scale [--nodes 6,15,...] [--zone-nodes N] [--seed N] [--json] [--plot FILE]
    python -m bench.scale --hosts 500 [--json]

It runs the real placement, engines, replication and clients, with CPU costs measured by
`bench.scale.calibrate`. See bench/README.md for the method. Runs are deterministic.
With --hosts, it measures instead what that many host nodes cost a real member.
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from bench.scale.costs import Costs
from bench.scale.hosts import member_loads
from bench.scale.model import Row, check, row
from bench.scale.zone import outage
from kvorum.placement.hosts.directory import HOSTS_MAX
from kvorum.tools.text import Table
from tests import machine_lock


def simulate(sizes: Sequence[int], zone_nodes: int, seed: int) -> dict[str, Any]:
    """Return all results, with the smallest cluster as the baseline."""
    costs = Costs.read()
    rows: list[Row] = []
    for nodes in sorted(sizes):
        print(f"{nodes} nodes", file=sys.stderr)
        rows.append(row(nodes, costs, seed, rows[0] if rows else None))
    result: dict[str, Any] = {
        "rows": rows,
        "calibration": [check(real, costs, seed) for real in costs.measured],
    }
    if zone_nodes:
        print("zone outage", file=sys.stderr)
        throughput = rows[0].throughput / rows[0].nodes * zone_nodes
        result["zone"] = outage(zone_nodes, throughput, costs, seed)
    return result


def table(title: str, found: Sequence[Any]) -> str:
    """Format dataclass instances of one type as a table."""
    values = [asdict(one) for one in found]
    cells = [
        tuple(f"{v:.3f}" if isinstance(v, float) else str(v) for v in value.values())
        for value in values
    ]
    return Table(title, tuple(values[0]), cells).plain()


def main() -> None:
    """Run the simulation."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--nodes",
        default="6,15,30,63,126,255,510",
        help="cluster sizes, each at least 6; rounded down to a multiple of 3",
    )
    parser.add_argument(
        "--zone-nodes", type=int, default=48, help="cluster size for the zone outage; 0 skips it"
    )
    parser.add_argument("--hosts", type=int, help="number of host nodes, at least 2")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--plot", type=Path, help="write a plot to this .svg or .png file")
    given = parser.parse_args()
    gc.set_threshold(200_000)  # by default, collections take much of a large cluster's run
    if given.hosts is not None:
        if not 2 <= given.hosts <= HOSTS_MAX:  # a holder and a reader
            parser.error(f"--hosts must be from 2 to {HOSTS_MAX}")
        loads = member_loads(given.hosts, seed=given.seed)
        as_json = json.dumps({"hosts": loads}, default=asdict)
        print(as_json if given.json else table("Load on one member", loads))
        return
    found = simulate([int(size) for size in given.nodes.split(",")], given.zone_nodes, given.seed)
    if given.plot is not None:
        from bench.scale.plots import draw  # noqa: PLC0415  # matplotlib is an extra

        draw(found["rows"], given.plot)
    if given.json:
        print(json.dumps(found, default=asdict))
        return
    print(table("Clusters", found["rows"]))
    print(table("Model versus real nodes on one machine", found["calibration"]))
    if "zone" in found:
        print(table("Zone outage and recovery", found["zone"].phases))
        zone = found["zone"]
        print(
            f"replication lag at recovery: {zone.lag} blocks; caught up {zone.caught_up_s:.3f} s "
            "after the load ended"
        )


if __name__ == "__main__":
    machine_lock.acquire()
    main()
