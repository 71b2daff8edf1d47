"""`python -m tests.chaos.calm`: without faults, no group may hold an election.

For some minutes, three zones stay idle or transfer blocks of the eventual tier at full rate
(`--bulk`). A term that grows indicates a spurious election, and the exit status is then 1.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path
from typing import Final

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, NamespacePolicy
from tests import failure_report, machine_lock
from tests.integration.support.values import OPAQUE

_MIB: Final = 1 << 20
_TIMEOUT_S: Final = 60.0
_BLOCKS: Final = 16
_PROMPTS: Final = 8


def main() -> int:
    """Parse, wait, print."""
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.calm", description=__doc__)
    parser.add_argument("--duration-s", type=float, default=600.0, metavar="N")
    parser.add_argument("--bulk", action="store_true", help="with clients that saturate the nodes")
    parser.add_argument("--workers", type=int, default=2, help="how many of them")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    machine_lock.acquire()
    with tempfile.TemporaryDirectory(prefix="kvorum-calm-") as folder:
        settings = LocalSettings(memory_bytes=512 * _MIB, directory=Path(folder))
        with LocalCluster(settings) as cluster:
            found = watched(cluster, options.duration_s, options.workers if options.bulk else 0)
    if options.json:
        sys.stdout.write(json.dumps(found) + "\n")
    else:
        sys.stdout.write("\n".join(f"{name}: {value}" for name, value in found.items()) + "\n")
    return 1 if found["elections"] else 0


def watched(cluster: LocalCluster, duration_s: float, workers: int) -> dict[str, object]:
    """Leave a cluster alone, or load it, for some seconds; return which terms grew."""
    context = multiprocessing.get_context("spawn")
    moved = context.Value("q", 0)
    with _client(cluster.endpoints, "watcher") as client:
        before = _settled(client)
        end = time.monotonic() + duration_s
        loads = [
            context.Process(target=load, args=(cluster.endpoints, at, duration_s, moved))
            for at in range(workers)
        ]
        for each in loads:
            each.start()
        time.sleep(max(end - time.monotonic(), 0.0))
        for each in loads:
            each.join(_TIMEOUT_S)
            if each.exitcode:
                raise RuntimeError(f"a worker ended with {each.exitcode}")
        after = _settled(client)
    return {
        "duration_s": duration_s,
        "workers": workers,
        "moved_gb": round(moved.value / 1e9, 1),
        "terms_before": before,
        "terms_after": after,
        "elections": sum(after[name] - before.get(name, 0) for name in after),
    }


def load(endpoints: Sequence[str], seed: int, duration_s: float, moved: Synchronized[int]) -> None:
    """Store and fetch blocks of 1 MiB for some seconds, as fast as it goes."""
    draw, end = random.Random(seed), time.monotonic() + duration_s
    with _client(endpoints, f"load-{seed}") as client:
        while time.monotonic() < end:
            tokens = [draw.randrange(_PROMPTS)] * (OPAQUE.block_tokens * _BLOCKS)
            hit = client.lookup(tokens)
            if hit:
                count = client.fetch(hit).tokens // OPAQUE.block_tokens
            else:
                data = [draw.randbytes(_MIB) for _ in range(_BLOCKS)]
                count = client.store(tokens, data).stored
            if draw.random() < 0.2:
                client.delete(tokens)
            with moved.get_lock():
                moved.value += count * _MIB


def _client(endpoints: Sequence[str], namespace: str) -> Client:
    client = Client(
        endpoints, namespace=namespace, fingerprint=OPAQUE, policy=NamespacePolicy(replicas=3)
    )
    client.connect(_TIMEOUT_S)
    return client


def _settled(client: Client) -> dict[str, int]:
    """Return the highest term of every group, once each has a leader."""
    end = time.monotonic() + _TIMEOUT_S
    while time.monotonic() < end:
        replicas = [replica for node in client.status() for replica in node.groups]
        led = {replica.group for replica in replicas if replica.role == "leader"}
        terms: dict[str, int] = {}
        for replica in replicas:
            terms[replica.group] = max(terms.get(replica.group, 0), replica.term)
        if led and led == set(terms):
            return terms
        time.sleep(0.2)
    raise RuntimeError("a group is without a leader")


if __name__ == "__main__":
    with failure_report.on_failure():
        sys.exit(main())
