"""Resident memory under load: the arena and a bounded overhead, whatever the traffic."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import psutil
import pytest

from kvorum.core.errors import OverloadedError
from kvorum.node.control.memory_budget import CALL_BYTES, PROCESSES_BYTES
from kvorum.v1 import cache_pb2
from tests.integration.node.conftest import node_process
from tests.integration.node.rig import MIB, Caller, Part, part

ARENA = 32 * MIB
WORKERS = 32
SIZES = [[100] * 200, [4_096] * 100, [64 << 10] * 32, [MIB] * 3, [2 * MIB + 5] * 2, [7 * MIB]]


def node_bytes(pid: int) -> int:
    """Return what both processes of a node take, the arena that they share once."""
    control = psutil.Process(pid)
    data = [child.memory_info() for child in control.children()]
    return int(control.memory_info().rss + sum(one.rss - one.shared for one in data))


async def watch(pid: int, peaks: list[int]) -> None:
    """Sample what the node takes until cancelled."""
    while True:
        peaks.append(node_bytes(pid))
        await asyncio.sleep(0.02)


@pytest.mark.slow
@pytest.mark.release
async def test_memory_stays_bounded_while_32_workers_write_twenty_times_the_arena(
    tmp_path: Path,
) -> None:
    """Goal: the processes and the calls each keep to their term of the memory formula.

    Method: 32 workers, each in turn, store batches of mixed sizes and read what others stored,
    while the resident memory is sampled every 20 ms.
    """
    drawn = random.Random(13)
    data = drawn.randbytes(7 * MIB)
    known: list[Part] = []
    written = 0

    async def work(caller: Caller) -> None:
        nonlocal written
        while written < 20 * ARENA:
            parts = [part(data[:size]) for size in drawn.choice(SIZES)]
            try:
                results = await caller.put(parts)
                for one, result in zip(parts, results, strict=True):
                    if result.outcome == cache_pb2.PUT_OUTCOME_STORED:
                        written += len(one.data)
                        known.append(one)
                del known[:-300]
                wanted = drawn.sample(known, min(16, len(known)))
                if not wanted:
                    continue  # no store has succeeded yet
                for one, got in zip(wanted, await caller.get_parts(wanted), strict=True):
                    assert got.miss or got.data == one.data
            except OverloadedError:
                await asyncio.sleep(0.01)

    with node_process(tmp_path, flags=("--memory", f"{ARENA}")) as running:
        peaks = [node_bytes(running.popen.pid)]
        async with Caller(running.address) as caller, asyncio.TaskGroup() as group:
            await caller.create()
            watching = group.create_task(watch(running.popen.pid, peaks))
            async with asyncio.TaskGroup() as workers:
                for _ in range(WORKERS):
                    workers.create_task(work(caller))
            watching.cancel()
            state = await caller.status()
        assert state.counters["evicted_blocks"] > 0
        assert state.staged_bytes == 0
        assert peaks[0] >= ARENA, "the arena is resident from the start"
        mapped = Path(f"/proc/{running.popen.pid}/maps").read_text(encoding="utf-8")
        assert "grpc" in mapped
        assert "numpy" not in mapped, "the control process pays 20 MB for what only the other needs"
        assert peaks[0] - ARENA <= PROCESSES_BYTES
        assert max(peaks) - peaks[0] <= WORKERS * CALL_BYTES
