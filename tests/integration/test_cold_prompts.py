"""Whole prompts through real nodes whose arenas are far smaller than what they hold."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest
from click.testing import CliRunner

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.commands import health
from kvorum.cli.commands.status import command as status
from kvorum.client import AsyncAdmin, Client, NamespacePolicy
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

LARGE = replace(TENSORS, head_size=512)
ARENA_BLOCKS = 32
SETTINGS = LocalSettings(zones=1, memory_bytes=ARENA_BLOCKS << 18, disk_bytes=1 << 30, drain_s=10)
ZONE_LOCAL = NamespacePolicy(locality="local")


def client_of(cluster, transport="auto", namespace="n", **options):
    settings = replace(NO_HEDGING, transport=transport)
    client = Client(
        cluster.endpoints, namespace=namespace, fingerprint=LARGE, settings=settings, **options
    )
    client.connect(TIMEOUT_S)
    return client


def counter(client, name):
    return sum(node.counters.get(name, 0) for node in client.status())


def store_on_disk(client, prompts):
    for prompt in prompts:
        store(client, prompt)
        eventually(lambda: not counter(client, "cold_unwritten_blocks"))


def prompts_of(count, blocks, seed):
    return [Prompt.draw(blocks, seed, number, fingerprint=LARGE) for number in range(count)]


def is_whole(client, prompt):
    fetched = load(client, prompt.tokens)
    return fetched.tokens == len(prompt.tokens) and same_kv(fetched, prompt)


def run(command, cluster, *arguments):
    endpoints = ["--endpoint", ",".join(cluster.endpoints)]
    return CliRunner().invoke(command.command, [*endpoints, *arguments]).output


def wait_for(cluster, name, check):
    async def wait():
        async with AsyncAdmin(cluster.endpoints) as admin:
            return await health.wait_for(admin, [name], [check], 60)

    assert health.passes(asyncio.run(wait()), [check])


@pytest.fixture(scope="module")
def node():
    with LocalCluster(SETTINGS) as cluster:
        yield cluster


@pytest.mark.parametrize("transport", ["auto", "tcp", "grpc"])
def test_leased_prompts_of_four_times_the_arena_are_fetched_whole(node, transport):
    prompts = prompts_of(16, ARENA_BLOCKS // 4, 1)
    with client_of(node, transport, f"leased-{transport}") as client:
        store_on_disk(client, prompts)
        before = counter(client, "cold_promotion_read_ahead_blocks")
        assert all(is_whole(client, prompt) for prompt in prompts)
        assert counter(client, "cold_promotion_read_ahead_blocks") > before
        store_on_disk(client, prompts_of(1, ARENA_BLOCKS // 2, 2))  # the leases still last


@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_prompt_of_three_times_the_arena_is_stored_and_fetched_whole(node, transport):
    [prompt] = prompts_of(1, 3 * ARENA_BLOCKS, 3)
    with client_of(node, transport, f"long-{transport}") as client:
        store_on_disk(client, [prompt])
        before = counter(client, "buffered_blocks")
        assert is_whole(client, prompt)
        assert counter(client, "buffered_blocks") > before
        assert counter(client, "refused_arena_full") == 0


def test_status_shows_the_disk(node):
    with client_of(node) as client:
        store_on_disk(client, prompts_of(1, 4, 4))
    disk = json.loads(run(status, node, "--json"))["nodes"][0]["disk"]
    assert (disk["state"], disk["size_bytes"], disk["unwritten_blocks"]) == ("ok", 1 << 30, 0)
    assert disk["used_bytes"] > 4 << 18
    assert "unwritten" in run(status, node)


@pytest.mark.parametrize("policy", [ZONE_LOCAL, NamespacePolicy(replicas=1, locality="spread")])
def test_rolling_restart_keeps_single_copies_without_traffic_between_zones(policy):
    prompts = prompts_of(12, ARENA_BLOCKS // 4, 5)
    with LocalCluster(replace(SETTINGS, zones=3)) as cluster:
        with client_of(cluster, zone="a", policy=policy) as client:
            store_on_disk(client, prompts[:-2])
            for prompt in prompts[-2:]:
                store(client, prompt)
        answers = json.loads(run(health, cluster, "--json"))["nodes"]
        costs = {cost for one in answers for cost in one["stop_costs"]}
        assert costs == {"blocks with one copy stay on the disk, and miss until the node is back"}
        for member in cluster.members:
            wait_for(cluster, member.name, "safe_to_stop")
            cluster.restart(member.name)
            wait_for(cluster, member.name, "ready")
        with client_of(cluster, zone="a") as client:
            assert all(is_whole(client, prompt) for prompt in prompts)
            assert counter(client, "replica_blocks") == 0


def test_single_node_is_ready_only_with_its_index_restored(node):
    prompts = prompts_of(8, ARENA_BLOCKS // 4, 8)
    with client_of(node, namespace="restarted") as client:
        store_on_disk(client, prompts)
    wait_for(node, "kvorum-a-0", "safe_to_stop")
    assert "serves nothing until the node is back" in run(health, node, "--safe-to-stop")
    node.restart("kvorum-a-0")
    wait_for(node, "kvorum-a-0", "ready")
    with client_of(node, namespace="restarted") as client:
        assert counter(client, "cold_restoring") == 0
        assert all(is_whole(client, prompt) for prompt in prompts)


def test_safe_to_stop_says_what_a_restart_without_a_disk_costs():
    with LocalCluster(replace(SETTINGS, zones=3, disk_bytes=0, memory_bytes=64 << 20)) as cluster:
        with client_of(cluster, zone="a", policy=ZONE_LOCAL) as client:
            store(client, *prompts_of(1, 8, 6))
        with client_of(cluster, namespace="m", policy=NamespacePolicy(replicas=3)) as client:
            store(client, *prompts_of(1, 12, 7))
            eventually(lambda: counter(client, "replica_blocks") == 24)
        with client_of(cluster, namespace="s", policy=NamespacePolicy(replicas=1)) as client:
            for prompt in prompts_of(48, 1, 9):
                store(client, prompt)
        text = run(health, cluster, "kvorum-a-0", "--safe-to-stop")
    assert "with one copy will move to other zones and back" in text
    assert "up to 2 MiB that stay in this zone will be lost" in text
    assert "3 MiB will come back from other zones" in text


def test_returning_node_serves_nothing_that_changed_while_it_was_away():
    """Method: both peers lose their queues, and the one that took the writes stays down."""
    policies = {
        "one": NamespacePolicy(replicas=1, locality="spread"),
        "two": NamespacePolicy(replicas=2, locality="spread"),
        "local": ZONE_LOCAL,
        "writer": NamespacePolicy(replicas=1, locality="writer"),
    }
    deleted, replaced, kept, others = (prompts_of(6, 1, seed) for seed in range(20, 24))
    with LocalCluster(replace(SETTINGS, zones=3)) as cluster:
        for name, policy in policies.items():
            with client_of(cluster, namespace=name, zone="c", policy=policy) as client:
                store_on_disk(client, [*deleted, *replaced])
                for prompt in kept:
                    store(client, prompt, overwrite=True)
        cluster.shut_down(["kvorum-c-0"])
        for name in policies:
            with client_of(cluster, namespace=name, zone="a") as client:
                for old, new in zip(replaced, others, strict=True):
                    store(client, replace(old, kv=new.kv), overwrite=True)
                for prompt in deleted if name != "one" else ():  # that needs the only replica
                    client.delete(prompt.tokens)
        cluster.shut_down(["kvorum-a-0", "kvorum-b-0"])
        for member in ("kvorum-b-0", "kvorum-c-0"):
            cluster.restart(member)
        for member in ("kvorum-b-0", "kvorum-c-0"):
            wait_for(cluster, member, "ready")
        for name in policies:
            with client_of(cluster, namespace=name, zone="c") as client:
                assert not any(is_whole(client, prompt) for prompt in replaced), name
                if name != "one":
                    assert not any(is_whole(client, prompt) for prompt in deleted), name
                    assert all(is_whole(client, prompt) for prompt in kept), name
