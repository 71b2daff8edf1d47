"""Differential fuzzing of the C module: `python -m tests.fuzz --frames N --seed S`."""

from __future__ import annotations

import argparse

from kvorum import native
from tests.fuzz.frames import run

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--frames", type=int, default=10_000_000)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()
if not native.ENABLED:
    parser.error(f"the native module is not in use: {native.DESCRIPTION}")
for (name, outcome), count in sorted(run(args.seed, args.frames).items()):
    print(f"{name:<14} {outcome:<9} {count:>11,}")  # noqa: T201  # a script
print(f"{args.frames:,} frames, seed {args.seed}: no difference")  # noqa: T201  # a script
