"""Measures the cold tier's write rate, read rate and startup time.

    python -m bench.cold --folder DIR [--gib 2] [--block-kib 1024] [--json]

Writes blocks of one size to segment files, reopens the files and restores their index into an
engine, then reads and verifies every block. CPU time is reported next to wall time because it is
more stable on a busy machine.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import mmap
import random
import shutil
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvorum.cli.bench.clients.kvorum import FINGERPRINT
from kvorum.core.checksum import frame_checksums
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import (
    ApplyNamespace,
    ColdRows,
    NamespaceId,
    NamespaceRecord,
    Policy,
    ReplicaBlock,
    RestoreColdBatch,
)
from kvorum.node.tiers.cold.store import SegmentStore
from kvorum.node.tiers.settings import SegmentSettings

_GIB: Final = 1 << 30
_BATCH_BYTES: Final = 32 << 20
_READ_BYTES: Final = 4 << 20
_FRAMES: Final = 32
_SEGMENT: Final = blocks_per_segment(16)


def blocks(count: int, size: int) -> list[tuple[ReplicaBlock, list[memoryview]]]:
    """Return blocks that share one random payload, in 32 frames if the size is divisible by 32."""
    memory = memoryview(mmap.mmap(-1, size))
    memory[:] = random.randbytes(size)
    frames = _FRAMES if size % _FRAMES == 0 else 1
    sizes = (size // frames,) * frames
    first = ReplicaBlock(
        namespace=NamespaceId("default", "bench"),
        fingerprint_digest=FINGERPRINT.digest(),
        key=bytes(64),
        parent=bytes(64),
        index=0,
        slot=0,
        group=1,
        clock=1,
        stored_ms=1,
        overwrite=False,
        frame_sizes=(sizes,),
        frame_crc32c=(frame_checksums(memory, sizes),),
    )
    keys = [hashlib.sha3_512(number.to_bytes(8, "little")).digest() for number in range(count)]
    return [
        (
            replace(
                first,
                key=keys[number],
                parent=keys[number - 1],
                index=number % _SEGMENT,
                slot=slot_of(keys[number - number % _SEGMENT]),
            ),
            [memory],
        )
        for number in range(count)
    ]


def new_engine() -> Engine:
    """Return an engine with the benchmark's namespace."""
    engine = Engine(EngineSettings(capacity_bytes=_GIB, index_bytes_max=_GIB))
    record = NamespaceRecord(NamespaceId("default", "bench"), FINGERPRINT, Policy(1), 1)
    engine.handle(ApplyNamespace(record), 1)
    return engine


async def measure(directory: Path, size: int, total: int) -> dict[str, float]:
    """Write, restart and read; return rates in GB/s and the startup time in seconds."""
    settings = SegmentSettings(directory=directory, bytes_max=max(4 * total, 256 << 20))
    store = SegmentStore(settings, lambda: 1, lambda _: None)
    await store.start()
    work = blocks(total // size, size)
    step = max(_BATCH_BYTES // size, 1)
    begun, cpu = time.perf_counter(), time.process_time()
    handles: list[object] = []
    for start in range(0, len(work), step):
        handles += await store.write(work[start : start + step])
    written_s, written_cpu_s = time.perf_counter() - begun, time.process_time() - cpu
    await store.close()

    pieces: list[ColdRows] = []
    begun, cpu = time.perf_counter(), time.process_time()
    store = SegmentStore(settings, lambda: 1, lambda _: None)

    engine = new_engine()

    def offer(rows: ColdRows) -> list[bool]:
        answers, _ = engine.handle(RestoreColdBatch(rows), 2)
        pieces.append(rows)
        return answers

    await store.start()
    await store.restore(offer)
    start_s, start_cpu_s = time.perf_counter() - begun, time.process_time() - cpu
    found = [
        (handle, rows.block(position))
        for rows in pieces
        for position, handle in enumerate(rows.handles)
    ]
    if len(found) != len(work):
        raise SystemExit(f"restored {len(found)} blocks, expected {len(work)}")

    few = max(_READ_BYTES // size, 1)
    targets = [[memoryview(mmap.mmap(-1, size))] for _ in range(2 * few)]
    begun, cpu = time.perf_counter(), time.process_time()
    for start in range(0, len(found), 2 * few):
        both = [(*one, into) for one, into in zip(found[start:], targets, strict=False)]
        answers = await asyncio.gather(store.read(both[:few]), store.read(both[few:]))
        if any(answer is not None for one in answers for answer in one):
            raise SystemExit("failed to read a block back")
    read_s, read_cpu_s = time.perf_counter() - begun, time.process_time() - cpu
    is_direct = store.is_direct
    await store.close()
    gigabytes = len(work) * size / 1e9
    return {
        "block_bytes": size,
        "blocks": len(work),
        "is_direct": is_direct,
        "write_gb_s": gigabytes / written_s,
        "write_cpu_s_per_gb": written_cpu_s / gigabytes,
        "read_gb_s": gigabytes / read_s,
        "read_cpu_s_per_gb": read_cpu_s / gigabytes,
        "start_s": start_s,
        "start_cpu_s": start_cpu_s,
        "start_s_per_10_gib": start_s * 10 * _GIB / (len(work) * size),
        "start_cpu_s_per_10_gib": start_cpu_s * 10 * _GIB / (len(work) * size),
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, help="parent directory for the segment files")
    parser.add_argument("--gib", type=float, default=2.0)
    parser.add_argument("--block-kib", type=int, default=1024)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="kvorum-cold-", dir=args.folder))
    try:
        row = asyncio.run(measure(directory, args.block_kib << 10, int(args.gib * _GIB)))
    finally:
        shutil.rmtree(directory)
    if args.json:
        print(json.dumps({"rows": [row]}))
    else:
        for name, value in row.items():
            print(f"{name:20} {value:,.3f}" if isinstance(value, float) else f"{name:20} {value}")


if __name__ == "__main__":
    main()
