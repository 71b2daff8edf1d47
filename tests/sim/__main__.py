"""`python -m tests.sim --seeds A:B`: run seeds and print violations; exit with 1 if any."""

from __future__ import annotations

import argparse
import json
import sys
import time

from tests import machine_lock
from tests.sim.ablations import ABLATIONS
from tests.sim.engines import Choice
from tests.sim.sweep import Totals, described, sweep


def write(text: str) -> None:
    """Print a line at once: a long sweep is watched."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def main() -> int:
    """Parse, run, print."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seeds", default="0:100", metavar="A:B", help="from A up to B, or one")
    parser.add_argument("--voters", type=int, default=3, choices=(3, 5))
    engine = parser.add_mutually_exclusive_group()
    engine.add_argument("--ablate", default="", choices=("", *ABLATIONS), help="leave a fix out")
    engine.add_argument("--stock", action="store_true", help="the library as it comes")
    parser.add_argument("--machine", default="model", choices=("model", "shard"))
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--jobs", type=int, default=0, help="processes; 0 for one on each core")
    parser.add_argument("--first", action="store_true", help="stop at the first violating seed")
    parser.add_argument("--trace", type=int, default=40, metavar="N", help="events to print")
    options = parser.parse_args()
    machine_lock.acquire()
    first, _, end = options.seeds.partition(":")
    seeds = range(int(first), int(end) if end else int(first) + 1)
    choice = Choice(
        options.voters,
        is_stock=options.stock,
        is_shard=options.machine == "shard",
        ablate=options.ablate,
    )
    totals, began_s = Totals(), time.monotonic()
    for report in sweep(seeds, choice, options.jobs):
        totals.add(report)
        if report.violations and not options.json:
            write(described(report, options.trace))
        if report.violations and options.first:
            break
    totals.took_s = time.monotonic() - began_s
    found = totals.as_json()
    if options.json:
        write(json.dumps(found))
    else:
        broken = found.pop("violations")
        counts = " ".join(f"{name}={value}" for name, value in found.items())
        write(f"{counts} violations={len(broken)}")
    return 1 if totals.failed else 0


if __name__ == "__main__":
    sys.exit(main())
