"""Lookup budgets, hedges and probes, with a real client and simulated nodes in virtual time."""

import asyncio
import time

import numpy as np
import pytest

from kvorum.client import ClientSettings, MissReason
from kvorum.client.ops.planner.budgets import default_budget_s
from kvorum.core.keys import chain
from kvorum.core.lookups.lookup_mode import LookupMode
from tests.integration.client.faulty_node import SALT, Blocks, Stored
from tests.unit.client import loaded_cluster, virtual


def simulate(scenario, **settings):
    async def main():
        cluster = loaded_cluster.LoadedCluster(1, ClientSettings(transport="grpc", **settings))
        try:
            await cluster.clients[0].connect()
            await scenario(cluster, cluster.clients[0])
        finally:
            await cluster.close()

    virtual.run(main())


def replicas_of(client, tokens):
    return client.operations.meta.replicas_of(
        chain(loaded_cluster.FINGERPRINT, SALT, tokens).slot(0)
    )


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
        monkeypatch.setattr(loaded_cluster, "WIRE_S", 0.08)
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
        monkeypatch.setattr(loaded_cluster, "WIRE_S", 0.2)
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
            node.life = loaded_cluster.Life.STOPPED
        tokens = np.arange(32_768)
        for _ in range(15):
            await client.lookup(tokens)
        virtual_start = time.monotonic()
        assert (await client.lookup(tokens)).reason is MissReason.NODE_DOWN
        assert time.monotonic() == virtual_start

    simulate(scenario)


def test_the_confirmed_prefix_is_returned_when_the_budget_ends():
    async def scenario(cluster, client):
        tokens, meta = np.arange(32_768), client.operations.meta
        keys = chain(loaded_cluster.FINGERPRINT, SALT, tokens)
        home = meta.replicas_of(keys.slot(0))[0]
        for node in cluster.nodes.values():
            node.blocks.update(dict.fromkeys(keys.keys, Stored(bytes(100), (100,), 1)))
            if node.member != home:
                node.life = loaded_cluster.Life.STOPPED
        expected = next(
            at for at, slot in enumerate(keys.slots()) if home not in meta.replicas_of(slot)
        )
        hit = await client.lookup(tokens)
        assert (len(hit.blocks), hit.reason) == (expected, MissReason.TIMEOUT)

    simulate(scenario)


@pytest.mark.parametrize(("delay_s", "is_released"), [(0.005, True), (0.5, False)])
def test_a_miss_waits_briefly_for_leases_that_it_has_to_release(monkeypatch, delay_s, is_released):
    """Method: the first block is missing, and the nodes that do not replicate it respond late."""
    tokens, leased, released, lookup = np.arange(32_768), set(), set(), Blocks.lookup
    keys = chain(loaded_cluster.FINGERPRINT, SALT, tokens).keys
    first_replicas = []

    async def recording(self, request, context):
        response = await lookup(self, request, context)
        if request.mode == LookupMode.RELEASE:
            released.update(request.keys)
        elif request.lease_ms and self.node.member not in first_replicas:
            response.present_blocks = len(request.keys)
            leased.update(request.keys)
            await asyncio.sleep(delay_s)
        return response

    async def scenario(cluster, client):
        first_replicas.extend(replicas_of(client, tokens))
        for node in cluster.nodes.values():
            node.blocks.update(dict.fromkeys(keys[1:], Stored(bytes(100), (100,), 1)))
            node.blocks.pop(keys[0], None)
        virtual_start = time.monotonic()
        assert (await client.lookup(tokens)).reason is MissReason.NEVER_STORED
        assert time.monotonic() - virtual_start < 0.1
        await asyncio.sleep(1)
        assert leased
        assert released == (leased if is_released else set())

    monkeypatch.setattr(Blocks, "lookup", recording)
    simulate(scenario)


def test_an_explicit_budget_is_spent_exactly():
    async def scenario(cluster, client):
        for node in cluster.nodes.values():
            node.life = loaded_cluster.Life.STOPPED
        virtual_start = time.monotonic()
        hit = await client.lookup(cluster.prompts[0], budget_s=0.3)
        assert time.monotonic() - virtual_start == pytest.approx(0.3)
        assert (hit.tokens, hit.reason) == (0, MissReason.TIMEOUT)

    simulate(scenario)


def test_one_replica_confirms_part_of_a_segment_while_the_other_hangs():
    async def scenario(cluster, client):
        tokens = np.arange(64)  # its first block is stored
        cluster.nodes[replicas_of(client, tokens)[1].zone].life = loaded_cluster.Life.STOPPED
        hit = await client.lookup(tokens, budget_s=0.3)
        assert (hit.tokens, hit.reason) == (16, MissReason.TIMEOUT)

    simulate(scenario)


def test_hedging_stops_when_the_hedge_budget_is_spent():
    async def scenario(cluster, client):
        for node in cluster.nodes.values():
            node.life = loaded_cluster.Life.STOPPED
        for _ in range(6):
            await client.lookup(cluster.prompts[0], budget_s=0.05)
        assert (client.stats.hedges, client.stats.failovers) == (2, 0)

    simulate(scenario, hedge_budget=0.0, hedge_burst=2, breaker_timeouts=1_000)


def test_a_hung_node_is_skipped_once_a_probe_has_failed():
    async def scenario(cluster, client):
        tokens = np.arange(1_000, 1_016)
        cluster.nodes[replicas_of(client, tokens)[0].zone].life = loaded_cluster.Life.STOPPED
        assert (await client.lookup(tokens)).reason is MissReason.TIMEOUT
        await asyncio.sleep(2)
        assert client.stats.breaker_opens == 1
        assert (await client.lookup(tokens)).reason is MissReason.NEVER_STORED

    simulate(scenario, breaker_timeouts=1)


def test_slow_cluster_opens_no_breaker(monkeypatch):
    async def scenario(cluster, client):
        monkeypatch.setattr(loaded_cluster, "WIRE_S", 0.1)
        for _ in range(100):
            assert (await client.lookup(cluster.prompts[0])).reason is MissReason.TIMEOUT
        assert client.stats.breaker_opens == 0
        assert await client.lookup(cluster.prompts[0], budget_s=20)

    simulate(scenario, lookup_budget_s=0.02, breaker_timeouts=1)
