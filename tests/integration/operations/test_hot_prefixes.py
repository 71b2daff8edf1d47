"""Hot prefixes on a real cluster of three shards, with default settings and shorter timers."""

import random
import secrets
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import trustme

from kvorum.cli.main import run
from kvorum.client import Client, ClientSettings, NamespacePolicy, Tls
from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.prompts import PromptStore, delete_user
from kvorum.core import limits
from kvorum.node.member.timers import SCALE_VARIABLE
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.integration.node.rig import OPAQUE
from tests.integration.support.owners import owned_by
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.alone]

FINGERPRINT = replace(OPAQUE, block_tokens=256)
SEGMENT = limits.SEGMENT_TOKENS // FINGERPRINT.block_tokens
COLD_PROMPTS = 30


@pytest.fixture(scope="module", autouse=True)
def shorter_timers():
    """Not as short as `short_timers`: a mirror needs many reads within one half-life."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(SCALE_VARIABLE, "0.4")
        yield


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(shards=3, memory_bytes=64 << 20)) as running:
        yield running


class Workload:
    """Clients that read prompt 0 four times in five, and check every byte."""

    def __init__(self, clients, blocks, block_bytes):
        self.clients, self.blocks, self.rng = clients, blocks, random.Random(0)
        self.block_bytes = block_bytes
        for number in range(COLD_PROMPTS + 1):
            for client in clients:
                assert client.store(self.prompt(number), self.payload(number))

    def prompt(self, number):
        return np.full(FINGERPRINT.block_tokens * self.blocks, number, np.uint32)

    def payload(self, number):
        return [bytes([number, at % 256]) * (self.block_bytes // 2) for at in range(self.blocks)]

    def read(self, client, number=0):
        return list(map(bytes, client.fetch(client.lookup(self.prompt(number))).blocks))

    def run(self, rounds=150):
        for _ in range(rounds):
            for client in self.clients:
                number = 0 if self.rng.random() < 0.8 else self.rng.randint(1, COLD_PROMPTS)
                assert self.read(client, number) == self.payload(number)

    def is_balanced(self):
        before = counters(self.clients[0], "read_hits")
        self.run()
        served = counters(self.clients[0], "read_hits") - before
        return max(served.values()) <= 1.5 * served.total() / len(before)


def counters(client, name):
    return Counter({node.info.name: node.counters.get(name, 0) for node in client.status()})


@contextmanager
def spread_out(
    cluster,
    zones="abc",
    *,
    transport="tcp",
    locality="spread",
    blocks=4,
    block_bytes=4_096,
    tls=None,
):
    """Yield a workload once no node serves over 1.5 times the mean."""
    options = {
        "namespace": secrets.token_hex(4),
        "fingerprint": replace(FINGERPRINT, model=secrets.token_hex(4)),
        "tls": tls,
        "policy": NamespacePolicy(locality=locality),
        "settings": ClientSettings(transport=transport, lookup_budget_s=5.0, call_deadline_s=20.0),
    }
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(cluster.endpoints, zone=z, **options)) for z in zones]
        for client in clients:
            client.connect(20)
        workload = Workload(clients, blocks, block_bytes)
        eventually(workload.is_balanced, "the balance", deadline_s=120)
        yield workload


@pytest.mark.parametrize(
    "options",
    [
        {"transport": "grpc", "blocks": SEGMENT + 2},
        {"transport": "auto", "blocks": SEGMENT + 2},
        {"zones": [None] * 3},
    ],
)
@pytest.mark.release
def test_no_node_serves_over_one_and_a_half_times_the_mean(cluster, options):
    with spread_out(cluster, **options) as workload:
        assert counters(workload.clients[0], "mirrored_slots").total() >= 3


def test_local_placement_spreads_within_each_zone(cluster):
    with spread_out(cluster, locality="local") as workload:
        for client in workload.clients:
            assert set(client.stats.fetched_bytes_by_zone) == {client.core.operations.meta.zone}


def test_changes_reach_the_mirrors(cluster):
    with spread_out(cluster) as workload:
        a, b, _ = workload.clients

        def all_read(expected, clients=workload.clients):
            return all(workload.read(client) == expected for client in clients for _ in range(20))

        assert a.store(workload.prompt(0), workload.payload(99), overwrite=True)
        eventually(partial(all_read, workload.payload(99)), "the overwrite")
        assert b.delete(workload.prompt(0))
        assert all_read([], [b])
        eventually(partial(all_read, []), "the delete")
        assert a.store(workload.prompt(0), workload.payload(0))
        eventually(partial(all_read, workload.payload(0)), "the store")
        eventually(workload.is_balanced, "the balance", deadline_s=120)
        flags = ["--endpoint", cluster.endpoints[0]]
        assert run(["namespace", "invalidate", a.namespace, *flags]) == 0
        eventually(partial(all_read, []), "the invalidation")


def test_an_erasure_reaches_the_mirrors(cluster):
    with owned_by("ann"), spread_out(cluster) as workload, PromptStore(cluster.endpoints) as store:
        assert counters(workload.clients[0], "mirrored_slots").total()
        assert delete_user(store, "ann").unconfirmed == ()
        eventually(lambda: not any(map(workload.read, workload.clients * 20)), "the erasure")


def test_values_by_key_are_read_from_mirrors(cluster):
    options = {
        "endpoints": cluster.endpoints,
        "namespace": "keyed",
        "zone": "a",
        "transport": "tcp",
    }
    data, buffer = secrets.token_bytes(4_096), bytearray(4_096)
    with closing(
        KeyedStore(ConnectorSettings.parse(options), keyed_fingerprint("m", ""), 1)
    ) as store:
        assert store.put([Value(b"key", [memoryview(data)])]) == [True]

        def is_read_from_three_nodes():
            before = counters(store.client, "read_hits")
            for _ in range(200):
                buffer[:] = bytes(len(buffer))
                store.exists([b"key"])
                assert store.get([Value(b"key", [memoryview(buffer)])]) == [True]
                assert buffer == data
            return len(counters(store.client, "read_hits") - before) >= 3

        eventually(is_read_from_three_nodes, "mirrors", deadline_s=120)


def test_a_killed_mirror_costs_no_hit_and_idle_mirrors_end(cluster):
    with spread_out(cluster) as workload:
        a = workload.clients[0]
        slot = a.lookup(workload.prompt(0)).blocks[0].slot
        victim = a.core.operations.meta.sharing_nodes(slot)[-1].name
        cluster.kill(victim)
        assert all(workload.read(a) == workload.payload(0) for _ in range(100))
        cluster.restart(victim)
        eventually(lambda: not counters(a, "mirrored_slots").total(), "no mirrors", deadline_s=150)


def test_large_blocks_stay_readable_over_tls_while_a_mirrored_slot_moves(tmp_path):
    authority, pem, ca = trustme.CA(), tmp_path / "node.pem", tmp_path / "ca.pem"
    issued = authority.issue_cert("127.0.0.1", *(f"kvorum-a-{shard}" for shard in range(3)))
    issued.private_key_and_cert_chain_pem.write_to_path(pem)
    authority.cert_pem.write_to_path(ca)
    files = {"tls-ca": str(ca), "tls-cert": str(pem), "tls-key": str(pem)}
    settings = LocalSettings(zones=1, shards=3, memory_bytes=128 << 20, node_flags=files)
    tls = Tls.from_files(ca=ca, cert=pem, key=pem)
    with (
        LocalCluster(settings) as cluster,
        spread_out(cluster, "a", block_bytes=512 << 10, tls=tls) as workload,
    ):
        (client,) = workload.clients
        assert counters(client, "mirrored_bytes").total() >= 4 * workload.block_bytes
        slot = client.lookup(workload.prompt(0)).blocks[0].slot
        owner = client.core.operations.meta.map.shard_of(slot)
        flags = ["--endpoint", cluster.endpoints[0], "--cluster", str(cluster.cluster_file)]
        flags += [f"--{name}={path}" for name, path in files.items()]
        assert run(["shards", "remove", str(owner), *flags]) == 0

        def has_moved():
            workload.run(20)
            return owner not in client.topology().slots_by_shard

        eventually(has_moved, "the moves", deadline_s=180)
        eventually(workload.is_balanced, "the balance", deadline_s=120)
        assert client.delete(workload.prompt(0))
        blocks = 4 * COLD_PROMPTS
        eventually(lambda: sum(node.blocks for node in client.status()) == blocks, "the delete")
