"""Measures the engine's memory and CPU time per key.

    python -m bench.index [--json] [--keys N] [--size BYTES] [--chain BLOCKS] [--policy NAME]

Stores N single-part blocks in batches, then looks them up and reads them. Memory is reported as
Python allocations (tracemalloc) and as the resident memory of a fresh process that stores the same
blocks.
"""

from __future__ import annotations

import argparse
import gc
import hashlib
import json
import os
import statistics
import subprocess
import sys
import time
import tracemalloc
from collections.abc import Sequence
from typing import Any, Final

import psutil

from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import slot_of
from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import (
    ApplyNamespace,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    EndRead,
    Lookup,
    NamespaceId,
    NamespaceRecord,
    Policy,
    WriteItem,
)
from kvorum.node.runtime import process as runtime
from tests import machine_lock

BATCH: Final = 256
_ROUNDS: Final = 200
_SPACE: Final = NamespaceId("t", "index")
_ROOT: Final = bytes(64)
_PER_SEGMENT: Final = 16
_FINGERPRINT: Final = Fingerprint(
    model="m",
    weights_revision="r",
    tokenizer="t",
    adapter="none",
    kv_dtype="uint8",
    layout="opaque",
    layers=1,
    kv_heads=1,
    head_size=1,
    rope="none",
    tp_size=1,
    pp_size=1,
    cp_size=1,
    block_tokens=2048 // _PER_SEGMENT,
    codec_class="lossless",
)


def engine_of(keys: int, size: int, policy: str) -> Engine:
    """Return an engine with capacity for `keys` blocks."""
    page = 4096
    capacity = -(-keys * max(512, -(-size // 512) * 512) // page) * page
    settings = EngineSettings(
        capacity_bytes=capacity,
        eviction=policy,
        staged_bytes_max=capacity,
        index_bytes_max=1 << 50,
        history_blocks_max=0,
    )
    engine = Engine(settings)
    engine.handle(ApplyNamespace(NamespaceRecord(_SPACE, _FINGERPRINT, Policy(1), 1)), 0)
    return engine


def items_of(first: int, count: int, size: int, chain: int) -> list[WriteItem]:
    """Return `count` blocks starting at number `first`, in prompts of `chain` blocks."""
    items = []
    for number in range(first, first + count):
        place = number % chain
        key = _key(number)
        parent = _key(number - 1) if place else _ROOT
        slot = slot_of(_key(number - place % _PER_SEGMENT))
        crc = number.to_bytes(4, "little")
        items.append(WriteItem(key, parent, place, slot, 0, 1, (size,), crc))
    return items


def _key(number: int) -> bytes:
    return hashlib.sha3_512(number.to_bytes(8, "little")).digest()


def write(engine: Engine, items: Sequence[WriteItem], now_ms: int) -> float:
    """Store items in one batch; return the CPU seconds."""
    begin = BeginWriteBatch(_SPACE, _DIGEST, "w", Condition.IF_ABSENT, items)
    started = time.process_time()
    batch, _ = engine.handle(begin, now_ms)
    engine.handle(CommitWriteBatch(batch.grant_id, range(len(items))), now_ms)
    return time.process_time() - started


_DIGEST: Final = _FINGERPRINT.digest()


def fill(engine: Engine, keys: int, size: int, chain: int) -> None:
    """Store blocks 0 to `keys`."""
    for first in range(0, keys, BATCH):
        write(engine, items_of(first, min(BATCH, keys - first), size, chain), first)


def memory(keys: int, size: int, chain: int, policy: str) -> float:
    """Return the bytes that Python allocates for each key."""
    engine = engine_of(keys, size, policy)
    gc.collect()
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        fill(engine, keys, size, chain)
        gc.collect()
        return (tracemalloc.get_traced_memory()[0] - before) / keys
    finally:
        tracemalloc.stop()


def resident(keys: int, size: int, chain: int, policy: str) -> float:
    """Return the resident bytes per key. Call this in a fresh process."""
    engine = engine_of(keys, size, policy)
    gc.collect()
    before = psutil.Process().memory_info().rss
    fill(engine, keys, size, chain)
    return (psutil.Process().memory_info().rss - before) / keys


def resident_in_subprocess(arguments: argparse.Namespace) -> float:
    """Run `resident` in a subprocess with the malloc settings of a data process."""
    command = [sys.executable, "-m", "bench.index", "--resident", f"--keys={arguments.keys}"]
    command += [f"--size={arguments.size}", f"--chain={arguments.chain}"]
    command += [f"--policy={arguments.policy}"]
    env = {**os.environ, **runtime.malloc_environment()}
    done = subprocess.run(command, env=env, check=True, capture_output=True, text=True, timeout=600)
    return float(done.stdout)


def times(keys: int, size: int, chain: int, policy: str) -> dict[str, float]:
    """Return the median CPU time of each operation in µs per item, in batches of 256."""
    engine = engine_of(keys, size, policy)
    rounds = min(_ROUNDS, keys // BATCH // 2)
    fill(engine, keys - rounds * BATCH, size, chain)
    spent: dict[str, list[float]] = {"write": [], "lookup": [], "read": [], "write_full": []}
    for turn in range(rounds):
        first = keys - (rounds - turn) * BATCH
        spent["write"].append(write(engine, items_of(first, BATCH, size, chain), keys + turn))
    for turn in range(rounds):
        first = turn * (keys // rounds // BATCH) * BATCH
        wanted = tuple(_key(number) for number in range(first, first + BATCH))
        spent["lookup"].append(_lookup(engine, wanted, keys + turn))
        spent["read"].append(_read(engine, wanted, keys + turn))
    for turn in range(rounds):
        items = items_of(keys + turn * BATCH, BATCH, size, chain)
        spent["write_full"].append(write(engine, items, 10 * keys + turn))
    return {name: 1e6 * statistics.median(each) / BATCH for name, each in spent.items()}


def _lookup(engine: Engine, keys: tuple[bytes, ...], now_ms: int) -> float:
    event = Lookup(_SPACE, _DIGEST, keys, (True,) * len(keys), 0)
    started = time.process_time()
    reply, _ = engine.handle(event, now_ms)
    spent = time.process_time() - started
    assert reply.present == len(keys)
    return spent


def _read(engine: Engine, keys: Sequence[bytes], now_ms: int) -> float:
    event = BeginReadBatch(_SPACE, _DIGEST, [(key, 0, 0) for key in keys])
    started = time.process_time()
    batch, _ = engine.handle(event, now_ms)
    engine.handle(EndRead(batch.grant_id), now_ms)
    return time.process_time() - started


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.index", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--keys", type=int, default=1_000_000, help="blocks to store")
    parser.add_argument("--size", type=int, default=1024, help="bytes per block")
    parser.add_argument("--chain", type=int, default=1, help="blocks per prompt")
    parser.add_argument("--policy", default="learned", help="eviction policy")
    parser.add_argument("--resident", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    case = (arguments.keys, arguments.size, arguments.chain, arguments.policy)
    if arguments.resident:
        print(resident(*case))
        return
    result: dict[str, Any] = {
        "keys": arguments.keys,
        "chain": arguments.chain,
        "policy": arguments.policy,
        "allocated_bytes_per_key": memory(*case),
        "resident_bytes_per_key": resident_in_subprocess(arguments),
        **{f"{name}_us_per_item": each for name, each in times(*case).items()},
    }
    print(json.dumps(result) if arguments.json else _text(result))


def _text(result: dict[str, Any]) -> str:
    return "\n".join(
        f"{name:26} {value:.2f}" if isinstance(value, float) else f"{name:26} {value}"
        for name, value in result.items()
    )


if __name__ == "__main__":
    machine_lock.acquire()
    main()
