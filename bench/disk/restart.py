"""Restarts a node whose disk holds millions of blocks with the index entries of a 70B model."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np
import psutil

from bench.disk.node import CALL_S, Row, counters, fingerprint, prompt, wait_for_disk, wait_until
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client
from kvorum.node.config import NodeConfig
from kvorum.node.control.memory_budget import bound_bytes
from kvorum.tools.engine.process import read_url
from kvorum.tools.local.ports import LOOPBACK, free_ports

# 80 frames, as one rank's 5 MiB block has, in 2,560 bytes.
_FINGERPRINT: Final = fingerprint("float8_e4m3fn", 80, 1, 1, 16)
_BLOCKS: Final = 250
_TOKENS: Final = 16 * _BLOCKS
_MEMORY_BYTES: Final = 256 << 20
_DISK_BYTES: Final = 16 << 40
_BACKLOG_BLOCKS: Final = 20_000
_SAMPLES: Final = 100
_KV: Final = np.random.default_rng(0).integers(0, 256, (80, 2, 1, _TOKENS, 1), np.uint8)


class Node:
    """A node with `cold_max` at 16 TiB.

    Attributes:
        prompts: how many it has stored.
    """

    def __init__(self, directory: Path) -> None:
        self.prompts = 0
        self._address = f"{LOOPBACK}:{free_ports(1)[0]}"
        self._config = NodeConfig(
            name="bench", memory=_MEMORY_BYTES, cold_dir=str(directory), cold_max=_DISK_BYTES
        )
        flags = {"cold-dir": str(directory), "cold-max": str(_DISK_BYTES)}
        flags["http-listen"] = self._address
        self.cluster = LocalCluster(
            LocalSettings(zones=1, memory_bytes=_MEMORY_BYTES, node_flags=flags, drain_s=30)
        )

    @contextlib.contextmanager
    def _client(self) -> Iterator[Client]:
        with Client(self.cluster.endpoints, namespace="disk", fingerprint=_FINGERPRINT) as client:
            client.connect(CALL_S)
            yield client

    def fill(self, blocks: int) -> None:
        """Store prompts until the node has that many blocks."""
        with self._client() as client:
            while self.prompts * _BLOCKS < blocks:
                client.store(prompt(self.prompts, _TOKENS), _KV, deadline_s=CALL_S)
                self.prompts += 1
                if self.prompts % 20 == 0:
                    wait_for_disk(client, _BACKLOG_BLOCKS)
            wait_for_disk(client)

    def restart(self) -> Row:
        """Restart the node, and fetch a sample of its prompts."""
        name, stopped_s = self.cluster.members[0].name, time.monotonic()
        self.cluster.shut_down([name])
        started_s = time.monotonic()
        self.cluster.restart(name)
        wait_until("the node is live", lambda: self._passes("/livez"))
        live_s, slowest_s = time.monotonic() - started_s, 0.0
        while not self._passes("/readyz"):
            probed_s = time.monotonic()
            if not self._passes("/livez"):
                raise SystemExit("the node failed its liveness check")
            slowest_s = max(slowest_s, time.monotonic() - probed_s)
            time.sleep(0.1)
        ready_s = time.monotonic() - started_s
        with self._client() as client:
            numbers = np.linspace(0, self.prompts - 1, _SAMPLES).astype(int).tolist()
            whole = sum(_is_whole(client, number) for number in numbers)
            restored = counters(client)["cold_restored_records"]
        return {
            "blocks": self.prompts * _BLOCKS,
            "restored": restored,
            "stop_s": round(started_s - stopped_s, 1),
            "live_s": round(live_s, 1),
            "ready_s": round(ready_s, 1),
            "slowest_probe_s": round(slowest_s, 3),
            "fetched_whole": whole / _SAMPLES,
            "peak_mib": self._peak_bytes(name) >> 20,
            "formula_mib": bound_bytes(self._config) >> 20,
        }

    def _passes(self, path: str) -> bool:
        try:
            read_url(f"http://{self._address}{path}")
        except OSError:
            return False
        return True

    def _peak_bytes(self, name: str) -> int:
        """Return the sum of the processes' peak resident memory, with the arena in each."""
        root, total = psutil.Process(self.cluster.process(name).pid), 0
        for process in (root, *root.children()):
            status = Path(f"/proc/{process.pid}/status").read_text()
            total += int(status.split("VmHWM:")[1].split()[0]) << 10
        return total


def _is_whole(client: Client, number: int) -> bool:
    hit, into = client.lookup(prompt(number, _TOKENS), budget_s=CALL_S), np.zeros_like(_KV)
    if hit.tokens:
        client.fetch(hit, into=into, deadline_s=CALL_S)
    return np.array_equal(into, _KV)


def measure(directory: Path, sizes: Sequence[int]) -> list[Row]:
    """Return the times and the memory of a restart at each number of blocks."""
    node, rows = Node(directory), []
    with node.cluster:
        for blocks in sizes:
            node.fill(blocks)
            rows.append(node.restart())
    return rows
