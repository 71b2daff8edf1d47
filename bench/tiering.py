"""Measures read latency in each tier of a real node, and the cold tier's effect on the hit ratio.

    python -m bench.tiering [--folder DIR] [--block-kib 1024] [--json]

Stores four times the arena, then reads hot blocks, encoded blocks (as in the warm tier; the client
decodes them) and cold blocks. It then runs Zipf-distributed reads on nodes with and without a cold
tier. Misses are stored again; the cost of recomputing them is not counted. The client verifies
every read.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

import numpy as np

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.bench.clients.kvorum import BLOCK_TOKENS, FINGERPRINT
from kvorum.client import Client, Fingerprint, NamespacePolicy
from tests import machine_lock

_MIB: Final = 1 << 20
_ARENA: Final = 64 * _MIB
_TIMES: Final = 4
_READS: Final = 1_000
_ZIPF: Final = 0.9
_CALL_S: Final = 30.0
_WAIT_S: Final = 60.0
_LAYERS: Final = 32
Tokens = np.ndarray[tuple[int, ...], np.dtype[np.uint32]]


def fingerprint(block_bytes: int, *, is_raw: bool) -> Fingerprint:
    """Return an opaque fingerprint, or a 32-layer bf16 one with blocks of `block_bytes`."""
    if is_raw:
        return FINGERPRINT
    heads = block_bytes // (2 * _LAYERS * BLOCK_TOKENS * 64 * 2)
    return replace(
        FINGERPRINT, kv_dtype="bfloat16", layout="LKHTD", layers=_LAYERS, kv_heads=heads,
        head_size=64,
    )  # fmt: skip


def prompts(count: int) -> list[Tokens]:
    """Return prompts of one block each."""
    tokens = np.arange(count * BLOCK_TOKENS, dtype=np.uint32).reshape(count, BLOCK_TOKENS)
    return list(tokens)


def payload(size: int) -> memoryview:
    """Return normally distributed bf16 values, which compress about as well as real KV."""
    numbers = np.random.default_rng(1).standard_normal(size // 2, np.float32)
    return memoryview((numbers.view(np.uint32) >> 16).astype(np.uint16).tobytes())


@contextmanager
def node(directory: str, *, is_raw: bool, size: int) -> Iterator[Client]:
    """Run one node, with a cold tier if `directory` is set, and yield its client."""
    flags: Mapping[str, str] = {"cold-dir": directory, "cold-max": "2GiB"} if directory else {}
    settings = LocalSettings(zones=1, memory_bytes=_ARENA, node_flags=flags)
    codec = "raw" if is_raw else "lossless"
    with (
        LocalCluster(settings) as cluster,
        Client(
            cluster.endpoints,
            namespace=f"tiers-{codec}",
            fingerprint=fingerprint(size, is_raw=is_raw),
            policy=NamespacePolicy(replicas=1, codec=codec),
        ) as client,
    ):
        client.connect()
        yield client


def counts(client: Client) -> Mapping[str, int]:
    """Return the node's counters."""
    [status] = client.status()
    return dict(status.counters)


def fill(client: Client, asked: Sequence[Tokens], data: memoryview) -> None:
    """Store blocks, pacing the writes so that demotion to the cold tier keeps up."""
    for number, tokens in enumerate(asked):
        if client.store(tokens, [data], deadline_s=_CALL_S).stored != 1:
            raise SystemExit(f"failed to store block {number}")
        due = number - _ARENA // data.nbytes // 2
        deadline = time.monotonic() + _WAIT_S
        while due > 0 and counts(client).get("cold_demotion_copied_blocks", due) < due:
            if time.monotonic() > deadline:
                raise SystemExit(
                    f"demotion to the cold tier did not catch up within {_WAIT_S:.0f} s"
                )
            time.sleep(0.005)


def read(client: Client, tokens: Tokens) -> float:
    """Read a block; return the latency in milliseconds, negated for a miss."""
    begun = time.perf_counter()
    hit = client.lookup(tokens, budget_s=_CALL_S, lease_s=0.0)
    found = bool(hit.blocks) and len(client.fetch(hit, deadline_s=_CALL_S).blocks) == 1
    spent = 1_000 * (time.perf_counter() - begun)
    return spent if found else -spent


def medians(client: Client, asked: Sequence[Tokens]) -> tuple[float, float]:
    """Read each block twice; return the median latencies of the first and second reads, in ms."""
    first, again = [], []
    for tokens in asked:
        first.append(read(client, tokens))
        again.append(read(client, tokens))
    return statistics.median(first), statistics.median(again)


def load(client: Client, asked: Sequence[Tokens], data: memoryview) -> dict[str, float]:
    """Read blocks with Zipf popularity and store each miss again."""
    weights = 1 / np.arange(1, len(asked) + 1) ** _ZIPF
    picks = np.random.default_rng(2).choice(len(asked), _READS, p=weights / weights.sum())
    before, spent, hits = counts(client), [], 0
    for pick in picks.tolist():
        took = read(client, asked[pick])
        hits += took >= 0
        if took < 0:
            client.store(asked[pick], [data], deadline_s=_CALL_S)
        spent.append(abs(took))
    after = counts(client)
    rows = {"hit_ratio": hits / _READS, "mean_read_ms": statistics.fmean(spent)}
    for name in ("cold_promotion_promoted_blocks", "evicted_blocks"):
        rows[name] = (after.get(name, 0) - before.get(name, 0)) / _READS
    return rows


def measure(directory: str, size: int) -> dict[str, Any]:
    """Return all results."""
    asked, data = prompts(_TIMES * _ARENA // size), payload(size)
    few = min(_ARENA // size // 4, 32)
    with node("", is_raw=False, size=size) as client:
        fill_few = asked[:few]
        for tokens in fill_few:
            client.store(tokens, [data], deadline_s=_CALL_S)
        _, encoded_ms = medians(client, fill_few)
    with node(directory, is_raw=True, size=size) as client:
        fill(client, asked, data)
        _, hot_ms = medians(client, asked[-few:])
        cold_ms, again_ms = medians(client, asked[:few])
        with_cold = load(client, asked, data)
    with node("", is_raw=True, size=size) as client:
        fill(client, asked, data)
        without = load(client, asked, data)
    return {
        "block_bytes": size,
        "arena_bytes": _ARENA,
        "blocks": len(asked),
        "hot_ms": hot_ms,
        "encoded_ms": encoded_ms,
        "cold_ms": cold_ms,
        "after_cold_ms": again_ms,
        "load_with_cold": with_cold,
        "load_without_cold": without,
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.tiering", description=__doc__)
    parser.add_argument("--folder", help="parent directory for the cold tier")
    parser.add_argument("--block-kib", type=int, default=1_024)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kvorum-tiers-", dir=arguments.folder) as directory:
        result = measure(directory, arguments.block_kib << 10)
    if arguments.json:
        print(json.dumps({"rows": [result]}))
        return
    for name, value in result.items():
        print(f"{name:20} {value:,.3f}" if isinstance(value, float) else f"{name:20} {value}")


if __name__ == "__main__":
    machine_lock.acquire()
    main()
