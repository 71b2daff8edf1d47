"""Measures the simulation's CPU costs and reference throughputs on this machine.

    python -m bench.scale.calibrate [--compare] [--rounds N] [--seconds S] [--out FILE]

All measurements are CPU time, so other load on the machine has little effect. Costs come from one
node, and from two for replication. Clusters of three and six nodes are measured only to validate
the model.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

from bench.scale.costs import FILE, Cost, Measured
from bench.scale.rig import WORKERS, Run, rig
from tests import machine_lock

KINDS: Final = ("lookup", "fetch", "store")
SHAPES: Final = ((3, 1), (3, 2))
"""(zones, shards) of the clusters used to validate the model."""
_QUANTILES: Final = 200


def each(runs: Sequence[Run], part: Callable[[Run], float]) -> float:
    """Return the median cost per operation over the rounds."""
    return median(part(run) / run.operations for run in runs)


def costs(rounds: int, seconds: float) -> dict[str, Any]:
    """Measure operation costs on one node and the replication cost on two."""
    with rig(1, 1) as one:
        runs = {kind: [one.run(kind, seconds) for _ in range(rounds)] for kind in KINDS}
    with rig(2, 1) as two:
        doubled = [two.run("store", seconds) for _ in range(rounds)]
        idle_s = two.idle_s / 2
    client = {kind: each(runs[kind], lambda run: run.client_s) for kind in KINDS}
    node = {kind: each(runs[kind], lambda run: run.node_s + run.control_s) for kind in KINDS}
    twice = each(doubled, lambda run: run.node_s + run.control_s)
    asked = Cost(client["lookup"], node["lookup"])
    # A fetch and a store begin with a lookup.
    fetch, store = (
        Cost(client[kind] - asked.client_s, node[kind] - asked.node_s)
        for kind in ("fetch", "store")
    )
    return {
        "lookup": asdict(asked),
        "fetch": asdict(fetch),
        "store": asdict(store),
        "replicate_s": twice - node["store"],
        "idle_s": idle_s,
        "spread": spread(runs["fetch"]),
    }


def spread(runs: Sequence[Run]) -> list[float]:
    """Return quantiles of the operations' CPU time, normalized to a mean of 1."""
    work = sorted(one for run in runs for one in run.work_s)
    at = [round((step + 0.5) * len(work) / _QUANTILES - 0.5) for step in range(_QUANTILES)]
    middle = mean(work[index] for index in at)
    return [round(work[index] / middle, 3) for index in at]


def compared(zones: int, shards: int, rounds: int, seconds: float) -> Measured:
    """Measure a real cluster's throughput under the simulation's workload."""
    with rig(zones, shards) as cluster:
        runs = [cluster.run("mixed", seconds) for _ in range(rounds)]
        cores = (os.cpu_count() or 1) - cluster.idle_s
    worked_s = sum(run.client_s + run.node_s + run.control_s for run in runs)
    throughput = cores * sum(run.operations for run in runs) / worked_s
    return Measured(nodes=zones * shards, workers=WORKERS, throughput=throughput)


def machine() -> str:
    """Describe this machine's CPU and Python version."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = [line.split(":", 1)[1].strip() for line in lines if line.startswith("model name")]
    model = models[0] if models else platform.machine()
    return f"{os.cpu_count()} cores of {model}, Python {platform.python_version()}"


def write(path: Path, found: Mapping[str, Any]) -> None:
    """Save the results so far."""
    path.write_text(json.dumps(found, indent=1) + "\n")


def main() -> None:
    """Run the calibration and write the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each round")
    parser.add_argument(
        "--compare", action="store_true", help="keep the costs; measure only the reference clusters"
    )
    parser.add_argument("--out", type=Path, default=FILE)
    given = parser.parse_args()
    found: dict[str, Any] = {"machine": machine()}
    if given.compare:
        found = json.loads(given.out.read_text())
    else:
        found |= costs(given.rounds, given.seconds)
    found["measured"] = []
    write(given.out, found)
    for shape in SHAPES:
        found["measured"].append(asdict(compared(*shape, given.rounds, given.seconds)))
        write(given.out, found)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
