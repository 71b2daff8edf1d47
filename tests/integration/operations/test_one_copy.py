"""`auto_replicas = 1` on real processes: engines share one copy, whatever zone they state."""

import asyncio
import json
from contextlib import ExitStack
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client import AsyncAdmin, Client, NamespacePolicy
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

FLAGS = {"auto-replicas": "1", "cross-zone-price": "0.02", "repair-s": "0.3"}
SETTINGS = LocalSettings(memory_bytes=64 << 20, disk_bytes=1 << 30, node_flags=FLAGS)
ENGINE_ZONES = (None, "a", "c", "us-east-1a")
PROMPTS = 48


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(SETTINGS) as running:
        yield running


def client_of(cluster, namespace, fingerprint=TENSORS, **options):
    client = Client(
        cluster.endpoints,
        namespace=namespace,
        fingerprint=fingerprint,
        settings=NO_HEDGING,
        **options,
    )
    client.connect(TIMEOUT_S)
    return client


def is_whole(client, prompt):
    fetched = load(client, prompt.tokens)
    return fetched.tokens == len(prompt.tokens) and same_kv(fetched, prompt)


def test_every_engine_reads_the_one_copy_that_any_engine_stored(cluster):
    with ExitStack() as stack:
        clients = [stack.enter_context(client_of(cluster, "kv", zone=z)) for z in ENGINE_ZONES]
        for seed, writer in enumerate(clients):
            prompts = [Prompt.draw(2, seed, number) for number in range(PROMPTS)]
            for prompt in prompts:
                store(writer, prompt)
            assert all(is_whole(reader, prompt) for reader in clients for prompt in prompts)
            zones = {stat.zones for prompt in prompts for stat in writer.stat(prompt.tokens)}
            assert zones == {("a",), ("b",), ("c",)}


@pytest.mark.parametrize(
    ("name", "policy", "replicas", "locality"),
    [
        ("auto", NamespacePolicy(locality="auto"), 1, "spread"),
        ("three", NamespacePolicy(locality="auto", replicas=3), 3, "spread"),
        ("files", NamespacePolicy(), 2, "spread"),
        ("local", NamespacePolicy(locality="local"), 1, "local"),
        ("strong", NamespacePolicy(locality="auto", tier="strong"), 2, "spread"),
    ],
)
def test_the_setting_applies_only_to_what_a_policy_leaves_open(
    cluster, name, policy, replicas, locality
):
    async def describe():
        async with AsyncAdmin(cluster.endpoints) as admin:
            return await admin.namespace(name)

    with client_of(cluster, name, policy=policy):
        created = asyncio.run(describe()).policy
    assert (created.replicas, created.locality) == (replicas, locality)


@pytest.mark.parametrize("flags", [[], ["--zone", "us-east-1a"]])
def test_the_doctor_needs_no_zone(cluster, flags, capsys):
    code = run(["doctor", "--json", "--endpoint", ",".join(cluster.endpoints), *flags])
    checks = json.loads(capsys.readouterr().out)["checks"]
    assert (code, [one["status"] for one in checks if one["check"] == "zone"]) == (0, ["ok"])


def test_all_ranks_store_while_a_node_drains_or_is_down_and_everything_hits_afterwards():
    """A block is complete only if both ranks choose the same substitute."""
    fingerprint = replace(TENSORS, tp_size=2)
    prompts = []

    def store_by_rank(seed):
        for number in range(PROMPTS):
            prompt = Prompt.draw(2, seed, number, fingerprint=fingerprint)
            for rank in ranks:
                store(rank, prompt)
            prompts.append(prompt)

    async def drain():
        token = ClusterFile.parse(cluster.cluster_file.read_text()).admin_token
        async with AsyncAdmin(cluster.endpoints, token=token) as admin:
            await admin.drain("kvorum-b-0")

    with LocalCluster(SETTINGS) as cluster, ExitStack() as stack:
        ranks = [
            stack.enter_context(client_of(cluster, "kv", fingerprint, part=part, writer="engine"))
            for part in range(2)
        ]
        store_by_rank(1)
        asyncio.run(drain())
        store_by_rank(2)
        cluster.shut_down(["kvorum-b-0"])
        store_by_rank(3)
        cluster.restart("kvorum-b-0")
        eventually(lambda: all(is_whole(rank, prompt) for rank in ranks for prompt in prompts))
