"""Measures cross-zone traffic and node load for a hot prompt, with and without hot-slot copies.

    python -m bench.hotslots [--shards N] [--seconds N] [--hot SHARE] [--json]

Runs a local three-zone cluster twice: with `spread_max` 0 and with the default. Blocks have one
replica. A client in each zone reads the hot prompt with probability --hot, and otherwise one of 100
others. Counting starts after `SETTLE_S`, once nodes have copied the hot slots and clients know
them. `near` is the share of bytes served from the reader's zone.
"""

from __future__ import annotations

import argparse
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final

import numpy as np

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.tools.bench.clients.kvorum import FINGERPRINT
from kvorum.tools.text import Table
from tests import machine_lock

SETTLE_S: Final = 20.0
PROMPTS: Final = 101
BLOCKS: Final = 8
BLOCK_BYTES: Final = 64 << 10
_CALL_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Row:
    """The result of one run.

    Attributes:
        spread: whether hot slots were copied to other zones and shards.
        reads: prompts read.
        missed: reads that returned less than the whole prompt.
        near: share of bytes served from the reader's zone.
        far_bytes: cross-zone bytes per read, including copies between nodes.
        busiest: blocks that the busiest node served, as a multiple of the mean.
    """

    spread: bool
    reads: int
    missed: int
    near: float
    far_bytes: float
    busiest: float


@dataclass(slots=True)
class Reader:
    """One client and its counts since the warm-up ended."""

    zone: str
    client: Client
    reads: int = 0
    missed: int = 0

    def run(self, hot: float, begin: float, end: float) -> Counter[str]:
        """Read until `end`; return the bytes fetched since `begin`, by zone."""
        rng = random.Random(self.zone)
        before: Counter[str] | None = None
        while (now := time.monotonic()) < end:
            if before is None and now >= begin:
                before, self.reads, self.missed = self._bytes(), 0, 0
            number = 0 if rng.random() < hot else rng.randrange(1, PROMPTS)
            hit = self.client.lookup(prompt(number), budget_s=_CALL_S)
            fetched = self.client.fetch(hit, deadline_s=_CALL_S)
            self.reads += 1
            self.missed += fetched.tokens < len(prompt(number))
        return self._bytes() - (before or Counter())

    def _bytes(self) -> Counter[str]:
        return Counter(self.client.stats.fetched_bytes_by_zone)


def prompt(number: int) -> np.ndarray[Any, np.dtype[np.uint32]]:
    """Return the tokens of a prompt."""
    return np.full(BLOCKS * FINGERPRINT.block_tokens, number, np.uint32)


def measure(shards: int, hot: float, seconds: float, *, spread: bool) -> Row:
    """Start a cluster and measure reads from it."""
    flags: Mapping[str, str] = {} if spread else {"spread-max": "0"}
    with LocalCluster(LocalSettings(zones=3, shards=shards, node_flags=flags)) as cluster:
        readers = [
            Reader(
                zone,
                Client(
                    cluster.endpoints,
                    namespace="bench",
                    fingerprint=FINGERPRINT,
                    zone=zone,
                    policy=NamespacePolicy(replicas=1),
                    settings=ClientSettings(transport="tcp"),  # as between machines
                ),
            )
            for zone in "abc"
        ]
        try:
            return _read(readers, hot, seconds, spread=spread)
        finally:
            for reader in readers:
                reader.client.close()


def _read(readers: list[Reader], hot: float, seconds: float, *, spread: bool) -> Row:
    client = readers[0].client
    client.connect()
    for number in range(PROMPTS):
        client.store(prompt(number), [random.randbytes(BLOCK_BYTES)] * BLOCKS, deadline_s=_CALL_S)
    begin = time.monotonic() + SETTLE_S
    got: dict[str, Counter[str]] = {}

    def work(reader: Reader) -> None:
        got[reader.zone] = reader.run(hot, begin, begin + seconds)

    threads = [threading.Thread(target=work, args=(reader,)) for reader in readers]
    for thread in threads:
        thread.start()
    time.sleep(max(begin - time.monotonic(), 0.0))
    copied, before = _copied(client), _served(client)
    for thread in threads:
        thread.join()
    copied, served = _copied(client) - copied, _served(client) - before
    sent = sum(got.values(), Counter[str]())
    near = sum(got[zone][zone] for zone in got)
    reads = sum(reader.reads for reader in readers)
    return Row(
        spread,
        reads,
        sum(reader.missed for reader in readers),
        near / sent.total(),
        (sent.total() - near + copied) / reads,
        max(served.values()) * len(before) / served.total(),
    )


def _copied(client: Client) -> int:
    """Return the cross-zone bytes sent between nodes."""
    return sum(use.cross_zone_bytes for node in client.status() for use in node.namespaces)


def _served(client: Client) -> Counter[str]:
    """Return the blocks that each node has served."""
    return Counter({node.info.name: node.counters.get("read_hits", 0) for node in client.status()})


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--shards", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of the measurement")
    parser.add_argument("--hot", type=float, default=0.8, help="share of reads for the hot prompt")
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    rows = [
        measure(given.shards, given.hot, given.seconds, spread=spread) for spread in (False, True)
    ]
    if given.json:
        print(json.dumps({"rows": [asdict(row) for row in rows]}))
        return
    cells: list[tuple[str, ...]] = [
        (f"{r.spread}", f"{r.reads}", f"{r.missed}", f"{r.near:.1%}",
         f"{r.far_bytes / 1024:.0f} KiB", f"{r.busiest:.2f}")
        for r in rows
    ]  # fmt: skip
    names = ("spread", "reads", "missed", "near", "cross-zone per read", "busiest / mean")
    print(Table("One hot prompt", names, cells).plain())


if __name__ == "__main__":
    machine_lock.acquire()
    main()
