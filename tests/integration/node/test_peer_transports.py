"""Which transport carries replication, migration and strong payloads on real clusters with TLS."""

import asyncio
import random
from contextlib import contextmanager
from functools import cache
from itertools import count, permutations

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, Client, ClientSettings, NamespacePolicy
from kvorum.core.errors import KvorumError
from kvorum.placement.cluster_file import ClusterFile
from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.chaos.faults.partition import PartitionProxy
from kvorum.v1.batching import PAYLOAD_BYTES_MAX
from tests.integration.hosts.test_slow_holders import BulkProxy
from tests.integration.node.rig import MIB, Caller
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

A, B, C = (f"kvorum-{zone}-0" for zone in "abc")
SIZES = (100, MIB, 3 * MIB + 1)
BULK, GRPC = "peer_bulk_bytes", "peer_grpc_bytes"


class Rig:
    def __init__(self, cluster, tls):
        self.cluster, self.tls = cluster, tls
        self.blocks = {}

    def client(self, tier, zone="a"):
        client = Client(
            self.cluster.endpoints,
            namespace=tier,
            fingerprint=OPAQUE,
            policy=NamespacePolicy(
                tier=tier, replicas=len({one.zone for one in self.cluster.members})
            ),
            zone=zone,
            tls=self.tls,
            settings=ClientSettings(transport="tcp", lookup_budget_s=10.0),
        )
        client.connect(60.0)
        return client

    def counters(self, name):
        async def read():
            (member,) = [one for one in self.cluster.members if one.name == name]
            async with Caller(member.address, credentials=self.tls.credentials()) as caller:
                return dict((await caller.status()).counters)

        return asyncio.run(read())

    def store(self, client, size):
        number = len(self.blocks) + 1
        tokens, data = [number] * OPAQUE.block_tokens, random.Random(number).randbytes(size)
        eventually(lambda: attempt(lambda: client.store(tokens, [data])), "a store")
        self.blocks[number] = data
        return number

    def read(self, client, number):
        def fetched():
            hit = client.lookup([number] * OPAQUE.block_tokens)
            return hit.tokens and [bytes(one) for one in client.fetch(hit).blocks]

        assert eventually(lambda: attempt(fetched), "a read") == [self.blocks[number]]

    def exchange(self, tier, writer):
        """Store in one zone, and read everything in each zone from that zone's node."""
        with self.client(tier, writer) as client:
            numbers = [self.store(client, size) for size in SIZES]
        for zone in "abc":
            with self.client(tier, zone) as client:
                for number in numbers:
                    eventually(lambda: self.is_local(client, zone, number), "a copy")  # noqa: B023  # called at once

    def is_local(self, client, zone, number):
        before = client.stats.fetched_bytes_by_zone[zone]
        self.read(client, number)
        return client.stats.fetched_bytes_by_zone[zone] > before

    def wait_for_bulk(self, name, tier):
        """Store until a node has its sessions; return once it sends nothing over gRPC."""

        size = PAYLOAD_BYTES_MAX + 1  # a smaller strong block travels in a batch, on gRPC

        def uses_only_bulk():
            before = self.counters(name)
            self.store(client, size)
            after = eventually(
                lambda: self.counters(name),
                "two copies",
                holds=lambda now: now[BULK] + now[GRPC] >= before[BULK] + before[GRPC] + 2 * size,
            )
            return after[GRPC] == before[GRPC]

        with self.client(tier, name.split("-")[1]) as client:
            eventually(uses_only_bulk, "bulk sessions")


def attempt(call):
    try:
        return call()
    except KvorumError:
        return None


@contextmanager
def running(tmp_path, **settings):
    certificates = Certificates(tmp_path)
    local = LocalSettings(
        memory_bytes=128 * MIB,
        directory=tmp_path / "cluster",
        drain_s=0.0,
        node_flags=certificates.flags,
        **settings,
    )
    with LocalCluster(local) as cluster:
        yield Rig(cluster, certificates.tls)


@pytest.mark.smoke
def test_the_bulk_plane_carries_both_tiers_by_default_and_after_a_restart(tmp_path):
    with running(tmp_path) as rig:
        for tier in ("eventual", "strong"):
            rig.wait_for_bulk(A, tier)
            before = rig.counters(A)
            rig.exchange(tier, "a")
            after = rig.counters(A)
            batched_bytes = 2 * SIZES[0] if tier == "strong" else 0
            assert after[GRPC] - before[GRPC] <= batched_bytes
            assert after[BULK] - before[BULK] >= sum(SIZES)

        with rig.client("strong") as client:
            eventually(
                lambda: rig.store(client, MIB) and client.stats.stored_bytes_by_transport["tcp"],
                "a session",
            )
            over_grpc = client.stats.stored_bytes_by_transport["grpc"]
            rig.cluster.kill(C)
            missed = rig.store(client, 3 * MIB)
            rig.read(client, missed)
            assert client.stats.stored_bytes_by_transport["grpc"] == over_grpc
            assert client.stats.fetched_bytes_by_transport["tcp"] >= 3 * MIB

        rig.cluster.restart(C)
        eventually(
            lambda: rig.counters(C), "repair", holds=lambda now: now[BULK] + now[GRPC] >= 3 * MIB
        )
        rig.wait_for_bulk(A, "eventual")


def test_large_blocks_are_pulled_and_pulls_go_through_the_peer_proxy(tmp_path):
    def wrap(name, command):
        return ["env", *proxy.environment(name), *command]

    def is_pulled():
        before = rig.counters(A)["bulk_call_bytes_out"]
        rig.exchange("eventual", "a")
        return rig.counters(A)["bulk_call_bytes_out"] - before >= 2 * sum(SIZES[1:])

    def addresses():
        file = ClusterFile.parse((tmp_path / "cluster" / "cluster.toml").read_text())
        return {member.address: member.name for member in file.map.members}

    with PartitionProxy(addresses) as proxy, running(tmp_path, wrap=wrap) as rig:
        eventually(is_pulled, "pulls by both peers")
        proxy.cut([(B, A)])  # B still receives the stream, but its PULL is held
        received = rig.counters(B)["bulk_call_bytes_in"]
        with rig.client("eventual", "a") as client:
            number = rig.store(client, MIB)
        assert rig.counters(B)["bulk_call_bytes_in"] - received < MIB
        proxy.heal()
        with rig.client("eventual", "b") as client:
            eventually(lambda: rig.is_local(client, "b", number), "the copy after healing")


@pytest.mark.timeout(300)
def test_members_with_silent_bulk_ports_use_grpc_until_the_ports_are_back(tmp_path):
    def wrap(name, command):
        return ["env", *proxy.environment(name), *command]

    @cache
    def addresses():
        file = ClusterFile.parse((tmp_path / "cluster" / "cluster.toml").read_text())
        return {member.address: member.name for member in file.map.members}

    def is_stored_in_time():
        tokens = [next(numbers)] * OPAQUE.block_tokens
        return attempt(lambda: client.store(tokens, [bytes(3 * MIB)], deadline_s=1))

    numbers = count(1_000)
    with BulkProxy(addresses) as proxy, running(tmp_path, wrap=wrap) as rig:
        for tier in ("eventual", "strong"):
            rig.wait_for_bulk(A, tier)
        proxy.cut(permutations((A, B, C), 2))
        with rig.client("strong") as client:
            eventually(lambda: all(is_stored_in_time() for _ in range(3)), "strong stores")
        rig.exchange("eventual", "a")
        proxy.heal()
        for tier in ("eventual", "strong"):
            rig.wait_for_bulk(A, tier)


@pytest.mark.usefixtures("short_timers")
def test_a_migration_uses_the_bulk_plane(tmp_path):
    with running(tmp_path, zones=1, shards=2, spare_shards=1) as rig:
        token = ClusterFile.parse(rig.cluster.cluster_file.read_text()).admin_token

        async def migrate():
            async with AsyncAdmin(rig.cluster.endpoints, token=token, tls=rig.tls) as admin:
                await admin.shards.rebalance(add=[1])
                while not (await admin.shards.moves()).is_over:
                    await asyncio.sleep(0.1)

        with rig.client("eventual") as eventual, rig.client("strong") as strong:
            stored = [(one, rig.store(one, MIB)) for one in (eventual, strong) for _ in range(12)]
            asyncio.run(migrate())
            for client, number in stored:
                rig.read(client, number)
        source, target = rig.counters(A), rig.counters("kvorum-a-1")
        assert (source[BULK] >= MIB, source[GRPC]) == (True, 0)  # replication streams
        assert target[BULK] >= MIB  # strong fetches


def test_grpc_serves_a_member_without_a_bulk_port(tmp_path):
    def wrap(name, command):
        return [*command, "--bulk=false"] if name == B else command

    with running(tmp_path, wrap=wrap) as rig:
        for tier in ("eventual", "strong"):
            for writer in "ab":
                rig.exchange(tier, writer)
        counters = rig.counters(A)
        assert counters[GRPC] >= 2 * sum(SIZES)  # to B
        assert counters[BULK] >= sum(SIZES)  # to C
