"""A mapping from before a second tenant never shows that tenant's blocks."""

import asyncio
import hashlib
import os
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from kvorum.core import limits
from kvorum.core.errors import OverloadedError
from kvorum.node.data import arena_replacement
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Pin
from kvorum.node.runtime.arena import Arena
from kvorum.system.memory.free_memory import FreeMemory
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.writes import IF_ABSENT, pack_put
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import MIB, item, map_arena, refused, running, wanted
from tests.unit.node.fake_node import OPAQUE, SPACE
from tests.unit.wire.packing import pack_frame

MEMORY = 4 * MIB
BLOCK_BYTES = 100_000
NEW_SESSION = b"\1" * limits.SESSION_TOKEN_BYTES


class Site:
    """A node whose first tenant has mapped the arena, and its control process's view of that."""

    def __init__(self, rig, first):
        self.rig, self.first = rig, first
        self.mapping = map_arena(first.files[0], MEMORY)
        arena = rig.fake_node.arena
        self.control = Arena(MEMORY, os.dup(arena.file), os.dup(arena.spare))

    async def put(self, client):
        data = os.urandom(BLOCK_BYTES)
        one = item(data)
        (error,) = refused(await self.rig.call(client.put, one, payload=data))
        return one, data, error

    async def get(self, client, one):
        return (await self.rig.call(client.get, wanted(one)))[0][1]

    async def add_tenant(self):
        """Return a connection of the new tenant."""
        rig, driver = self.rig, self.rig.fake_node.driver
        rig.server.tenants = (SPACE.tenant, "new")
        rig.server.check_tenants()
        record = NamespaceRecord(NamespaceId("new", SPACE.name), OPAQUE, Policy(2), 2)
        driver.apply(ApplyNamespace(record))
        rig.sessions.open(hashlib.sha256(NEW_SESSION).digest(), "new", driver.clock.now_ms() + 9999)
        client = await rig.client("unix", opened=False)
        assert (await rig.call(client.open, NEW_SESSION)).arena_bytes == 0
        return client

    async def switch(self):
        async with asyncio.timeout(30):
            await self.rig.replacement.wait_copied()
            self.control.switch_to_spare()
            await self.rig.replacement.finish()


@asynccontextmanager
async def mapped():
    async with running(MEMORY, tenants=(SPACE.tenant,)) as rig:
        assert rig.fake_node.arena.seal(writable=True)  # as on a host node
        site = Site(rig, await rig.client("unix"))
        try:
            yield site
        finally:
            site.control.close()
    rig.fake_node.arena.close()


@pytest.fixture
def set_free(monkeypatch):
    def set_bytes(size):
        free = [FreeMemory("cgroup", size, size, 0)]
        monkeypatch.setattr(arena_replacement, "free_memory", lambda: free)

    monkeypatch.setattr(arena_replacement, "_RELEASE_S", 0)
    monkeypatch.setattr(arena_replacement, "_RETRY_S", 0.01)
    return set_bytes


async def test_blocks_move_and_the_old_mapping_never_changes_again():
    async with mapped() as site:
        kept, data, _ = await site.put(site.first)
        new = await site.add_tenant()
        before = bytes(site.mapping)
        assert data in before
        assert site.first.socket.recv(1) == b""
        first = await site.rig.client("unix")
        assert await site.get(first, kept) == data
        assert (await site.put(new))[2] is OverloadedError
        await site.switch()
        secret, secret_data, error = await site.put(new)
        assert (error, await site.get(new, secret)) == (None, secret_data)
        assert await site.get(first, kept) == data
        assert bytes(site.mapping) == before
        for content in (data, secret_data):
            assert content in bytes(site.control.view(0, MEMORY))
            assert content in os.pread(site.rig.fake_node.arena.file, 2 * MEMORY, 0)


async def test_a_write_in_progress_is_copied_whole():
    async with mapped() as site:
        site.rig.server._settings = replace(site.rig.server._settings, tcp_copies=True)
        remote, data = await site.rig.client("tcp"), os.urandom(BLOCK_BYTES)
        one = item(data)
        body = pack_put([one], "rig", IF_ABSENT)
        head = pack_frame(
            Opcode.PUT, 9, body, handle=remote.handle, count=1, payload_bytes=len(data)
        )
        remote.socket.sendall(head + data[:1000])
        await eventually_async(lambda: site.rig.fake_node.open_grants)
        await site.add_tenant()
        await site.rig.replacement.wait(0.1)
        remote.socket.sendall(data[1000:])
        await site.rig.call(remote.receive)
        await site.switch()
        assert await site.get(remote, one) == data


async def test_what_the_free_memory_cannot_hold_twice_is_evicted(set_free):
    async with mapped() as site:
        stored = [await site.put(site.first) for _ in range(20)]
        set_free(MIB)
        await site.add_tenant()
        await site.switch()
        first = await site.rig.client("unix")
        kept = [await site.get(first, one) == data for one, data, _ in stored]
        assert sum(kept) == site.rig.fake_node.driver.engine.totals().blocks == 5


async def test_without_memory_for_the_pins_only_the_new_tenant_is_refused(set_free):
    async with mapped() as site:
        pinned, data, _ = await site.put(site.first)
        keys = (pinned.key,)
        site.rig.fake_node.driver.apply(Pin(SPACE, OPAQUE.digest(), keys, True))
        set_free(BLOCK_BYTES)
        new = await site.add_tenant()
        await eventually_async(lambda: site.rig.replacement.is_waiting)
        first = await site.rig.client("unix")
        assert [(await site.put(client))[2] for client in (first, new)] == [None, OverloadedError]
        set_free(MIB)
        await site.switch()
        assert (await site.put(new))[2] is None
        assert await site.get(first, pinned) == data
