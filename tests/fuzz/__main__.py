"""Fuzzes the C module: `python -m tests.fuzz --frames N --connections N --seed S`."""

from __future__ import annotations

import argparse

from kvorum import native
from tests import machine_lock
from tests.fuzz import connections, frames

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--frames", type=int, default=10_000_000)
parser.add_argument("--connections", type=int, help="default: one for every 5,000 frames")
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()
if not native.ENABLED:
    parser.error(f"the native module is not in use: {native.DESCRIPTION}")
machine_lock.acquire()
for (name, outcome), count in sorted(frames.run(args.seed, args.frames).items()):
    print(f"{name:<14} {outcome:<9} {count:>11,}")  # noqa: T201  # a script
print(f"{args.frames:,} frames, seed {args.seed}: no difference")  # noqa: T201  # a script
total = args.frames // 5_000 if args.connections is None else args.connections
for outcome, count in sorted(connections.run(args.seed, total).items()):
    print(f"{outcome:<24} {count:>11,}")  # noqa: T201  # a script
print(f"{total:,} connections, seed {args.seed}: no wrong response")  # noqa: T201  # a script
