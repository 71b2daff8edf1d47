"""`python -m tests.sim.audits --seeds A:B`: compare the rules of removal with those of 0.6.0."""

import argparse
import functools
import math
import sys
from concurrent.futures import ProcessPoolExecutor

from tests import machine_lock
from tests.sim.__main__ import write
from tests.sim.audits.engine import LAYOUTS
from tests.sim.audits.world import simulate


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.sim.audits", description=__doc__)
    parser.add_argument("--seeds", default="0:100", metavar="A:B", help="from A up to B, or one")
    parser.add_argument("--layout", choices=LAYOUTS, action="append", help="default: all")
    arguments = parser.parse_args()
    first, _, end = arguments.seeds.partition(":")
    seeds = range(int(first), int(end) if end else int(first) + 1)
    machine_lock.acquire()
    violations = 0
    with ProcessPoolExecutor() as pool:
        for layout in arguments.layout or LAYOUTS:
            run = functools.partial(simulate, layout=layout)
            present = list(pool.map(run, seeds))
            released = list(pool.map(functools.partial(run, is_released=True), seeds))
            violations += sum(counts["wrong_rows_of_faulty_writers_loaded"] for counts in present)
            write(f"{layout:40}{'now':>12}{'0.6.0':>12}{'error':>12}")
            for name in sorted({name for counts in present + released for name in counts}):
                ours, theirs = ([counts[name] for counts in runs] for runs in (present, released))
                error = round(math.dist(ours, theirs))  # the standard error, if neither is better
                write(f"  {name:38}{sum(ours):12,}{sum(theirs):12,}{error:12,}")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
