"""With a disk, migration and refill send the blocks in use first and do not wait for the rest."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvorum.client import AsyncAdmin
from kvorum.core import limits
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.member.migration import eventual
from kvorum.node.member.replication.comparison import ReplicaComparer
from kvorum.node.member.server import Node
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.slots import SlotMap
from kvorum.v1 import cache_pb2
from tests.integration.node.rig import (
    MIB,
    OPAQUE,
    Caller,
    Part,
    local_file,
    part,
    running,
    with_namespace,
)
from tests.integration.support.settling import eventually_async

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TIMEOUT_S = 60.0
SPACE = NamespaceId("default", "ns")
BLOCKS = 128
BLOCK_BYTES = 128 << 10
"""The blocks are four times the arena."""


@asynccontextmanager
async def with_disk(
    file: ClusterFile,
    position: int,
    folder: Path,
    incarnation: int = 1_000,
    memory: int = 4 * MIB,
    disk_bytes: int = 256 * MIB,
) -> AsyncIterator[Node]:
    name = file.map.members[position].name
    disk: dict[str, Any] = {"cold_dir": str(folder / name), "cold_max": disk_bytes}
    settings = {"memory": memory, "eviction": "radix-lru", "repair_s": 0.5, **disk}
    async with running(file, [name], incarnation=incarnation, **settings) as [node]:
        yield node


async def counter(node: Node, name: str) -> int:
    return (await node._driver.status()).counters[name]


async def fill(node: Node, *peers: Node) -> list[Part]:
    """Store blocks no faster than the disks take them, oldest first."""
    parts = [part(bytes([number]) * BLOCK_BYTES) for number in range(BLOCKS)]
    async with Caller(node.address) as caller:
        caller.use()
        for stored, one in enumerate(parts, 1):
            await caller.put([one])
            for holder in (node, *peers) if stored % 4 == 0 else ():
                await eventually_async(
                    lambda at=holder: counter(at, "cold_demotion_copied_blocks"),
                    holds=lambda records, wanted=stored - 16: records >= wanted,
                )
    assert len(await held(node, parts)) == BLOCKS
    return parts


async def held(node: Node, parts: list[Part]) -> list[Part]:
    keys = tuple(one.key for one in parts)
    infos = await node._driver.apply(Stat(SPACE, OPAQUE.digest(), keys))
    return [one for one, info in zip(parts, infos, strict=True) if info.miss is None]


async def comes_to_hold(node: Node, parts: list[Part], count: int) -> None:
    await eventually_async(
        lambda: held(node, parts), holds=lambda found: len(found) == count, deadline_s=TIMEOUT_S
    )


async def becomes_ready(node: Node) -> None:
    await eventually_async(lambda: not node.health.checks().not_ready, deadline_s=TIMEOUT_S)


@pytest.fixture
def whole_comparisons(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Hold back every comparison of all blocks until the event is set."""
    allowed, missing = asyncio.Event(), ReplicaComparer.missing

    async def wait_first(*args: Any, **options: Any) -> AsyncIterator[Any]:
        if not options.get("in_use_only"):
            await allowed.wait()
        async for found in missing(*args, **options):
            yield found

    monkeypatch.setattr(ReplicaComparer, "missing", wait_first)
    return allowed


@asynccontextmanager
async def two_shards(folder: Path) -> AsyncIterator[tuple[Node, Node, AsyncAdmin]]:
    """Serve two shards of one node each. The first owns all slots."""
    file = with_namespace(local_file(1, 2), 1)
    file = replace(file, map=replace(file.map, slots=SlotMap((0,) * limits.SLOTS)))
    async with (
        with_disk(file, 0, folder) as source,
        with_disk(file, 1, folder, memory=32 * MIB) as target,
        AsyncAdmin([source.address], token=file.admin_token, timeout_s=30) as admin,
    ):
        await becomes_ready(source)
        await becomes_ready(target)
        yield source, target, admin


async def finish_plan(admin: AsyncAdmin) -> None:
    await eventually_async(
        admin.shards.moves, holds=lambda moves: moves.is_over, deadline_s=TIMEOUT_S, poll_s=0.2
    )


def owned_by(node: Node, parts: list[Part]) -> list[Part]:
    return [one for one in parts if node._served_slots.serves(one.ref.slot)]


@pytest.fixture(autouse=True)
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eventual, "GRACE_S", 0.1)


async def test_a_new_shard_takes_its_slots_before_the_unused_blocks_arrive(
    tmp_path: Path, whole_comparisons: asyncio.Event
) -> None:
    async with two_shards(tmp_path) as (source, target, admin):
        parts = await fill(source)
        looked_up, unused, latest = parts[:12], parts[12:80], parts[-8:]
        async with Caller(source.address) as caller:
            caller.use()
            for one in looked_up:
                request = cache_pb2.LookupRequest(
                    context=caller.context, namespace=caller.namespace, keys=[one.key]
                )
                await caller.call(caller.cache.Lookup, request)
        await admin.shards.rebalance(add=[1])
        await finish_plan(admin)
        in_use = owned_by(target, looked_up + latest)
        assert await held(target, in_use) == in_use
        assert not await held(target, unused)

        whole_comparisons.set()
        moved = owned_by(target, parts)
        await comes_to_hold(source, moved, 0)
        async with Caller(target.address) as caller:
            caller.use()
            for one in moved:
                [got] = await caller.get_parts([one])
                assert bytes(got.data) == one.data


async def test_a_shard_that_is_removed_moves_its_whole_disk_first(tmp_path: Path) -> None:
    async with two_shards(tmp_path) as (source, target, admin):
        parts = await fill(source)
        source._migration._cleanup.defer = lambda _: pytest.fail("blocks were left behind")
        await admin.shards.rebalance(add=[1], remove=[0])
        await finish_plan(admin)
        assert len(await held(target, parts)) == BLOCKS
        assert await counter(source, "cold_read_records") <= BLOCKS, "each block is read once"


async def test_a_node_with_an_empty_disk_is_ready_once_it_has_the_blocks_in_use(
    tmp_path: Path, whole_comparisons: asyncio.Event
) -> None:
    file = with_namespace(local_file(3), 3)
    async with with_disk(file, 0, tmp_path) as first, with_disk(file, 1, tmp_path) as second:
        async with with_disk(file, 2, tmp_path / "lost") as third:
            await becomes_ready(third)
            parts = await fill(first, second, third)
        async with with_disk(file, 2, tmp_path, 2_000, 32 * MIB) as third:
            await becomes_ready(third)
            assert len(await held(third, parts[-8:])) == 8
            assert not await held(third, parts[:64])
            whole_comparisons.set()
            await comes_to_hold(third, parts, BLOCKS)


async def test_a_restarted_node_receives_no_block_that_its_disk_has(tmp_path: Path) -> None:
    """Method: repair runs too, twice a second, and the restarted node has room for it."""
    file = with_namespace(local_file(2), 2)
    async with with_disk(file, 0, tmp_path, memory=32 * MIB) as first:
        async with with_disk(file, 1, tmp_path, memory=32 * MIB) as second:
            await becomes_ready(second)
            parts = await fill(first, second)
            await eventually_async(lambda: counter(second, "cold_records"), holds=BLOCKS.__eq__)
        async with with_disk(file, 1, tmp_path, 2_000, 32 * MIB) as second:
            await becomes_ready(second)
            assert len(await held(second, parts)) == BLOCKS
            assert await counter(second, "replica_blocks") == 0


async def test_a_full_disk_is_not_refilled_with_the_blocks_that_it_evicted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    file = with_namespace(local_file(2), 2)
    async with with_disk(file, 0, tmp_path) as first:
        async with with_disk(file, 1, tmp_path, disk_bytes=12 * MIB) as second:
            await becomes_ready(second)
            parts = await fill(first, second)
            await comes_to_hold(second, parts[-8:], 8)
        caplog.clear()
        async with with_disk(file, 1, tmp_path, 2_000, disk_bytes=12 * MIB) as second:
            sent = f"refill sent: peer={file.map.members[1].name}"
            await eventually_async(lambda: sent in caplog.text, deadline_s=TIMEOUT_S)
            assert f"{sent} blocks=0" in caplog.text
            await asyncio.sleep(2)  # several rounds of repair
            assert not await held(second, parts[:16])


async def test_repair_reaches_a_member_with_a_full_arena_and_room_on_its_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = with_namespace(local_file(2), 2)
    async with with_disk(file, 0, tmp_path) as first, with_disk(file, 1, tmp_path) as second:
        await becomes_ready(first)
        await becomes_ready(second)
        await fill(first, second)
        missed = [part(bytes([number]) * BLOCK_BYTES) for number in range(200, 212)]
        with monkeypatch.context() as patched:
            stream = first._replicator.streams[file.map.members[1].name]
            patched.setattr(stream, "offer", lambda _: None)
            async with Caller(first.address) as caller:
                await caller.put(missed)
            await asyncio.sleep(0.2)
            assert not await held(second, missed)
        await comes_to_hold(second, missed, len(missed))
