"""Real nodes apply the tuning while they run, and again after a restart."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, Client
from kvorum.client.config.settings import Transport
from kvorum.client.tuning import Tuning
from kvorum.core.config.tuning import TUNING_POLICY
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.operations.observed import http_get
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

LARGE = replace(TENSORS, head_size=128)
ARENA_BLOCKS = 64


def one_node(**flags):
    settings = LocalSettings(zones=1, memory_bytes=ARENA_BLOCKS << 16, drain_s=1, node_flags=flags)
    return LocalCluster(settings)


def admin_of(cluster):
    token = ClusterFile.parse(cluster.cluster_file.read_text()).admin_token
    return AsyncAdmin(cluster.endpoints, token=token, timeout_s=TIMEOUT_S)


def client_of(cluster, transport=Transport.AUTO):
    settings = replace(NO_HEDGING, transport=transport)
    client = Client(cluster.endpoints, namespace="n", fingerprint=LARGE, settings=settings)
    client.connect(TIMEOUT_S)
    return client


def prompt_of(seed, blocks=2):
    """Return a prompt whose values compress as well as real KV does."""
    prompt = Prompt.draw(blocks, seed, fingerprint=LARGE)
    values = np.random.default_rng(seed).integers(-50, 50, prompt.kv.shape) / 16
    return Prompt(prompt.tokens, values.astype(np.float16))


def is_intact(client, prompt):
    fetched = load(client, prompt.tokens)
    return fetched.tokens == len(prompt.tokens) and same_kv(fetched, prompt)


async def counter_reaches(admin, name, value=1):
    nodes = await eventually_async(
        admin.status, name, holds=lambda nodes: nodes[0].counters.get(name, 0) >= value, poll_s=0.1
    )
    return nodes[0]


async def test_a_default_node_compacts_and_switches_eviction_without_losing_a_block():
    prompts = [prompt_of(seed, blocks) for seed, blocks in enumerate((1, 2, 14, 1, 10, 20))]
    with one_node() as cluster, client_of(cluster) as client:
        async with admin_of(cluster) as admin:
            for prompt in prompts:
                store(client, prompt)
            (before,) = await admin.status()
            assert await admin.tuning.get() == Tuning()
            await admin.tuning.set(tuning := Tuning(compact=True, eviction="lfu"))
            assert await admin.tuning.get() == tuning
            await counter_reaches(admin, "eviction_policy_lfu")
            after = await counter_reaches(admin, "warm_recoded_blocks", 24)
            assert after.used_bytes < 0.95 * before.used_bytes
            for transport in (Transport.SHM, Transport.TCP, Transport.GRPC):
                with client_of(cluster, transport) as reader:
                    assert all(is_intact(reader, one) for one in prompts)
            page = http_get(f"{after.http_url}/metrics").decode().splitlines()
            shown = [line for line in page if 'policy="lfu"' in line or '"compact"' in line]
            assert [line.rpartition(" ")[2] for line in shown] == ["1.0", "1.0"]

            cluster.kill("kvorum-a-0")
            cluster.restart("kvorum-a-0")
            await counter_reaches(admin, "eviction_policy_lfu")
            await admin.policies.set(TUNING_POLICY, b"malformed")
            await counter_reaches(admin, "eviction_policy_learned")


async def test_a_node_with_a_cold_tier_demotes_early_and_warms_popular_prefixes(tmp_path):
    popular = [prompt_of(seed) for seed in range(4)]
    flags = {"cold-dir": str(tmp_path), "cold-max": "64MiB", "eviction": "radix-lru"}
    with one_node(**flags) as cluster, client_of(cluster) as client:
        async with admin_of(cluster) as admin:
            await admin.tuning.set(Tuning(compact=True))
            for prompt in (*popular, *map(prompt_of, range(4, 12))):
                store(client, prompt)
            await counter_reaches(admin, "cold_demotion_copied_blocks", 24)  # at 37 % fill
            for prompt in popular * 3:
                client.lookup(prompt.tokens, lease_s=0, budget_s=TIMEOUT_S)
            for seed in range(12, 72):
                store(client, prompt_of(seed))
                await counter_reaches(admin, "cold_demotion_copied_blocks", 2 * seed + 2)
            await admin.tuning.set(Tuning(warm=True))
            await counter_reaches(admin, "cold_warmed_blocks", 8)
            assert all(is_intact(client, one) for one in popular)
            assert (await admin.status())[0].counters["promoted_blocks"] == 8
