"""A host's listings in real directories, while slots move and its blocks change between pages."""

import asyncio
import random
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.node.host.publisher import Publisher, _Outbox
from kvorum.node.ipc.host_messages import LocationChanges, TakeLocations
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.service.hosts.directory import HostDirectory
from kvorum.node.runtime.clock import Clock
from kvorum.placement.hosts.directory import (
    ENTRY_BYTES,
    IDS_MAX,
    Directory,
    location_slot,
    unpack_ids,
)
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from kvorum.v1 import host_pb2
from tests.unit.client.virtual import timed

HOST = host_pb2.Host(name="gpu")
MEMBERS = [Member(f"a{shard}", "a", shard, f"127.0.0.1:{7000 + shard}") for shard in range(3)]
PAGES, PAGE_IDS = 4, 25


@pytest.mark.parametrize("seed", range(5))
async def test_a_resize_keeps_the_locations_that_stay_and_leaves_no_others(seed):
    rng = random.Random(seed)
    ids = [rng.getrandbits(64) for _ in range(PAGES * PAGE_IDS)]
    registries = [HostRegistry(1 << 16, Clock()) for _ in MEMBERS]

    async def list_page(event):
        end = event.start + PAGE_IDS
        return ids[event.start : end], end if end < len(ids) else None

    async def call(member, call, _):
        node = SimpleNamespace(control=SimpleNamespace(hosts=registries[member.shard]))
        call.publish.host.CopyFrom(HOST)
        response = await HostDirectory(node, None, tls=False).publish(call.publish)
        return host_pb2.HostResult(publish=response)

    async def send():
        for member, outbox in publisher._outboxes.items():
            await publisher._send(member, outbox)

    def found():
        directories = [registry.directory for registry in registries]
        return {x for x in ids if directories[slots.owners[location_slot(x)]].holders(x)}

    slots = SlotMap.even(1)
    node, control = mock.Mock(**{"driver.apply": list_page}), mock.Mock(**{"map.slots": slots})
    publisher = Publisher(node, control, mock.Mock(call=call))
    for member, registry in zip(MEMBERS, registries, strict=True):
        registry.register(host_pb2.HostReport(host=HOST))
        publisher._outboxes[member] = _Outbox(next(publisher._listings))
    for _ in range(8):
        slots = SlotMap.even(rng.randint(1, 3))
        publisher.follow_slots(slots)
        for _ in range(rng.randint(1, 2 * PAGES)):
            at, new_id = rng.randrange(len(ids)), rng.getrandbits(64)
            publisher._distribute(LocationChanges([new_id], [ids[at]], [], has_overflowed=False))
            ids[at] = new_id
            before = found()
            await send()
            assert found() >= before
    for _ in range(2 * PAGES + 1):
        await send()
    assert found() == set(ids)
    assert sum(registry.directory.entries for registry in registries) == len(ids)
    assert [list(registry.listed) for registry in registries] == [[1]] * 3


def test_a_directory_requests_one_refill_once_it_has_room():
    rng, directory = random.Random(0), Directory(1_000 * ENTRY_BYTES)
    first, second = directory.open(), directory.open()
    for listing in first, second:
        directory.add(listing, [rng.getrandbits(64) for _ in range(600)])
        assert not directory.take_refill()
    directory.close(second)
    assert [directory.take_refill() for _ in range(2)] == [True, False]


@timed
async def test_an_idle_host_publishes_nothing_and_removals_wait_for_an_addition_or_a_poll():
    changes, sent, member = asyncio.Queue(), [], MEMBERS[0]

    async def apply(event):
        return await changes.get() if isinstance(event, TakeLocations) else ([], None)

    async def call(_member, call, _timeout_s):
        sent.append((unpack_ids(call.publish.added, ""), unpack_ids(call.publish.removed, "")))
        return host_pb2.HostResult(publish={"listing": call.publish.listing})

    async def published(added=(), removed=(), *, polls=False):
        sent.clear()
        changes.put_nowait(LocationChanges(list(added), list(removed), [], has_overflowed=False))
        await asyncio.sleep(60)
        if polls:
            publisher.check_listing(member, host_pb2.SyncResponse(listing=1))
            await asyncio.sleep(60)
        return [(list(added), list(removed)) for added, removed in sent]

    node, control = mock.Mock(**{"driver.apply": apply}), mock.Mock()
    control.map.slots = SlotMap.even(1)
    publisher = Publisher(node, control, mock.Mock(call=call))
    async with asyncio.TaskGroup() as group:
        tasks = [*map(group.create_task, (publisher.publish(member), publisher.collect()))]
        await published([1, 2, 3])
        assert await published(polls=True) == []
        assert await published(removed=[1]) == []
        assert await published([4]) == [([4], [1])]
        assert await published(removed=[2], polls=True) == [([], [2])]
        assert await published(removed=range(IDS_MAX)) != []
        for task in tasks:
            task.cancel()
