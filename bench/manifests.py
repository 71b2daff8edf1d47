"""Measures a node's resident memory per strong block and its restart time.

    python -m bench.manifests [--blocks 1000000] [--folder DIR] [--json]

Stores tiny blocks on a single node, then kills and restarts it. The restart ends with the first
successful linearizable read. Memory is that of the control process, which holds the manifests and
the payload index; the arena is excluded.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path
from typing import Final

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, NamespacePolicy
from kvorum.tools.bench.clients.kvorum import BLOCK_TOKENS, FINGERPRINT
from tests import machine_lock

CALL_BLOCKS: Final = 512
_START_S: Final = 120.0
_WARM_UP_CALLS: Final = 20


def resident_bytes(pid: int) -> int:
    """Return a process's anonymous resident memory, which excludes the arena."""
    status = Path(f"/proc/{pid}/status").read_text()
    (line,) = (line for line in status.splitlines() if line.startswith("RssAnon:"))
    return int(line.split()[1]) * 1024


def _tokens(number: int) -> list[int]:
    return [number] * BLOCK_TOKENS + [0] * BLOCK_TOKENS * (CALL_BLOCKS - 1)


def _client(cluster: LocalCluster) -> Client:
    policy = NamespacePolicy(tier="strong")
    client = Client(cluster.endpoints, namespace="bench", fingerprint=FINGERPRINT, policy=policy)
    client.connect(_START_S)
    return client


def _fill(client: Client, calls: int) -> None:
    for number in range(calls):
        result = client.store(_tokens(number), [b"%d" % number] * CALL_BLOCKS, deadline_s=30.0)
        if not result:
            raise RuntimeError(f"store failed: {result.errors}")


def measure(blocks: int, folder: Path) -> dict[str, float]:
    """Fill a node, kill it, and start it again."""
    settings = LocalSettings(
        zones=1, memory_bytes=64 << 20, directory=folder, drain_s=0.0, start_s=_START_S
    )
    calls = blocks // CALL_BLOCKS
    with LocalCluster(settings) as cluster:
        name = cluster.members[0].name
        with _client(cluster) as client:
            _fill(client, _WARM_UP_CALLS)
            before = resident_bytes(cluster.process(name).pid or 0)
            start = time.monotonic()
            _fill(client, calls)
            filled_s = time.monotonic() - start
            stored = (calls - _WARM_UP_CALLS) * CALL_BLOCKS
            grown = resident_bytes(cluster.process(name).pid or 0) - before
        cluster.process(name).kill()
        start = time.monotonic()
        cluster.restart(name)
        with _client(cluster) as client:
            while not client.lookup(_tokens(calls - 1)).tokens:
                time.sleep(0.05)
            restart_s = time.monotonic() - start
            again = resident_bytes(cluster.process(name).pid or 0)
    return {
        "blocks": calls * CALL_BLOCKS,
        "bytes_each": grown / stored,
        "bytes_each_restarted": (again - before) / stored,
        "fill_s": filled_s,
        "restart_s": restart_s,
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        description="Measure memory per strong block and restart time."
    )
    parser.add_argument("--blocks", type=int, default=1_000_000)
    parser.add_argument("--folder", type=Path, default=None)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    if given.blocks < (least := (_WARM_UP_CALLS + 1) * CALL_BLOCKS):
        parser.error(f"--blocks must be at least {least}")
    with tempfile.TemporaryDirectory(dir=given.folder) as scratch:
        figures = measure(given.blocks, Path(scratch))
    if given.json:
        print(json.dumps(figures))
        return
    for name, value in figures.items():
        print(f"{name:<22} {value:,.2f}")


if __name__ == "__main__":
    machine_lock.acquire()
    main()
