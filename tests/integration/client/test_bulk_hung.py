"""A hung or dead node must not tie up a client's calls, threads or memory.

Method: real nodes, and deadlines far beyond the test's timeout, so that a call that waits for its
deadline fails the test however fast the machine is.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient, Client, ClientSettings, NamespacePolicy
from kvorum.wire.connections import connection
from kvorum.wire.options import Transport
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

NEAREST = "kvorum-a-0"
CALLS = 12
LONG_S = 2 * TIMEOUT_S
LONG_TIMEOUTS = ClientSettings(
    transport="tcp", lookup_budget_s=LONG_S, fetch_deadline_s=LONG_S, stall_s=LONG_S
)
PROMPT = Prompt.draw(3, 1)
NAMESPACE: dict[str, Any] = {
    "namespace": "hung",
    "fingerprint": TENSORS,
    "zone": "a",
    "policy": NamespacePolicy(replicas=2),
}


def store_in_both(client: Client, prompt: Prompt) -> None:
    store(client, prompt)
    eventually(
        lambda: {len(stat.zones) for stat in client.stat(prompt.tokens)} == {2},
        "every block is in both zones",
    )


@pytest.fixture
def nodes() -> Iterator[LocalCluster]:
    """Two zones that both hold the prompt."""
    with LocalCluster(LocalSettings(zones=2, memory_bytes=64 * MIB)) as running:
        with Client(running.endpoints, settings=LONG_TIMEOUTS, **NAMESPACE) as client:
            client.connect(TIMEOUT_S)
            store_in_both(client, PROMPT)
        yield running
        running.kill(NEAREST)


async def test_concurrent_lookups_return_when_their_hedges_respond(nodes: LocalCluster) -> None:
    async with AsyncClient(nodes.endpoints, settings=LONG_TIMEOUTS, **NAMESPACE) as client:
        await client.connect(TIMEOUT_S)
        nodes.pause(NEAREST)
        async with asyncio.timeout(TIMEOUT_S):
            hits = await asyncio.gather(*(client.lookup(PROMPT.tokens) for _ in range(CALLS)))
    assert [hit.tokens for hit in hits] == [len(PROMPT.tokens)] * CALLS


async def test_fetches_do_not_wait_for_connections_to_a_hung_node(
    nodes: LocalCluster,
) -> None:
    settings = replace(LONG_TIMEOUTS, hedge_lookup_s=LONG_S, hedge_max_s=LONG_S)
    async with AsyncClient(nodes.endpoints, settings=settings, **NAMESPACE) as client:
        await client.connect(TIMEOUT_S)
        hit = await client.lookup(PROMPT.tokens)
        assert hit.blocks[0].nodes == (NEAREST,)
        nodes.pause(NEAREST)
        async with asyncio.timeout(TIMEOUT_S):
            fetched = await asyncio.gather(*(client.fetch(hit) for _ in range(CALLS)))
    assert [one.tokens for one in fetched] == [len(PROMPT.tokens)] * CALLS
    assert all(same_kv(one, PROMPT) for one in fetched)


@pytest.mark.parametrize("earlier_lookups", [0, 1])
def test_sync_lookup_fails_over_without_hedge_budget(
    nodes: LocalCluster, earlier_lookups: int
) -> None:
    settings = replace(LONG_TIMEOUTS, hedge_budget=0.0, hedge_burst=0)
    with Client(nodes.endpoints, settings=settings, **NAMESPACE) as client:
        client.connect(TIMEOUT_S)
        for _ in range(earlier_lookups):
            client.lookup(PROMPT.tokens)
        nodes.pause(NEAREST)
        assert client.lookup(PROMPT.tokens, budget_s=TIMEOUT_S).tokens == len(PROMPT.tokens)
        assert client.stats.hedges == 0


def mapped_arenas() -> set[str]:
    """Return the inodes of the arenas that this process has mapped."""
    lines = Path("/proc/self/maps").read_text().splitlines()
    return {line.split()[4] for line in lines if "kvorum-arena" in line}


@pytest.fixture
def no_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collector")
def test_arena_of_a_dead_node_is_unmapped(nodes: LocalCluster) -> None:
    others = mapped_arenas()
    with Client(nodes.endpoints, **NAMESPACE) as client:
        client.connect(TIMEOUT_S)
        eventually(lambda: len(mapped_arenas() - others) == 2, "both arenas are mapped")
        assert same_kv(load(client, PROMPT.tokens), PROMPT)
        nodes.pause(NEAREST)  # a late response leaves an error that references its channel
        assert same_kv(load(client, PROMPT.tokens), PROMPT)
        nodes.kill(NEAREST)

        def mapped_after_a_load() -> int:
            assert same_kv(load(client, PROMPT.tokens), PROMPT)
            return len(mapped_arenas() - others)

        eventually(mapped_after_a_load, "one arena is left", holds=lambda count: count == 1)


def test_stale_stores_at_a_resumed_node_do_not_undo_a_delete(nodes: LocalCluster) -> None:
    """Each waits in the node's socket while it is done in the other zone, and deleted there."""
    prompts = {
        transport: Prompt.draw(2, 2, at)
        for at, transport in enumerate(("shm", "unix", "tcp", "grpc"))
    }
    with ExitStack() as stack:
        clients = {}
        for transport in prompts:
            settings = ClientSettings(transport=transport, lookup_budget_s=TIMEOUT_S)
            client = stack.enter_context(Client(nodes.endpoints, settings=settings, **NAMESPACE))
            client.connect(TIMEOUT_S)
            store(client, PROMPT)
            clients[transport] = client
        nodes.pause(NEAREST)
        for transport, client in clients.items():
            assert store(client, prompts[transport]).zones == ("b",)
        for transport, client in clients.items():
            assert client.delete(prompts[transport].tokens) == 2
        nodes.resume(NEAREST)
        store_in_both(client, Prompt.draw(3, 3))  # behind all that waited
        assert [transport for transport, one in prompts.items() if client.lookup(one.tokens)] == []


def test_shared_memory_returns_after_a_stall_that_ends_during_the_fallback(nodes, monkeypatch):
    connect, transports = connection.connect, []

    def resume_for_tcp(endpoint, *arguments):
        transports.append(endpoint.transport)
        if not endpoint.is_unix:
            nodes.resume(NEAREST)
        return connect(endpoint, *arguments)

    settings = replace(LONG_TIMEOUTS, transport="auto")
    with Client(nodes.endpoints, settings=settings, **NAMESPACE) as client:
        client.connect(TIMEOUT_S)
        operations = client.core.operations
        pool = eventually(lambda: operations.bulk.pool(operations.meta.node(NEAREST)))
        eventually(lambda: client.lookup(PROMPT.tokens).transports == ("shm",))
        while pool._idle:  # as requests do that time out
            lost = pool.acquire(time.monotonic() + LONG_S, LONG_S)
            lost.close()
            pool.release(lost)
        monkeypatch.setattr(connection, "connect", resume_for_tcp)
        nodes.pause(NEAREST)
        pool.release(pool.acquire(time.monotonic() + LONG_S, stall_s=2.0))
        assert Transport.TCP in transports
        assert client.lookup(PROMPT.tokens).transports == ("shm",)
