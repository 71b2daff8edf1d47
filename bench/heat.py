"""Measures read imbalance under skewed prompt popularity, with and without a load-based plan.

    python -m bench.heat [--shards N] [--prompts N] [--reads N] [--seeds N] [--json]

Prompts have Zipf popularity and random slots. A plan is computed from the reads of one interval and
evaluated on a newly sampled interval. `before` and `after` are the reads of the busiest shard as a
multiple of the mean. A shard has one node per zone.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final

import numpy as np

from bench.load_planner import Floats, plan_by_load
from kvorum.cli.output import Table
from kvorum.core import limits
from kvorum.placement import SlotMap, apply

SKEWS: Final = (0.0, 0.6, 0.9, 1.0, 1.2)
PLANNED: Final = 1.1
"""Planning bound. It is below the target of 1.15 because load varies between intervals."""


@dataclass(frozen=True, slots=True)
class Row:
    """The worst result over all seeds for one skew.

    Attributes:
        skew: Zipf exponent.
        before: load of the busiest shard without a plan.
        after: load of the busiest shard with the plan.
        moved_slots: slots that change owner.
        readers: slot copies on additional shards.
        plan_s: CPU seconds spent planning.
    """

    skew: float
    before: float
    after: float
    moved_slots: int
    readers: int
    plan_s: float


def imbalance(slots: SlotMap, readers: Mapping[int, Sequence[int]], reads: Floats) -> float:
    """Return the load of the busiest shard as a multiple of the mean."""
    borne = np.zeros(max(slots.owners) + 1)
    owners = np.array(slots.owners)
    parts = np.ones(limits.SLOTS)
    for slot, shards in readers.items():
        parts[slot] += len(shards)
        borne[list(shards)] += reads[slot] / parts[slot]
    borne += np.bincount(owners, reads / parts, len(borne))
    return float(borne.max() / borne.mean())


def measure(skew: float, shards: int, prompts: int, reads: int, seed: int) -> Row:
    """Plan from one interval's reads and evaluate on the next interval."""
    rng = np.random.default_rng(seed)
    popularity = np.arange(1, prompts + 1.0) ** -skew
    rates = np.bincount(rng.integers(0, limits.SLOTS, prompts), popularity, limits.SLOTS)
    seen, then = (rng.poisson(rates / rates.sum() * reads).astype(np.float64) for _ in range(2))
    slots = SlotMap.even(shards)
    start = time.process_time()
    made = plan_by_load(slots, seen, dict.fromkeys(range(shards), 1.0), bound=PLANNED)
    plan_s = time.process_time() - start
    return Row(
        skew,
        imbalance(slots, {}, then),
        imbalance(apply(slots, made.moves), made.readers, then),
        len(made.moves),
        sum(map(len, made.readers.values())),
        plan_s,
    )


def worst(rows: Sequence[Row]) -> Row:
    """Return the maximum of each field."""
    values = [asdict(row) for row in rows]
    return Row(**{name: max(value[name] for value in values) for name in values[0]})


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--shards", type=int, default=170, help="170 shards in 3 zones are 510 nodes"
    )
    parser.add_argument("--prompts", type=int, default=1_000_000)
    parser.add_argument("--reads", type=int, default=5_000_000, help="reads per interval")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    rows = [
        worst(
            [measure(skew, given.shards, given.prompts, given.reads, s) for s in range(given.seeds)]
        )
        for skew in SKEWS
    ]
    if given.json:
        print(json.dumps({"rows": [asdict(row) for row in rows]}))
        return
    cells: list[tuple[str, ...]] = [
        (f"{r.skew:g}", f"{r.before:.2f}", f"{r.after:.3f}", f"{r.moved_slots}", f"{r.readers}",
         f"{r.plan_s:.2f} s")
        for r in rows
    ]  # fmt: skip
    names = ("skew", "before", "after", "moved slots", "readers", "plan")
    print(Table("Load of the busiest shard / mean", names, cells).plain())


if __name__ == "__main__":
    main()
