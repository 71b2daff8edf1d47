"""Checks the predicted gain of twice the memory: `python -m bench.doubling --trace FILE`.

It replays a trace on hosts with the default eviction policy, and gives their changes to the
directory's real history. Each size is then replayed again at twice the size. See bench/README.md.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import click
import numpy as np

from bench.prefix_tree import Trace, coarsen, load, runs, working_set
from kvorum.node.engine.eviction.registry import POLICIES
from kvorum.node.engine.settings import DEFAULT_EVICTION
from kvorum.placement.hosts.block_history import BlockHistory
from kvorum.tools.plan.simulation import Cache, merge_extensions
from kvorum.tools.text import Table
from tests import machine_lock

_CELLS_PER_BLOCK = 1 / 4
"""As in a directory that is full, which is the worst case."""


class _Lengths(list[int]):
    """The cached blocks of each run, which reports their changes."""

    on_change: Callable[[int, int, int], None]

    def __setitem__(self, run: int, blocks: int) -> None:  # type: ignore[override]  # no slice is set
        self.on_change(run, self[run], blocks)
        super().__setitem__(run, blocks)


def replay(trace: Trace, capacity: int, hosts: int, cells: int) -> dict[str, float]:
    """Return shares of all blocks. Requests go to random hosts, which copy what others have."""
    tree, history, counts = merge_extensions(runs(trace)), BlockHistory(cells), Counter[str]()
    generator, router = np.random.default_rng(0), random.Random(0)  # no secret
    ids = [generator.integers(1 << 64, size=blocks, dtype=np.uint64) for blocks in tree.length]
    caches = [Cache(tree, capacity // hosts, POLICIES[DEFAULT_EVICTION]()) for _ in range(hosts)]
    ever_stored = [0] * len(ids)

    def on_change(run: int, before: int, after: int) -> None:
        if after > before:
            history.add(ids[run][before:after])
        elif after < before:
            history.remove(ids[run][after:before], min(sum(x.used for x in caches), capacity))

    held = [_Lengths(ever_stored) for _ in caches]
    for cache, lengths in zip(caches, held, strict=True):
        lengths.on_change = on_change
        cache._present = lengths  # noqa: SLF001  # to observe it

    for leaf, reach, now_ms in zip(tree.leaf, tree.reach, trace.ts_ms.tolist(), strict=True):
        missing, run = [], leaf
        while run >= 0:
            wanted = min(reach - tree.start[run], tree.length[run])
            found = min(max(lengths[run] for lengths in held), wanted)
            missing.append(ids[run][found:wanted])
            counts["hits"] += found
            counts["truth"] += min(ever_stored[run], wanted) - found
            ever_stored[run] = max(ever_stored[run], wanted)
            run = tree.parent[run]
        if leaf >= 0:
            loss = history.recall(np.concatenate(missing[::-1]))
            counts.update(evicted=loss.blocks, predicted=loss.recent_blocks)
            router.choice(caches).request(leaf, reach, now_ms)
    names = ("hits", "evicted", "truth", "predicted")
    return {name: counts[name] / sum(tree.reach) for name in names}


@click.command()
@click.option("--trace", "path", type=click.Path(exists=True, path_type=Path), required=True)
@click.option("--coarsen", "factor", type=click.IntRange(1), default=1, help="Blocks to merge.")
@click.option("--hosts", type=click.IntRange(1), default=1)
@click.option("--size", type=float, default=0.25, help="The least, in percent of the working set.")
@click.option("--doublings", type=click.IntRange(1), default=5)
def main(path: Path, factor: int, hosts: int, size: float, doublings: int) -> None:
    """Compare the account's evicted tokens with the truth, and its prediction with a rerun."""
    trace = coarsen(load(path), factor)
    capacities = [int(working_set(trace) * size / 100) << at for at in range(doublings + 1)]
    found = [replay(trace, x, hosts, int(x * _CELLS_PER_BLOCK)) for x in capacities]
    rows = []
    for at, (one, doubled) in enumerate(pairwise(found)):
        shares = (*one.values(), doubled["hits"] - one["hits"])
        rows.append((f"{size * 2**at:g}%", *(f"{share:.1%}" for share in shares)))
    columns = ("size", "hits", "evicted", "true", "predicted gain", "gain in the rerun")
    click.echo(Table("", columns, rows).plain())


if __name__ == "__main__":
    machine_lock.acquire()
    main()
