"""Measures store and fetch rates of a prompt's KV tensor per transport, with and without mTLS.

    python -m bench.tensors [--json] [--rounds 7]

`kvorum bench` moves contiguous buffers without TLS, but a real worker's blocks are strided runs of
one tensor and cross machines over TLS. This benchmark moves 2,048 tokens in the shape of
SmolLM2-135M: 16 blocks of 180 runs of 16 KiB, or 47 MB. The nodes and the client have one core
each. Rounds interleave the transports, and rates are medians.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np

from bench.certificates import Certificates
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.bench.clients.kvorum import FINGERPRINT
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.client.buffers.tensors import Array
from kvorum.core.layout import BlockLayout

MODEL: Final = replace(
    FINGERPRINT,
    kv_dtype="float16",
    layout="LKHTD",
    layers=30,
    kv_heads=3,
    head_size=64,
    block_tokens=128,
)
BLOCKS: Final = 16
_CALL_S: Final = 30.0


@contextmanager
def transport_clients() -> Iterator[dict[str, Client]]:
    """Start one node with TLS and one without; yield a client per transport, by name."""
    cores = sorted(os.sched_getaffinity(0))
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cores)
        certificates = Certificates(Path(folder))
        settings = LocalSettings(zones=1, memory_bytes=256 << 20, drain_s=0.0)
        os.sched_setaffinity(0, cores[-1:])
        plain = stack.enter_context(LocalCluster(settings))
        secure = stack.enter_context(LocalCluster(replace(settings, node_flags=certificates.flags)))
        os.sched_setaffinity(0, cores[:1])
        clients = {}
        for name in ("shm", "tcp", "grpc", "tcp+tls", "grpc+tls"):
            transport, _, tls = name.partition("+")
            clients[name] = client = Client(
                (secure if tls else plain).endpoints,
                namespace="bench",
                fingerprint=MODEL,
                tls=certificates.tls if tls else None,
                policy=NamespacePolicy(replicas=1),
                settings=ClientSettings(transport=transport),
            )
            stack.enter_context(client).connect(_CALL_S)
        yield clients


def move(client: Client, kv: Array, into: Array) -> tuple[float, float]:
    """Store a new prompt, fetch and compare it; return the GB/s of the store and of the fetch."""
    tokens = np.frombuffer(os.urandom(4 * BLOCKS * MODEL.block_tokens), np.uint32)
    into.fill(0)
    begun = time.perf_counter()
    stored = client.store(tokens, kv, deadline_s=_CALL_S)
    put_s = time.perf_counter() - begun
    hit = client.lookup(tokens, budget_s=_CALL_S, lease_s=0.0)
    begun = time.perf_counter()
    fetched = client.fetch(hit, into=into, deadline_s=_CALL_S)
    get_s = time.perf_counter() - begun
    if not np.array_equal(into.view(np.uint64), kv.view(np.uint64)):
        raise RuntimeError(
            f"fetched tensor differs from the stored one: {stored.errors} {fetched!r}"
        )
    client.delete(tokens)
    return kv.nbytes / put_s / 1e9, kv.nbytes / get_s / 1e9


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description="Measure KV tensor transfer rates per transport.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rounds", type=int, default=7)
    given = parser.parse_args()
    shape = BlockLayout.of(MODEL).sequence_shape(BLOCKS)
    kv = np.random.default_rng(0).integers(1 << 16, size=shape, dtype=np.uint16).view(np.float16)
    into = np.empty_like(kv)
    with transport_clients() as clients:
        _, *rounds = [
            {name: move(client, kv, into) for name, client in clients.items()}
            for _ in range(1 + given.rounds)
        ]
    rows = [
        {
            "path": name,
            "put_gb_s": round(median(one[name][0] for one in rounds), 2),
            "get_gb_s": round(median(one[name][1] for one in rounds), 2),
        }
        for name in clients
    ]
    if given.json:
        print(json.dumps({"rows": rows}))
        return
    print(f"{'path':<10}{'put GB/s':>10}{'get GB/s':>10}")
    for row in rows:
        print(f"{row['path']:<10}{row['put_gb_s']:>10.2f}{row['get_gb_s']:>10.2f}")


if __name__ == "__main__":
    main()
