"""`python -m tests.sim.hosts --seeds A:B`: run seeds and print violations; exit with 1 if any."""

import argparse
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

from tests import machine_lock
from tests.sim.__main__ import write
from tests.sim.hosts.world import simulate


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.sim.hosts", description=__doc__)
    parser.add_argument("--seeds", default="0:2000", metavar="A:B", help="from A up to B, or one")
    first, _, end = parser.parse_args().seeds.partition(":")
    seeds = range(int(first), int(end) if end else int(first) + 1)
    machine_lock.acquire()
    totals = Counter(seeds=len(seeds), violations=0)
    with ProcessPoolExecutor() as pool:
        for counts, violation in pool.map(simulate, seeds, chunksize=10):
            totals.update(counts)
            if violation:
                totals["violations"] += 1
                write(violation)
    for name, count in sorted(totals.items()):
        write(f"{name}: {count}")
    return 1 if totals["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
