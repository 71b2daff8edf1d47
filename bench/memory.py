"""Checks that a node's memory stays within its configured size plus a fixed overhead.

    python -m bench.memory [--json] [--memory SIZE] [--times N] [--value-size SIZE] [--pinned SHARE]

Pins a share of the arena and writes N times its capacity, with one value size or a mix, while
sampling the resident memory of the node's processes. Every pinned block must be intact at the end.
"""

from __future__ import annotations

import argparse
import json
import secrets
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from bench.resident import resident_bytes
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, NamespacePolicy
from kvorum.core.errors import OverloadedError
from kvorum.core.parsing.values import parse_size
from kvorum.node.engine.memory.allocator import granule_bytes
from kvorum.tools.bench.clients.kvorum import BLOCK_TOKENS, FINGERPRINT
from kvorum.tools.bench.results import KIB, MIB
from kvorum.tools.text import format_size
from tests import machine_lock

REST_BYTES_MAX: Final = 150 * 1000 * 1000
_CALL_S: Final = 30.0
_SAMPLE_S: Final = 0.05
_KEY_BYTES: Final = 400
_INDEX_BYTES_MIN: Final = 48 * MIB
_STAGING_BYTES: Final = 64 * MIB
_CALL_BYTES: Final = 16 * MIB
_CALL_BLOCKS: Final = 512
_PINNED_SPARE: Final = 1.01
_RANDOM: Final = np.random.default_rng(1).bytes(32 * MIB)
_BATCHES: Final = (
    # (bytes per block, blocks per call)
    (1, 512),
    (4 * KIB, 512),
    (65 * KIB, 256),
    (MIB + 1, 16),
    (4 * MIB, 4),
    (16 * MIB, 1),
)
Tokens = np.ndarray[tuple[int, ...], np.dtype[np.uint32]]


@dataclass(slots=True)
class WriteStats:
    """Totals over all stores."""

    written_bytes: int = 0
    blocks: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    refused_s_max: float = 0.0


@dataclass(slots=True)
class PinnedChains:
    """The pinned chains, as (tokens, bytes per block)."""

    chains: list[tuple[Tokens, int]] = field(default_factory=list)
    arena_bytes: int = 0


def batches(capacity_bytes: int, value_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield (bytes per block, blocks per call) forever; a mix of sizes if `value_bytes` is 0.

    No block is larger than a quarter of the capacity.
    """
    usable: list[tuple[int, int]] = [one for one in _BATCHES if one[0] <= capacity_bytes // 4]
    if value_bytes:
        count = max(min(_CALL_BLOCKS, _CALL_BYTES // value_bytes), 1)
        usable = [(value_bytes, count)]
    while True:
        yield from usable


def values(size: int, count: int) -> list[memoryview]:
    """Return payloads that start at different offsets of the random data."""
    return [memoryview(_RANDOM)[index : index + size] for index in range(count)]


def store(client: Client, size: int, count: int, total: WriteStats) -> tuple[Tokens, int]:
    """Store a new chain; return its tokens and the number of blocks stored.

    `OverloadedError` is counted in `total`; any other error is raised.
    """
    tokens = np.frombuffer(secrets.token_bytes(4 * BLOCK_TOKENS * count), dtype=np.uint32)
    begun = time.perf_counter()
    result = client.store(tokens, values(size, count), deadline_s=_CALL_S)
    for error in result.errors:
        if not isinstance(error, OverloadedError):
            raise error
        total.refused[type(error).__name__] += 1
    if result.errors:
        total.refused_s_max = max(total.refused_s_max, time.perf_counter() - begun)
    total.written_bytes += size * result.stored
    total.blocks += result.stored
    return tokens, result.stored


def pin(client: Client, capacity_bytes: int, value_bytes: int, share: float) -> PinnedChains:
    """Store and pin chains until they fill about `share` of the arena."""
    pinned = PinnedChains()
    for size, most in batches(capacity_bytes, value_bytes):
        left = int(share * capacity_bytes) - pinned.arena_bytes
        count = min(most, left // granule_bytes(size))
        if not count:
            return pinned
        tokens, stored = store(client, size, count, WriteStats())
        if stored < count or client.pin(tokens) < count:
            raise SystemExit(f"failed to store and pin {count} blocks of {size} bytes")
        pinned.chains.append((tokens, size))
        pinned.arena_bytes += count * granule_bytes(size)
    raise AssertionError("unreachable: batches() is infinite")


def lost(client: Client, pinned: PinnedChains) -> int:
    """Return the number of pinned blocks that are missing or corrupt."""
    gone = 0
    for tokens, size in pinned.chains:
        count = len(tokens) // BLOCK_TOKENS
        hit = client.lookup(tokens, budget_s=_CALL_S)
        found = client.fetch(hit).blocks if hit.blocks else []
        wanted = values(size, count)
        gone += count - sum(a == b for a, b in zip(found, wanted, strict=False))
    return gone


@contextmanager
def sample_resident(pid: int) -> Iterator[list[int]]:
    """Sample a node's resident memory in the background; yield [initial, peak]."""
    samples = [resident_bytes(pid)] * 2
    done = threading.Event()

    def watch() -> None:
        while not done.wait(_SAMPLE_S):
            samples[1] = max(samples[1], resident_bytes(pid))

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield samples
    finally:
        done.set()
        thread.join()
        samples[1] = max(samples[1], resident_bytes(pid))


def measure(capacity_bytes: int, times: int, value_bytes: int, share: float) -> dict[str, Any]:
    """Run the workload on one node and return the results."""
    smallest = value_bytes or KIB
    index_bytes = max(capacity_bytes // granule_bytes(smallest) * _KEY_BYTES, _INDEX_BYTES_MIN)
    flags = {
        "index-max": str(index_bytes),
        "pinned-max": str(
            min(int(max(share, 0.5) * _PINNED_SPARE * capacity_bytes), capacity_bytes)
        ),
        "staging-max": str(_STAGING_BYTES),
    }
    settings = LocalSettings(zones=1, memory_bytes=capacity_bytes, node_flags=flags)
    with (
        LocalCluster(settings) as cluster,
        Client(
            cluster.endpoints,
            namespace="memory",
            fingerprint=FINGERPRINT,
            policy=NamespacePolicy(replicas=1),
        ) as client,
        sample_resident(_pid(cluster)) as resident,
    ):
        client.connect()
        pinned, total = pin(client, capacity_bytes, value_bytes, share), WriteStats()
        for size, count in batches(capacity_bytes, value_bytes):
            store(client, size, count, total)
            if total.written_bytes >= times * capacity_bytes:
                break
        [status] = client.status()
        missing = lost(client, pinned)
    configured = capacity_bytes + index_bytes + _STAGING_BYTES
    bound = configured + REST_BYTES_MAX
    return {
        "arena_bytes": capacity_bytes,
        "index_bytes_max": index_bytes,
        "staging_bytes_max": _STAGING_BYTES,
        "configured_bytes": configured,
        "value_bytes": value_bytes,
        "resident_bytes_at_start": resident[0],
        "resident_bytes_max": resident[1],
        "beside_arena_bytes": resident[1] - capacity_bytes,
        "bound_bytes": bound,
        "written_bytes": total.written_bytes,
        "blocks": total.blocks,
        "refused": sum(total.refused.values()),
        "refused_as": dict(total.refused),
        "refused_s_max": total.refused_s_max,
        "pinned_bytes": status.pinned_bytes,
        "pinned_lost": missing,
        "holds": resident[1] <= bound and not missing,
    }


def _pid(cluster: LocalCluster) -> int:
    pid = cluster.process(cluster.members[0].name).pid
    if pid is None:
        raise SystemExit("the node was not started")
    return pid


def main() -> None:
    """Run the benchmark; exit with 1 if memory exceeded the bound or a pinned block was lost."""
    parser = argparse.ArgumentParser(prog="python -m bench.memory", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--memory", default="256MiB", help="arena size")
    parser.add_argument("--times", type=int, default=20, help="multiple of the arena size to write")
    parser.add_argument("--value-size", default="", help="value size (default: a mix of sizes)")
    parser.add_argument(
        "--pinned", type=float, default=0.0, help="share of the arena to pin, up to 0.95"
    )
    arguments = parser.parse_args()
    if not 0.0 <= arguments.pinned <= 0.95:
        parser.error(f"--pinned must be between 0 and 0.95, got {arguments.pinned}")
    value_bytes = parse_size(arguments.value_size, "value-size") if arguments.value_size else 0
    capacity_bytes = parse_size(arguments.memory, "memory")
    if not 0 <= value_bytes <= capacity_bytes // 4:
        parser.error("--value-size must be at most a quarter of --memory")
    result = measure(capacity_bytes, arguments.times, value_bytes, arguments.pinned)
    print(json.dumps(result) if arguments.json else _text(result))
    sys.exit(0 if result["holds"] else 1)


def _text(result: dict[str, Any]) -> str:
    size = format_size
    return (
        f"wrote {size(result['written_bytes'])} in {result['blocks']} blocks into an arena of "
        f"{size(result['arena_bytes'])}, {result['refused']} refused\n"
        f"pinned: {size(result['pinned_bytes'])}, {result['pinned_lost']} blocks lost\n"
        f"resident memory: {size(result['resident_bytes_at_start'])} at the start, "
        f"{size(result['resident_bytes_max'])} at peak; configured "
        f"{size(result['configured_bytes'])}, allowed overhead {size(REST_BYTES_MAX)}: "
        f"{'OK' if result['holds'] else 'FAILED'}"
    )


if __name__ == "__main__":
    machine_lock.acquire()
    main()
