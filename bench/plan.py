"""Compares the hit ratios that `kvorum plan --log` assumes with a replay through real engines.

`python -m bench.plan --trace FILE` writes the trace as a log in Mooncake's format and reads it as
the plan does. The reference is `bench.cluster_replay`. See bench/README.md.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click
import numpy as np

from bench.cluster_replay import replay
from bench.prefix_tree import Trace, coarsen, load, working_set
from kvorum.core import limits
from kvorum.node.engine.settings import DEFAULT_EVICTION
from kvorum.tools.plan.reuse import Traffic, traffic_of_log
from tests import machine_lock

PERCENTS = (2.0, 10.0, 30.0)


class Row(NamedTuple):
    """Token hit ratios at one size, in percent of the working set."""

    percent: float
    lru: float
    planned: float
    replayed: float


def write_log(trace: Trace, path: Path) -> None:
    """Write a trace in Mooncake's format."""
    parents = trace.parent.tolist()
    columns = trace.leaf.tolist(), trace.ts_ms.tolist(), trace.input_tokens.tolist()
    with path.open("w", encoding="ascii") as file:
        for leaf, now_ms, tokens in zip(*columns, strict=True):
            ids, block = [], leaf
            while block >= 0:
                ids.append(block)
                block = parents[block]
            record = {"timestamp": now_ms, "input_length": tokens, "hash_ids": ids[::-1]}
            file.write(json.dumps(record) + "\n")


def compare(
    trace: Trace, traffic: Traffic, percents: Sequence[float] = PERCENTS, shards: int = 1
) -> Iterator[Row]:
    """Yield the planned and the replayed hit ratio at each size."""
    blocks = working_set(trace)
    for percent in percents:
        capacity = max(1, int(blocks * percent / 100))
        tokens = capacity * trace.block_tokens
        yield Row(
            percent,
            float(np.interp(tokens, *traffic.lru)),
            float(np.interp(tokens, *traffic.kvorum)),
            replay(trace, capacity, DEFAULT_EVICTION, shards).token_hit_ratio,
        )


@click.command()
@click.option("--trace", "path", type=click.Path(exists=True, path_type=Path), required=True)
@click.option(
    "--coarsen",
    "factor",
    type=click.IntRange(1),
    default=1,
    help="Merge this many blocks into one for the engines, which makes them faster.",
)
@click.option("--shards", type=click.IntRange(1, 64), default=1, show_default=True)
@click.option(
    "--size",
    "percents",
    multiple=True,
    type=click.FloatRange(0, 100, min_open=True),
    default=PERCENTS,
    help="Capacity in percent of the working set; repeatable.",
)
def main(path: Path, factor: int, shards: int, percents: tuple[float, ...]) -> None:
    """Compare the plan's hit ratios with those of the real engines."""
    try:
        trace = load(path)
    except (OSError, ValueError) as error:
        raise click.ClickException(str(error)) from error
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "trace.jsonl")
        write_log(trace, log)
        started = time.process_time()
        traffic = traffic_of_log(str(log), None, limits.BLOCK_TOKENS_DEFAULT)
        spent_s = time.process_time() - started
    print(f"The plan read {len(trace):,} requests in {spent_s:.1f} s of CPU.")
    print(f"{'size':>6}{'LRU':>9}{'planned':>9}{'replayed':>10}")
    for row in compare(coarsen(trace, factor), traffic, percents, shards):
        ratios = f"{row.lru:>9.3f}{row.planned:>9.3f}{row.replayed:>10.3f}"
        print(f"{row.percent:>5g}%{ratios}", flush=True)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
