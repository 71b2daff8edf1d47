"""The default lookup budget, with a real client and simulated nodes in virtual time."""

import asyncio
import time

import numpy as np
import pytest

from kvorum.client import ClientSettings, MissReason
from kvorum.client.lookup_budget import default_budget_s
from kvorum.core.keys import chain
from tests.integration.client.lying_node import SALT, Stored
from tests.unit.client import crowd, virtual


def simulate(scenario):
    async def main():
        cluster = crowd.Crowd(1, ClientSettings(transport="grpc"))
        try:
            await cluster.clients[0].connect()
            await scenario(cluster, cluster.clients[0])
        finally:
            await cluster.close()

    virtual.run(main())


def stall(seconds):
    """Advance the clock without running the event loop, as a busy interpreter does."""
    time.monotonic.__self__.now += seconds


@pytest.mark.parametrize(
    ("tokens", "round_trip_s", "budget_s"),
    [(1_000, 0, 0.045), (1_000, 0.01, 0.105), (32_000, 0, 0.665), (128_000, 0, 1), (1, 60, 1)],
)
def test_the_budget_follows_prompt_and_round_trip_up_to_the_cap(tokens, round_trip_s, budget_s):
    assert default_budget_s(tokens, round_trip_s) == pytest.approx(budget_s)


def test_a_round_trip_above_the_budget_is_learned(monkeypatch):
    async def scenario(cluster, client):
        monkeypatch.setattr(crowd, "WIRE_S", 0.08)
        hits = [await client.lookup(tokens) for tokens in cluster.prompts]
        assert hits[0].reason is MissReason.TIMEOUT
        assert all(hits[20:])
        assert client.stats.breaker_opens == 0

    simulate(scenario)


def test_delay_in_the_client_is_not_charged_to_the_default_budget():
    async def busy():
        while True:
            stall(0.02)
            await asyncio.sleep(0)

    async def scenario(cluster, client):
        task = asyncio.create_task(busy())
        assert all([await client.lookup(tokens) for tokens in cluster.prompts[:10]])
        assert (await client.lookup(cluster.prompts[0], budget_s=0.01)).reason is MissReason.TIMEOUT
        assert client.stats.breaker_opens == 0
        task.cancel()

    simulate(scenario)


def test_a_stall_during_a_probe_opens_no_breaker(monkeypatch):
    async def scenario(cluster, client):
        monkeypatch.setattr(crowd, "WIRE_S", 0.2)
        for _ in range(3):
            await client.lookup(cluster.prompts[0], budget_s=0.01)
        await asyncio.sleep(0.05)
        stall(3)
        await asyncio.sleep(2)
        assert client.stats.breaker_opens == 0

    simulate(scenario)


def test_a_hung_cluster_is_not_waited_for_once_the_breakers_are_open():
    async def scenario(cluster, client):
        for node in cluster.nodes.values():
            node.life = crowd.Life.STOPPED
        tokens = np.arange(32_768)
        for _ in range(15):
            await client.lookup(tokens)
        virtual_start = time.monotonic()
        assert (await client.lookup(tokens)).reason is MissReason.NODE_DOWN
        assert time.monotonic() == virtual_start

    simulate(scenario)


def test_the_confirmed_prefix_is_returned_when_the_budget_ends():
    async def scenario(cluster, client):
        tokens, view = np.arange(32_768), client.operations.view
        keys = chain(crowd.FINGERPRINT, SALT, tokens)
        home = view.replicas_of(keys.slot(0))[0]
        for node in cluster.nodes.values():
            node.blocks.update(dict.fromkeys(keys.keys, Stored(bytes(100), (100,), 1)))
            if node.member != home:
                node.life = crowd.Life.STOPPED
        expected = next(one.begin for one in view.segments(keys) if home not in one.replicas)
        hit = await client.lookup(tokens)
        assert (len(hit.blocks), hit.reason) == (expected, MissReason.TIMEOUT)

    simulate(scenario)
