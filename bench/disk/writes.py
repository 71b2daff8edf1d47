"""Copies a full arena of Llama-3-8B blocks to one drive, in turns with fio."""

from __future__ import annotations

import asyncio
import json
import shutil
import statistics
import subprocess
import time
from pathlib import Path
from typing import Final

import numpy as np

from bench.disk.node import Row, wait_until
from kvorum.core.checksum import frame_checksums
from kvorum.core.keys import slot_of
from kvorum.node.engine.events.base import Condition, WriteItem
from kvorum.node.engine.events.blocks import BeginWriteBatch, CommitWriteBatch
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.settings import TieringSettings
from tests.unit.node.fake_node import OPAQUE, ROOT, SPACE
from tests.unit.node.tiers.tiered_driver import key, open_tiered

_BLOCK_BYTES: Final = 16 << 20
_FIO_ENGINES: Final = {
    "fio": ("--ioengine=psync",),
    "fio-queued": ("--ioengine=libaio", "--iodepth=4"),
}
_WAIT_S: Final = 600.0


def _fill(driver: Driver, blocks: int) -> None:
    data = np.random.default_rng(0).integers(0, 256, _BLOCK_BYTES, np.uint8).data
    frames = (_BLOCK_BYTES,)
    checksums = frame_checksums(data, frames)
    for number in range(blocks):
        item = WriteItem(key(number), ROOT, 0, slot_of(key(number)), 0, 1, frames, checksums)
        begin = BeginWriteBatch(SPACE, OPAQUE.digest(), "bench", Condition.IF_ABSENT, [item])
        grant, [span] = driver.apply(begin)
        driver.span(span.offset, span.size)[:] = data
        driver.apply(CommitWriteBatch(grant, [0]))


async def _kvorum(directory: Path, blocks: int, cold_bytes: int) -> float:
    """Return the seconds until a node's engine and tiers, in this process, have copied all."""
    memory_bytes = (blocks + 1) * _BLOCK_BYTES
    node = await open_tiered(
        directory, memory=memory_bytes, cold_bytes_max=cold_bytes, settings=TieringSettings()
    )
    try:
        # As a node does. Direct writes from small pages can be several times slower.
        arena = node.driver._arena  # noqa: SLF001  # a driver exposes only views of it
        arena.prefault()
        wait_until("the arena is resident", lambda: not arena.is_prefaulting)
        _fill(node.driver, blocks)  # it does not yield, so no block is written meanwhile
        started_s = time.perf_counter()
        async with asyncio.timeout(_WAIT_S):
            while node.driver.engine.unwritten_blocks:
                await (node.tiers.demoter.next_round() or asyncio.sleep(0.01))
        return time.perf_counter() - started_s
    finally:
        await node.tiers.close()


def _fio(directory: Path, blocks: int, engine: tuple[str, ...]) -> float:
    """Return the seconds in which fio writes and syncs as many blocks to a new file."""
    command = ["fio", "--name=disk", f"--directory={directory}", "--rw=write", "--direct=1"]
    command += [f"--bs={_BLOCK_BYTES}", f"--size={blocks * _BLOCK_BYTES}", "--end_fsync=1"]
    done = subprocess.run(
        [*command, *engine, "--output-format=json"], capture_output=True, check=True
    )
    return blocks * _BLOCK_BYTES / json.loads(done.stdout)["jobs"][0]["write"]["bw_bytes"]


def measure(directory: Path, blocks: int, rounds: int, cold_bytes: int) -> list[Row]:
    """Return each writer's median rate, and its median ratio to fio's within a round."""
    engines = _FIO_ENGINES if shutil.which("fio") else {}

    def write(name: str) -> float:
        folder = directory / name
        folder.mkdir()
        try:
            if name in engines:
                return _fio(folder, blocks, engines[name])
            return asyncio.run(_kvorum(folder, blocks, cold_bytes))
        finally:
            shutil.rmtree(folder)

    names = ["disk", *engines]
    results = [{name: write(name) for name in names} for _ in range(rounds)]

    def ratio(name: str, baseline: str) -> float | None:
        if baseline not in engines:
            return None
        return round(statistics.median(one[baseline] / one[name] for one in results), 2)

    return [
        {
            "writer": name,
            "gb_per_s": round(
                blocks * _BLOCK_BYTES / statistics.median(one[name] for one in results) / 1e9, 2
            ),
            "of_fio": ratio(name, "fio"),
            "of_fio_queued": ratio(name, "fio-queued"),
        }
        for name in names
    ]
