"""A real node with a cold tier: more blocks than memory, a kill, and a restart that has them."""

from __future__ import annotations

import asyncio
import random
import signal
from pathlib import Path
from typing import Any

import pytest

from kvorum.v1 import common_pb2
from tests.integration.node.conftest import Process, node_process
from tests.integration.node.rig import MIB, Caller, Part, local_file, part, running, with_namespace
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

SIZE = 200_000


def blocks(count: int) -> list[Part]:
    return [part(bytes([number % 251]) * (SIZE + number)) for number in range(count)]


def flags(folder: Path) -> list[str]:
    sizes = ["--memory", "8MiB", "--cold-dir", str(folder), "--cold-max", "256MiB"]
    return [*sizes, "--eviction", "radix-lru"]  # a test has to know which blocks go


async def count(caller: Caller, name: str) -> int:
    return int((await caller.status()).counters[name])


async def reaches(caller: Caller, name: str, want: int) -> None:
    await eventually_async(lambda: count(caller, name), name, holds=lambda value: value >= want)


@pytest.mark.smoke
async def test_cold_blocks_are_served_after_a_kill_and_restart(tmp_path: Path) -> None:
    file, parts = local_file(), blocks(100)
    cold = tmp_path / "cold"
    with node_process(tmp_path, file, flags(cold)) as process:
        async with Caller(process.address) as caller:
            await caller.create()
            for start in range(0, 100, 5):
                await caller.put(parts[start : start + 5])
                if start > 20:
                    await reaches(caller, "cold_demotion_copied_blocks", start - 15)
            got = await caller.get_parts(parts[:3])  # long evicted
            assert [bytes(one.data) for one in got] == [one.data for one in parts[:3]]
            assert await count(caller, "cold_promotion_promoted_blocks") >= 3
            await caller.on_blocks("Delete", parts[:1])
            kept = await count(caller, "cold_records")  # demotion continues: there may be more
        process.end(signal.SIGKILL)
    with node_process(tmp_path, file, flags(cold)) as process:
        async with Caller(process.address) as caller:
            await caller.create()
            await reaches(caller, "cold_restored_records", kept)
            answers = [(await caller.get_parts([one]))[0] for one in parts]
            assert answers[0].miss == common_pb2.MISS_REASON_NEVER_STORED
            served = [one for one, answer in zip(parts, answers, strict=True) if not answer.miss]
            assert kept <= len(served) < len(parts)
            for one, answer in zip(parts, answers, strict=True):
                assert answer.miss or bytes(answer.data) == one.data
        assert process.end() == 0
        assert "Traceback" not in process.log.read_text()


async def test_blocks_demoted_before_replication_are_still_replicated(tmp_path: Path) -> None:
    """Method: store more than memory holds while the peer is away; each block gets a cold copy."""
    file = with_namespace(local_file(2), 2)
    first, second = (member.name for member in file.map.members)
    cold: dict[str, Any] = {"cold_dir": str(tmp_path), "cold_max": 64 * MIB}
    async with (
        running(file, [first], memory=8 * MIB, **cold) as [node],
        Caller(node.address) as caller,
    ):
        parts = [part(bytes([number]) * MIB) for number in range(12)]
        for number, one in enumerate(parts):
            await caller.put([one])
            await reaches(caller, "cold_demotion_copied_blocks", number - 4)
        assert await count(caller, "chilled_blocks") > 0
        async with (
            running(file, [second], memory=32 * MIB) as [peer],
            Caller(peer.address) as other,
        ):
            await reaches(other, "replica_blocks", len(parts))
            got = await other.get_parts(parts)
            assert [bytes(one.data) for one in got] == [one.data for one in parts]


async def store_until_killed(
    process: Process, parts: list[Part], after_s: float, *, is_first: bool
) -> None:
    """Store blocks without a pause, and kill the node in the middle of it."""

    async def store(caller: Caller) -> None:
        for start in range(0, len(parts), 5):
            await caller.put(parts[start : start + 5])

    async with Caller(process.address) as caller:
        await caller.create()
        storing = asyncio.create_task(store(caller))
        if is_first:
            await reaches(caller, "cold_demotion_copied_blocks", 1)
        await asyncio.wait((storing,), timeout=after_s)
        process.end(signal.SIGKILL)
        await asyncio.gather(storing, return_exceptions=True)


async def kill_often(folder: Path, rounds: int, seed: int) -> None:
    """Kill a node again and again; what it serves after each start is right, byte for byte."""
    rng, file, parts, served = random.Random(seed), local_file(), blocks(200), 0
    sizes = ["--memory", "8MiB", "--cold-dir", str(folder / "cold"), "--cold-max", "64MiB"]
    for turn in range(rounds):
        with node_process(folder, file, sizes) as process:
            async with Caller(process.address) as caller:
                await caller.create()
                if turn:
                    await reaches(caller, "cold_restored_records", 1)
                answers = [(await caller.get_parts([one]))[0] for one in parts]
            for one, answer in zip(parts, answers, strict=True):
                assert answer.miss or bytes(answer.data) == one.data
            served += sum(not answer.miss for answer in answers)
            shuffled, after_s = rng.sample(parts, len(parts)), rng.uniform(0.0, 1.5)
            await store_until_killed(process, shuffled, after_s, is_first=not turn)
            assert "Traceback" not in process.log.read_text()
    assert served


async def test_a_node_that_is_killed_while_it_writes_serves_only_whole_blocks(
    tmp_path: Path,
) -> None:
    """Goal: whatever the moment, with the default policy, a restart serves nothing that is wrong.

    Method: store more than memory and cold tier hold, kill, start again, read everything.
    """
    await kill_often(tmp_path, rounds=2, seed=random.randrange(1 << 30))


@pytest.mark.timeout(600)
@pytest.mark.release
async def test_a_node_survives_many_kills(tmp_path: Path) -> None:
    await kill_often(tmp_path, rounds=6, seed=20_261_201)
