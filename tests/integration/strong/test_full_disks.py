"""A write that shrinks a strong value frees space, so full disks take it."""

import asyncio
import random
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.consensus.machines.command import Kind, Proposal
from kvorum.consensus.machines.shard.commands import Condition, NamedPut
from kvorum.core.errors import ArenaFullError
from kvorum.node.member.groups.replica import ReplicaGroup
from kvorum.node.member.strong import garbage_collection, named_values
from kvorum.node.member.strong.garbage_collection import PayloadCollector
from kvorum.node.member.strong.named_values import ValueName
from kvorum.node.member.strong.store import payload_store
from tests.integration.strong.zones import NAMESPACE, Zones
from tests.integration.support.settling import eventually_async
from tests.unit.full_disk import FullDisk

KIB = 1 << 10
NAME = ValueName(NAMESPACE, "registry", 5)
VALUE = random.Random(3).randbytes(100 * KIB)


async def put(zone, size_bytes):
    value = memoryview(VALUE[:size_bytes])
    return await zone.tier.named_values.put(NAME, value, (Condition.OVERWRITE, 0), 0, 60.0)


async def test_a_large_value_shrinks_more_often_than_the_ballast_holds_it(tmp_path, monkeypatch):
    monkeypatch.setattr(garbage_collection, "DISCARD_S", 0.0)
    monkeypatch.setattr(named_values, "_FREEING_S", 60.0)
    monkeypatch.setattr(payload_store, "_FREE_SPACE_S", 0.0)
    monkeypatch.setattr(payload_store, "_BALLAST_BYTES_MAX", 300 * KIB)
    monkeypatch.setattr("kvorum.node.member.strong.store.segments.STEP_GRANULES", 1)
    disk = FullDisk(tmp_path, monkeypatch)
    async with Zones(tmp_path, count=1) as zones:
        zone = zones[0]
        discarding = asyncio.create_task(PayloadCollector(zone.context).discard_refused())
        await put(zone, 99 * KIB)
        disk.fill()
        for size_bytes in (99 * KIB, 100 * KIB):
            with pytest.raises(ArenaFullError):
                await put(zone, size_bytes)
        for size_bytes in range(98 * KIB, 90 * KIB, -KIB):
            assert (await put(zone, size_bytes)).applied
        await eventually_async(lambda: len(zone.store) == 1)
        discarding.cancel()
        values = zone.tier.named_values
        assert await values.load(values.find(NAME), 60.0) == VALUE[: 91 * KIB]


async def test_a_leader_with_full_disks_takes_only_a_value_that_shrinks(tmp_path):
    def command(name, value):
        return Proposal().command(Kind.PUT_NAMED, NamedPut(1, 7, 1, 5, name, value).encode())

    async with Zones(tmp_path, count=1) as zones:
        await put(zones[0], 3)
        consensus = mock.Mock(propose=mock.AsyncMock())
        consensus.status.return_value = SimpleNamespace(applied_index=0)
        group = ReplicaGroup("shard-0", consensus, zones.log.machines[0], mock.Mock())
        group.full_disks = ["a"]
        await group.propose(command(NAME.name, b"12"), 60.0)
        for refused in (command(NAME.name, b"123"), command("other", b"1")):
            with pytest.raises(ArenaFullError):
                await group.propose(refused, 60.0)
