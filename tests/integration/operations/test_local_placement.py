"""Local placement on clusters of real processes."""

import asyncio
import json
import random
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

import numpy as np
import pytest

from kvorum.cli.main import run
from kvorum.client import Client, ClientSettings, Consistency, NamespacePolicy
from kvorum.client.api.explain import explain
from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.v1.zone_traffic import cross_zone_bytes
from tests.integration.node.rig import OPAQUE, TENSORS
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

BLOCK_BYTES = 256 << 10
SETTINGS = ClientSettings(transport="tcp", lookup_budget_s=5.0, call_deadline_s=20.0)
LOCAL = NamespacePolicy(locality="local")


def priced(*, is_tuned=True, **settings):
    flags = {"cross-zone-price": "$0.02/GB"} | ({"repair-s": "0.3"} if is_tuned else {})
    return LocalCluster(LocalSettings(memory_bytes=64 << 20, node_flags=flags, **settings))


@pytest.fixture(scope="module")
def cluster():
    with priced() as running:
        yield running


@contextmanager
def clients(cluster, policy=LOCAL, fingerprint=OPAQUE):
    """Yield a client of one new namespace for each zone."""
    options = {"namespace": secrets.token_hex(4), "fingerprint": fingerprint, "settings": SETTINGS}
    options |= {"policy": policy} if policy else {}
    with ExitStack() as stack:
        opened = [stack.enter_context(Client(cluster.endpoints, zone=z, **options)) for z in "abc"]
        for client in opened:
            client.connect(20)
        yield opened


def prompt(number, blocks=2):
    return np.full(16 * blocks, number, np.uint32)


def payload(number, blocks=2):
    return [random.Random(f"{number} {at}").randbytes(BLOCK_BYTES) for at in range(blocks)]


def store(client, number, blocks=2):
    assert client.store(prompt(number, blocks), payload(number, blocks)).stored == blocks


def hits(client, number, blocks=2):
    found = client.fetch(client.lookup(prompt(number, blocks)))
    return list(map(bytes, found.blocks)) == payload(number, blocks)


def zones(client, number, blocks=2):
    return {"".join(sorted(stat.zones)) for stat in client.stat(prompt(number, blocks))}


def crossed(client):
    return sum(cross_zone_bytes(node.counters) for node in client.status())


def replicated(client):
    """Return the payload of the client's namespace that nodes sent to each other."""
    uses = (use for node in client.status() for use in node.namespaces)
    return sum(use.cross_zone_bytes for use in uses if use.name == client.namespace)


@pytest.fixture
def kvorum(capsys):
    def call(cluster, *arguments, admin=False):
        flags = ["--endpoint", cluster.endpoints[0], "--json"]
        flags += ["--cluster", str(cluster.cluster_file)] if admin else []
        assert run([*arguments, *flags]) == 0
        return json.loads(capsys.readouterr().out.splitlines()[-1])

    return call


def is_ready(client):
    return all(node.counters.get("ready") for node in client.status())


@pytest.mark.smoke
def test_stores_and_lookups_stay_in_their_zone(cluster):
    with clients(cluster) as (a, b, _):
        before = crossed(a)
        store(a, 1, 16)
        assert hits(a, 1, 16)
        assert not b.lookup(prompt(1, 16))
        assert b.run(explain(b.core, prompt(1, 16), None)).cause == "OTHER_ZONE"
        assert zones(b, 1, 16) == {"a"}
        assert crossed(a) - before < 4 * BLOCK_BYTES


def test_parts_of_all_ranks_stay_in_their_zone(cluster):
    options = {"namespace": "ranks", "fingerprint": replace(OPAQUE, kv_heads=2, tp_size=2)}
    for part in range(2):
        with Client(
            cluster.endpoints, zone="b", policy=LOCAL, part=part, writer="w", **options
        ) as rank:
            rank.connect(20)
            assert all(rank.store(prompt(number), payload(number)) for number in range(6))
            assert not part or all(zones(rank, number) == {"b"} for number in range(6))


@pytest.mark.smoke
def test_remote_hit_crosses_once_if_latency_is_preferred(cluster):
    with clients(cluster, replace(LOCAL, prefer_latency=True)) as (a, b, _):
        store(a, 1, 16)
        with ThreadPoolExecutor(3) as threads:
            assert all(threads.map(lambda _: hits(b, 1, 16), range(6)))
        assert zones(a, 1, 16) == {"ab"}
        assert replicated(a) == 16 * BLOCK_BYTES
        assert set(b.stats.fetched_bytes_by_zone) == {"b"}
        assert a.delete(prompt(1, 16)) == 16
        assert zones(a, 1, 16) == {""}


def test_a_delete_counts_blocks_that_a_tombstone_reaches_first(cluster, monkeypatch):
    with clients(cluster) as (a, _, _):
        store(a, 1)
        operations = a.core.operations._block_ops
        call_node = operations._call_node

        async def holder_last(meta, member, blocks, build, items_of, deadline):
            if member.zone == "a" and "delete" in build.__qualname__:
                while (await operations.stat(meta, blocks, deadline, Consistency.REPLICA))[0].zones:
                    await asyncio.sleep(0.01)
            return await call_node(meta, member, blocks, build, items_of, deadline)

        monkeypatch.setattr(operations, "_call_node", holder_last)
        assert a.delete(prompt(1)) == 2


@pytest.mark.parametrize("is_copied", [False, True])
def test_a_late_response_does_not_send_a_fetch_to_another_zone(cluster, is_copied):
    with clients(cluster, replace(LOCAL, prefer_latency=True)) as (a, b, _):
        store(a, 1)
        assert not is_copied or hits(b, 1)
        # On a busy machine, another zone may answer a lookup before this zone does.
        holder = "kvorum-b-0" if is_copied else "kvorum-a-0"
        hit = eventually(
            lambda: b.lookup(prompt(1)),
            f"a hit at {holder}",
            holds=lambda hit: [block.nodes for block in hit.blocks] == [(holder,)] * 2,
        )
        operations = b.core.operations
        operations.health.of("kvorum-b-0").breaker.record_timeout()
        ranked = operations.planner.fetch_candidates(operations.meta, hit.blocks, ())
        assert not is_copied or ranked == [["kvorum-b-0"]] * 2
        assert list(map(bytes, b.fetch(hit).blocks)) == payload(1)
        assert set(b.stats.fetched_bytes_by_zone) == {"b"}


@pytest.mark.parametrize("size", [1 << 20, 20 << 20])
def test_keyed_values_are_copied_on_read(cluster, size):
    options = {"endpoints": cluster.endpoints, "namespace": f"keyed-{size}", "transport": "tcp"}
    options |= {"prefer_latency": "yes", "ttl_s": "1h"}
    a, b = (
        KeyedStore(ConnectorSettings.parse(options | {"zone": zone}), keyed_fingerprint("m", ""), 1)
        for zone in "ab"
    )
    data, buffer = random.Random(0).randbytes(size), bytearray(size)
    with closing(a), closing(b):
        assert a.put([Value(b"key", [memoryview(data)])]) == [True]
        assert b.get([Value(b"key", [memoryview(buffer)])]) == [True]
        assert buffer == data
        fetched = b.client.stats.fetched_bytes_by_zone
        assert {zone for zone in fetched if fetched[zone]} == {"b"}
        assert a.delete([b"key"])


def test_new_namespaces_of_model_kv_follow_the_price(cluster, kvorum):
    def locality(policy, fingerprint):
        with clients(cluster, policy, fingerprint) as (client, _, _):
            return kvorum(cluster, "namespace", "show", client.namespace)["policy"]["locality"]

    assert locality(None, TENSORS) == "local"
    assert locality(None, OPAQUE) == "spread"
    assert locality(NamespacePolicy(), TENSORS) == "spread"
    assert locality(NamespacePolicy(locality="auto", replicas=2), TENSORS) == "spread"
    assert locality(NamespacePolicy(locality="auto", tier="strong"), TENSORS) == "spread"
    assert kvorum(cluster, "prices", admin=True)["cross_zone_price"] == 0.02
    assert kvorum(cluster, "prices", "--cross-zone-price", "0", admin=True)["fetch_cheaper"]
    try:
        eventually(lambda: locality(None, TENSORS) == "spread", "the prices apply")
        with clients(cluster) as (a, b, _):
            store(a, 1)
            assert hits(b, 1)
    finally:
        kvorum(cluster, "prices", "--reset", admin=True)
        eventually(lambda: locality(None, TENSORS) == "local", "the prices apply")


def test_a_namespace_is_switched_live(cluster, kvorum):
    with clients(cluster, NamespacePolicy()) as (a, _, _):
        update = (cluster, "namespace", "update", a.namespace, "--locality")
        assert run([*update[1:-1], "--prefer-latency", "--endpoint", cluster.endpoints[0]]) == 2
        assert kvorum(*update, "local")["policy"]["replicas"] == 1
        with Client(cluster.endpoints, namespace=a.namespace, fingerprint=OPAQUE, zone="c") as c:
            c.connect(20)
            for number in range(4):
                store(c, number)
            assert {zone for number in range(4) for zone in zones(c, number)} == {"c"}
            assert kvorum(*update, "spread")["policy"]["replicas"] == 2
            eventually(lambda: all(len(min(zones(c, n), key=len)) == 2 for n in range(4)), "repair")


def test_much_used_prefix_is_copied_only_within_the_budget(cluster, kvorum):
    with clients(cluster) as (a, b, _):
        store(a, 1)
        store(a, 2)
        assert all(hits(a, 1) for _ in range(40))
        a.pin(prompt(2))
        assert (zones(a, 1), zones(a, 2)) == ({"a"}, {"abc"})
        flags = ("--cross-zone-price", "0.0002", "--copy-share", "100%")
        assert not kvorum(cluster, "prices", *flags, admin=True)["fetch_cheaper"]
        try:
            eventually(lambda: hits(a, 1) and zones(a, 1) == {"abc"}, "copies")
        finally:
            kvorum(cluster, "prices", "--reset", admin=True)
        assert hits(b, 1)
        assert kvorum(cluster, "status")["cost"]["restored_bytes"] > 80 * BLOCK_BYTES


def test_rolling_restart_keeps_prompts_and_a_killed_zone_keeps_pins():
    with priced(is_tuned=False) as cluster, clients(cluster) as all_zones:
        owners = {number: all_zones[number % 3] for number in range(60)}
        for number, client in owners.items():
            store(client, number)
        a, b, c = all_zones
        assert a.pin(prompt(0)) == 2
        for member in cluster.members:
            cluster.restart(member.name)
            eventually(lambda: is_ready(a), "readiness")
        eventually(lambda: all(hits(client, n) for n, client in owners.items()), "hits")
        assert [zones(a, n) for n in owners][1:] == [{"abc"[n % 3]} for n in owners][1:]
        cluster.kill_zone("a")
        assert hits(b, 0)
        assert hits(c, 0)
        assert not a.lookup(prompt(0), budget_s=1)
        assert a.run(explain(a.core, prompt(0), None)).cause == "NODE_DOWN"
        cluster.restart("kvorum-a-0")
        eventually(lambda: hits(a, 0), "the pinned prefix is back")
        assert all(stat.pinned for stat in a.stat(prompt(0)))


def test_a_missed_delete_is_found_by_the_audit():
    """The tombstones for zone c are lost: it is paused, and the members that queued them die."""
    with priced() as cluster, clients(cluster) as (a, _, c):
        store(a, 1)
        store(c, 1)
        cluster.pause("kvorum-c-0")
        eventually(lambda: not a.status()[2].reachable, "zone c is hung")
        eventually(
            lambda: (
                not any(peer.connected for n in a.status() for peer in n.peers if peer.zone == "c")
            ),
            "streams end",
            deadline_s=60,
        )
        assert a.delete(prompt(1)) == 2
        for zone in "ab":
            cluster.kill_zone(zone)
        cluster.resume("kvorum-c-0")
        eventually(lambda: hits(c, 1), "zone c still has its copy")
        for zone in "ab":
            cluster.restart(f"kvorum-{zone}-0")
        eventually(lambda: zones(c, 1) == {""}, "the delete")


def test_a_full_peer_evicts_nothing_for_a_draining_member():
    with priced(zones=2) as cluster, clients(cluster) as (a, b, _):
        for number in range(100):  # 50 of 64 MiB
            store(a, number)
            store(b, 100 + number)
        cluster.restart("kvorum-a-0")
        eventually(lambda: is_ready(b), "readiness")
        assert all(hits(b, 100 + number) for number in range(100))
        eventually(lambda: 10 <= sum(hits(a, number) for number in range(100)) <= 16, "hits")


@pytest.mark.usefixtures("short_timers")
def test_blocks_stay_in_their_zone_when_slots_move(kvorum):
    with priced(shards=2, spare_shards=1) as cluster, clients(cluster) as all_zones:
        owners = {number: all_zones[number % 3] for number in range(30)}
        for number, client in owners.items():
            store(client, number)
        a = all_zones[0]
        kvorum(cluster, "shards", "add", "1", admin=True)
        eventually(lambda: a.topology().slots_by_shard.get(1) == 8_192, "moves", deadline_s=180)
        eventually(lambda: all(hits(client, n) for n, client in owners.items()), "hits")
        # `stat` uses the client's map, which may not have the last batch yet.
        expected = [{"abc"[n % 3]} for n in owners]
        eventually(lambda: [zones(a, n) for n in owners], "zones", holds=expected.__eq__)
