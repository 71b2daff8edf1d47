"""Stores at full rate disturb neither consensus nor the accounting of second copies."""

import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.core.layout import BlockLayout
from kvorum.tools.bench.cluster import MODELS
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, draw_bytes, draw_tokens

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(240), pytest.mark.release]

MODEL = MODELS["llama-3-8b"]
OPTIONS = {"zone": "a", "settings": ClientSettings(transport="tcp")}
STRONG = NamespacePolicy(tier="strong")


def store_until(client, kv, blocks, end_s, pause_s):
    seed = 0
    while time.monotonic() < end_s:
        seed += 1
        result = client.store(draw_tokens(blocks * client.fingerprint.block_tokens, seed), kv)
        assert result.stored == blocks, result.errors
        time.sleep(pause_s)
    return seed * blocks


def terms(client):
    return {(group.group, group.term) for node in client.status() for group in node.groups}


def test_a_minute_of_stores_causes_no_election_failed_strong_write_or_uncounted_loss():
    kv = np.ones(BlockLayout.of(MODEL).sequence_shape(16), np.uint16)
    with (
        LocalCluster(LocalSettings(memory_bytes=1 << 30)) as cluster,
        Client(cluster.endpoints, namespace="kv", fingerprint=MODEL, **OPTIONS) as client,
        Client(
            cluster.endpoints, namespace="strong", fingerprint=OPAQUE, policy=STRONG, **OPTIONS
        ) as strong,
        ThreadPoolExecutor(1) as pool,
    ):
        client.connect(30)
        strong.connect(30)
        before, end_s = terms(client), time.monotonic() + 60
        writes = pool.submit(store_until, strong, [draw_bytes(1 << 20, 1)], 1, end_s, 0.1)
        stored = store_until(client, kv, 16, end_s, 0)
        assert writes.result() > 0
        eventually(lambda: not any(p.lag_entries for node in client.status() for p in node.peers))
        # After a failover, the peer may already have a block from the client.
        accepted, copied, present, dropped = (
            sum(node.counters[name] for node in client.status())
            for name in (
                "stored_blocks",
                "replica_blocks",
                "replica_kept",
                "under_replicated_copies",
            )
        )
        assert copied > 0
        assert copied + present + dropped >= accepted >= stored
        assert terms(client) == before
