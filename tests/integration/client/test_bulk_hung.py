"""What a node that hangs or has ended may hold of a client: no call, no thread, no memory.

Method: real nodes, and deadlines far beyond the test's patience, so that a call which sits one out
fails the test however fast the machine is.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient, Client, ClientSettings, NamespacePolicy
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import PATIENCE_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

NEAREST = "kvorum-a-0"
CALLS = 12
LONG_S = 2 * PATIENCE_S
ENDURING = ClientSettings(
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
        with Client(running.endpoints, settings=ENDURING, **NAMESPACE) as client:
            client.connect(PATIENCE_S)
            store_in_both(client, PROMPT)
        yield running
        running.kill(NEAREST)


async def test_many_lookups_end_when_their_hedges_are_answered(nodes: LocalCluster) -> None:
    async with AsyncClient(nodes.endpoints, settings=ENDURING, **NAMESPACE) as client:
        await client.connect(PATIENCE_S)
        nodes.pause(NEAREST)
        async with asyncio.timeout(PATIENCE_S):
            hits = await asyncio.gather(*(client.lookup(PROMPT.tokens) for _ in range(CALLS)))
    assert [hit.tokens for hit in hits] == [len(PROMPT.tokens)] * CALLS


async def test_fetches_do_not_wait_for_connections_that_they_need_no_more(
    nodes: LocalCluster,
) -> None:
    settings = replace(ENDURING, hedge_lookup_s=LONG_S, hedge_max_s=LONG_S)
    async with AsyncClient(nodes.endpoints, settings=settings, **NAMESPACE) as client:
        await client.connect(PATIENCE_S)
        hit = await client.lookup(PROMPT.tokens)
        assert hit.blocks[0].nodes == (NEAREST,)
        nodes.pause(NEAREST)
        async with asyncio.timeout(PATIENCE_S):
            fetched = await asyncio.gather(*(client.fetch(hit) for _ in range(CALLS)))
    assert [one.tokens for one in fetched] == [len(PROMPT.tokens)] * CALLS
    assert all(same_kv(one, PROMPT) for one in fetched)


@pytest.mark.parametrize("earlier_lookups", [0, 1])
def test_a_lookup_in_the_callers_thread_goes_elsewhere_without_a_hedge_to_spend(
    nodes: LocalCluster, earlier_lookups: int
) -> None:
    settings = replace(ENDURING, hedge_budget=0.0, hedge_burst=0)
    with Client(nodes.endpoints, settings=settings, **NAMESPACE) as client:
        client.connect(PATIENCE_S)
        for _ in range(earlier_lookups):
            client.lookup(PROMPT.tokens)
        nodes.pause(NEAREST)
        assert client.lookup(PROMPT.tokens, budget_s=PATIENCE_S).tokens == len(PROMPT.tokens)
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
def test_the_arena_of_a_node_that_ended_is_given_back(nodes: LocalCluster) -> None:
    others = mapped_arenas()
    with Client(nodes.endpoints, **NAMESPACE) as client:
        client.connect(PATIENCE_S)
        eventually(lambda: len(mapped_arenas() - others) == 2, "both arenas are mapped")
        assert same_kv(load(client, PROMPT.tokens), PROMPT)
        nodes.pause(NEAREST)  # a late answer leaves an error behind, and that its channel
        assert same_kv(load(client, PROMPT.tokens), PROMPT)
        nodes.kill(NEAREST)

        def mapped_after_a_load() -> int:
            assert same_kv(load(client, PROMPT.tokens), PROMPT)
            return len(mapped_arenas() - others)

        eventually(mapped_after_a_load, "one arena is left", holds=lambda count: count == 1)


def test_stores_that_a_hung_node_finds_when_it_wakes_undo_no_delete(nodes: LocalCluster) -> None:
    """Each waits in the node's socket while it is done in the other zone, and deleted there."""
    prompts = {way: Prompt.draw(2, 2, at) for at, way in enumerate(("shm", "unix", "tcp", "grpc"))}
    with ExitStack() as stack:
        clients = {}
        for way in prompts:
            settings = ClientSettings(transport=way, lookup_budget_s=PATIENCE_S)
            client = stack.enter_context(Client(nodes.endpoints, settings=settings, **NAMESPACE))
            client.connect(PATIENCE_S)
            store(client, PROMPT)
            clients[way] = client
        nodes.pause(NEAREST)
        for way, client in clients.items():
            assert store(client, prompts[way]).zones == ("b",)
        for way, client in clients.items():
            assert client.delete(prompts[way].tokens) == 2
        nodes.resume(NEAREST)
        store_in_both(client, Prompt.draw(3, 3))  # behind all that waited
        assert [way for way, one in prompts.items() if client.lookup(one.tokens)] == []
