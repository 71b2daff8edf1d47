"""Running clients and edges follow a cluster that is bootstrapped again from the same file."""

from __future__ import annotations

import asyncio
import shutil
import time
from contextlib import AsyncExitStack
from pathlib import Path

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient, AsyncNamedValues, ClientSettings, NamespacePolicy
from kvorum.client.cluster import discovery, refresher
from kvorum.core.keys import named_slot
from tests.integration.cli.commands import call
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import OPAQUE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

FIRST, SECOND = "kvorum-a-0", "kvorum-a-1"
TIMEOUT_S = 60.0
PROMPTS = [np.full(OPAQUE.block_tokens, token, np.uint32) for token in range(24)]


@pytest.fixture
def site(monkeypatch, short_timers, tmp_path):  # noqa: ARG001  # the nodes inherit the timers
    """A cluster of one node. No timer lets its clients notice a rebuild."""
    monkeypatch.setattr(refresher, "_REFRESH_S", 3_600.0)
    monkeypatch.setattr(discovery, "_ROLLBACK_S", 3_600.0)
    settings = LocalSettings(zones=1, memory_bytes=32 << 20, drain_s=0.1, directory=tmp_path)
    with LocalCluster(settings) as cluster:
        yield cluster


async def run(site, *args):
    flag = f"--cluster={site.cluster_file}"
    called = await asyncio.to_thread(call, *args, flag, endpoints=site.endpoints[:1])
    assert called.code == 0, called


async def rebuild(site):
    site.kill(FIRST)
    shutil.rmtree(site.directory / "state" / FIRST)
    process = site.process(FIRST)
    process.start(await_readiness=True)
    await asyncio.to_thread(process.wait_ready, time.monotonic() + TIMEOUT_S)


async def connect(stack, site, tier="eventual", *, watches=True):
    policy = NamespacePolicy(tier=tier)
    settings = ClientSettings(call_deadline_s=15.0)
    client = AsyncClient(
        site.endpoints[:1], namespace=tier, fingerprint=OPAQUE, policy=policy, settings=settings
    )
    await stack.enter_async_context(client)
    await client.connect(TIMEOUT_S)
    if not watches:
        client.operations._refresher._watch_task.cancel()
    return client


async def switched(client, old):
    return await eventually_async(
        lambda: client.operations.meta, holds=lambda meta: meta and not meta.is_same_cluster(old)
    )


def mapped_arenas(pid):
    lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    return {line.split()[4] for line in lines if "kvorum-arena" in line}


def prompt_of(meta, shard):
    return next(one for one in PROMPTS if meta.map.shard_of(meta.chain(one).slot(0)) == shard)


@pytest.mark.parametrize("old_node", ["refuses", "hangs", "survives"])
async def test_any_contact_replaces_the_map_of_a_larger_cluster(site, tmp_path, old_node):
    """Method: each client has one kind of contact with the restored cluster."""
    site.add_shard()
    await run(site, "shards", "add", "1", "--wait")
    async with AsyncExitStack() as stack:
        idle = await connect(stack, site, "strong")
        clients = [await connect(stack, site, watches=False) for _ in range(4)]
        refreshing, probing, requesting, misrouted = clients
        waiting = await connect(stack, site, "strong", watches=False)
        old = refreshing.operations.meta
        await AsyncNamedValues(idle).put("name", b"value")
        await run(site, "backup", str(tmp_path / "backup"))
        if old_node == "refuses":
            site.kill(SECOND)
        elif old_node == "hangs":
            site.pause(SECOND)
        await rebuild(site)
        await run(site, "restore", str(tmp_path / "backup"))

        refreshing.operations._refresher._refresh_requested.set()
        probing.operations.health.record_stall(FIRST)
        await requesting.store(prompt_of(old, 0), [b"block"])
        if old_node == "survives":
            clients.remove(misrouted)
        else:
            for _ in range(3):  # `breaker_timeouts`
                await misrouted.lookup(prompt_of(old, 1))
        if old_node == "refuses":  # otherwise its watch may be on the old node
            await switched(idle, old)
            assert (await AsyncNamedValues(idle).get("name")).value == b"value"
        if old_node != "survives":
            names = (f"name-{number}" for number in range(64))
            name = next(one for one in names if old.map.shard_of(named_slot("strong", one)))
            read = asyncio.ensure_future(AsyncNamedValues(waiting).get(name))
            if old_node == "hangs":  # the only replica is not pinged
                waiting.operations.hangs.ping(old.map.member(SECOND))
            assert await read is None
        for client in clients:
            meta = await switched(client, old)
            assert meta.map.epoch < old.map.epoch
            for prompt in PROMPTS:
                assert await client.store(prompt, [b"block"])
            assert list(client.operations.rpc.pool._links) == [site.endpoints[0]]
        site.kill(SECOND)


@pytest.mark.fresh_processes  # a forked edge cannot start a second data process
async def test_rebuild_with_the_same_map_differs_from_a_restart(site):
    """Goal: without a restore, a write creates the namespace, and an edge serves the new blocks."""
    edge = site.add_edge()
    async with AsyncExitStack() as stack:
        client = await connect(stack, site)

        async def store_and_read_at_edge(block):
            await eventually_async(lambda: client.store(PROMPTS[0], [block]))
            await run(site, "edges", "offload", "1")
            before = client.stats.fetched_edge_blocks

            async def is_from_edge():
                fetched = await client.fetch(await client.lookup(PROMPTS[0]))
                assert not fetched or bytes(fetched.blocks[0]) == block
                return client.stats.fetched_edge_blocks > before

            await eventually_async(is_from_edge)

        old = client.operations.meta
        await asyncio.to_thread(site.restart, FIRST)
        await store_and_read_at_edge(b"old")
        assert (await client.operations._refresher.refresh(TIMEOUT_S)).is_same_cluster(old)
        await rebuild(site)
        await store_and_read_at_edge(b"new")
        assert (await switched(client, old)).map == old.map
        assert (site.directory / f"{edge}.log").read_text().count("the cluster was rebuilt") == 1
        assert len(mapped_arenas(site.process(edge).pid)) == 1
