"""The figures that users read, against traffic whose true values are known.

One cluster has TLS, two shards, disks, RESP ports and a one-sided transport. Its nodes in zone b
run without the C module.
"""

import asyncio
import json
import re
import secrets
import shutil
import ssl
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import grpc
import pytest
import trustme

from kvorum.autoscaler.signals.estimator import SignalEstimator
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.commands.status.command import report
from kvorum.client import AsyncAdmin, AsyncClient, Client, NamespacePolicy, Tls
from kvorum.client.cluster.usage_meter import unmetered
from kvorum.client.lowlevel.opaque import OpaqueBlock, OpaqueOps
from kvorum.client.transport.rpc import namespace_ref
from kvorum.core import limits
from kvorum.core.errors import QuotaError
from kvorum.core.fingerprint import opaque_fingerprint
from kvorum.offload.transports import GROUP
from kvorum.v1 import bulk_pb2, bulk_pb2_grpc, cache_pb2, cache_pb2_grpc
from kvorum.v1.context import request_context
from tests.integration.operations.observed import http_get
from tests.integration.resp.support import Wire as RespWire
from tests.integration.support.plugins import install
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, store
from tests.integration.support.settling import eventually
from tests.integration.support.usage import admin_token
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

KV = replace(TENSORS, block_tokens=256)
BLOCK_BYTES = 64 << 10
SEGMENT_BLOCKS = 8
SETTINGS = replace(
    NO_HEDGING, hedge_max_s=5.0, lookup_budget_s=TIMEOUT_S, fetch_deadline_s=TIMEOUT_S
)


class Site:
    def __init__(self, cluster):
        self.cluster = cluster
        self.ca, self.pem = cluster.directory / "ca.pem", cluster.directory / "node.pem"
        self.tls = Tls.from_files(ca=self.ca, cert=self.pem, key=self.pem)

    def options(self, namespace, policy=None, settings=None, **options):
        return {
            "namespace": namespace,
            "fingerprint": KV,
            "zone": "a",
            "tls": self.tls,
            "policy": NamespacePolicy(**policy or {}),
            "settings": replace(SETTINGS, **settings or {}),
        } | options

    @contextmanager
    def client(self, *arguments, **options):
        with Client(self.cluster.endpoints, **self.options(*arguments, **options)) as client:
            client.connect(TIMEOUT_S)
            yield client

    def channel(self, address):
        pems = (path.read_bytes() for path in (self.ca, self.pem, self.pem))
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(*pems))

    def admin(self, work):
        return self.observer.run(work(self._admin))

    @contextmanager
    def connected(self):
        async def open_admin():
            return AsyncAdmin(self.cluster.endpoints, token=admin_token(self.cluster), tls=self.tls)

        with self.client("observer", settings={"call_deadline_s": TIMEOUT_S}) as self.observer:
            self._admin = self.observer.run(open_admin())
            try:
                yield self
            finally:
                self.admin(lambda admin: admin.close())

    def status(self):
        """Return what `kvorum status --json` prints."""
        edges = self.admin(lambda admin: admin.edges.list()) if self.cluster.edges else []
        return report(self.observer.topology(), self.observer.status(), edges=edges)

    def namespace(self, name):
        return next(use for use in self.status()["namespaces"] if use["name"] == name)

    def loads(self):
        return self.admin(lambda admin: admin.load.collect(TIMEOUT_S))

    def figures(self):
        """Return the sums of `kvorum status`, of the metrics and of the status counters."""
        status = eventually(self.status, holds=lambda one: one["total"]["nodes_up"] == 6)
        found = Counter(
            hits=status["total"]["lookup_hits"],
            misses=status["total"]["lookup_misses"],
            restored=status["cost"]["restored_bytes"],
            crossed=status["cost"]["cross_zone_bytes"],
        )
        for use in status["namespaces"]:
            found.update(namespace_hits=use["lookup_hits"], namespace_misses=use["lookup_misses"])
        for node in status["nodes"]:
            found.update(node["misses"])
            found.update(node["counters"])
        for node in status["nodes"] + status["edges"]:
            text = http_get(f"{node['http_url']}/metrics").decode()
            for metric, value in re.findall(r"(?m)^(\w+_total)\{.*\} (.+)$", text):
                found[metric] += float(value)
        return found


class Interval:
    """What the figures of a site have gained since this was created."""

    def __init__(self, site):
        self._site, self._figures, self._loads = site, site.figures(), site.loads()

    def growth(self):
        return self._site.figures() - self._figures

    def check(self, hits, misses, restored, block_tokens=KV.block_tokens):
        """Check the status and the metrics, and return the growth of all figures."""
        grown = eventually(
            self.growth,
            holds=lambda one: one["hits"] + one["misses"] >= hits + misses,
            deadline_s=TIMEOUT_S,
        )
        assert (grown["hits"], grown["misses"], grown["restored"]) == (hits, misses, restored)
        assert (grown["namespace_hits"], grown["namespace_misses"]) == (hits, misses)
        assert grown["kvorum_namespace_hit_tokens_total"] == hits * block_tokens
        assert grown["kvorum_namespace_missed_tokens_total"] == misses * block_tokens
        at_edges = grown["kvorum_edge_restored_bytes_total"]
        assert grown["kvorum_restored_bytes_total"] + at_edges == restored
        return grown

    def signals(self):
        """Return the signals of one second, with `bandwidth_load` in blocks."""
        before, after = self._loads, self._site.loads()
        for name, earlier in (before.nodes | before.edges).items():
            (after.nodes | after.edges)[name].uptime_s = earlier.uptime_s + 1
        estimator = SignalEstimator(
            SignalSettings(rated_bytes_per_s=BLOCK_BYTES / len(after.nodes))
        )
        estimator.update(0, before)
        return estimator.update(1, after).signals


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory, authority = tmp_path_factory.mktemp("figures"), trustme.CA()
    names = [f"kvorum-{zone}-{shard}" for zone in ("a", "b", "c", "edge") for shard in (0, 1)]
    issued = authority.issue_cert("127.0.0.1", *names)
    issued.private_key_and_cert_chain_pem.write_to_path(pem := directory / "node.pem")
    authority.cert_pem.write_to_path(ca := directory / "ca.pem")

    def wrap(name, command):
        environment = ["env", "KVORUM_NATIVE=0"] if "-b-" in name else []
        flags = [] if "edge" in name else ["--one-sided-transport=tiny"]
        return [*environment, *command, *flags]

    settings = LocalSettings(
        shards=2,
        memory_bytes=16 << 20,
        disk_bytes=256 << 20,
        resp=True,
        drain_s=0,
        directory=directory,
        node_flags={"tls-ca": str(ca), "tls-cert": str(pem), "tls-key": str(pem)},
        wrap=wrap,
    )
    with pytest.MonkeyPatch.context() as patch:
        source = Path(__file__).parents[1] / "offload/plugin"
        install({GROUP: {"tiny": "tiny_transport:TinyTransport"}}, directory, patch, source)
        with LocalCluster(settings) as cluster, Site(cluster).connected() as site:
            yield site


@pytest.fixture
def name():
    return secrets.token_hex(4)


def draw(blocks, seed=0):
    return Prompt.draw(blocks, seed, fingerprint=KV)


@pytest.mark.parametrize(
    ("carrier", "policy", "settings", "zone"),
    [
        ("shm", {"replicas": 2}, {}, "a"),
        ("tcp", {"replicas": 3}, {"transport": "tcp"}, "b"),
        ("grpc", {"replicas": 2}, {"transport": "grpc"}, None),
        ("tiny", {"replicas": 1}, {"transport": "tcp", "one_sided_transport": "tiny"}, "a"),
        ("shm", {"replicas": 1, "locality": "local"}, {}, "b"),
        ("tcp", {"replicas": 3, "tier": "strong"}, {"transport": "tcp"}, "a"),
    ],
)
def test_misses_hits_and_partial_hits_count_once(site, name, carrier, policy, settings, zone):
    """Method: each prompt misses, is stored, is found twice, and is fetched with a new tail."""
    prompts = [draw(blocks, blocks) for blocks in (1, 6, 25)]
    with site.client(name, policy, settings, zone=zone) as client:
        store(client, first := draw(1, 99))
        hit = unmetered(client.lookup(first.tokens))
        eventually(lambda: carrier in client.fetch(hit).bytes_by_transport)
        client.status()  # sends its tally first
        interval = Interval(site)
        for prompt in prompts:
            assert not client.lookup(prompt.tokens)
            store(client, prompt)
            client.lookup(prompt.tokens)
            load(client, prompt.tokens)
            load(client, prompt.tokens + draw(10).tokens)
        assert client.stats.fetched_bytes_by_transport[carrier] > BLOCK_BYTES
    grown = interval.check(3 * 32, 32 + 3 * 10, 2 * 32 * BLOCK_BYTES)
    assert grown["kvorum_missed_blocks_total"] == grown["NEVER_STORED"] == 62
    signals = interval.signals()
    assert signals["token_hit_ratio"] == pytest.approx(96 / 158)
    assert signals["bandwidth_load"] == pytest.approx(3 * 32, rel=0.05)
    (billed,) = site.admin(lambda admin: admin.billing.usage(namespace=name))
    assert (billed.requests, billed.cached_tokens) == (6, 2 * 32 * KV.block_tokens)


def test_sizes_and_traffic_between_zones(site, name):
    interval, size = Interval(site), 32 * BLOCK_BYTES
    with site.client(name, {"replicas": 3}) as client:
        store(client, draw(32))
    use = eventually(
        lambda: site.namespace(name),
        holds=lambda use: use["cross_zone_bytes"] >= 2 * size and use["blocks"] == 96,
    )
    grown = interval.check(0, 0, 0)
    assert (use["blocks"], use["used_bytes"], use["cross_zone_bytes"]) == (96, 3 * size, 2 * size)
    assert grown["stored_blocks"] == 32
    assert 2 * size <= grown["crossed"] < 3 * size  # with heartbeats and Raft


def test_shared_memory_counts_reads_and_not_lookups(site, name):
    """Method: the client stays open, so it has to report by itself."""
    interval, prompt = Interval(site), draw(4)
    with site.client(name, {"replicas": 3}) as client:
        store(client, prompt)
        for _ in range(5):
            client.lookup(prompt.tokens, lease_s=0)  # with a disk, a lease prevents locations
        interval.check(20, 0, 0)
        hit = client.lookup(prompt.tokens, lease_s=0)
        client.fetch(hit)
        client.fetch(hit, layers=(0, 1))
        with client.view(hit), client.view(hit, layers=(1, 2)):
            assert client.stats.views == 2
    grown = interval.check(24, 0, 12 * BLOCK_BYTES)
    assert grown["located_bytes"] == 4 * BLOCK_BYTES
    assert grown["kvorum_read_parts_total"] == 16

    def on_page():
        url = site.status()["nodes"][0]["http_url"]
        uses = json.loads(http_get(f"{url}/status.json"))["namespaces"]
        return [(use["lookup_hits"], use["lookup_misses"]) for use in uses if name in use["name"]]

    eventually(on_page, holds=[(24, 0)].__eq__)


def test_segments_after_a_gap_are_misses(site, name):
    interval, prompt = Interval(site), draw(4 * SEGMENT_BLOCKS)
    with site.client(name, {"replicas": 1}) as client:
        store(client, prompt)
        client.delete(prompt.tokens[: limits.SEGMENT_TOKENS])
        assert not client.lookup(prompt.tokens + draw(3, 1).tokens)
    grown = interval.check(0, 35, 0)
    assert (grown["INVALIDATED"], grown["NEVER_STORED"]) == (32, 3)


def test_a_hit_in_another_zone_is_no_miss(site, name):
    interval, prompt = Interval(site), draw(12)
    with site.client(name, {"locality": "local", "prefer_latency": True}) as writer:
        store(writer, prompt)
    with site.client(name, zone="c") as reader:
        load(reader, prompt.tokens)
    interval.check(12, 0, 12 * BLOCK_BYTES)


def test_compressed_blocks_count_at_their_full_size(site, name):
    interval, prompt = Interval(site), draw(4)

    async def work():
        options = site.options(name, {"codec": "lossless"})
        async with AsyncClient(site.cluster.endpoints, **options) as client:
            await client.connect(TIMEOUT_S)
            await client.store(prompt.tokens, prompt.kv.astype(bool).astype(prompt.kv.dtype))
            return await client.fetch(await client.lookup(prompt.tokens))

    assert sum(asyncio.run(work()).bytes_by_zone.values()) < 3 * BLOCK_BYTES
    interval.check(4, 0, 4 * BLOCK_BYTES)


def test_misses_that_bloom_filters_answer_count(site, name):
    interval, prompt = Interval(site), draw(3)
    with site.client(name, settings={"filter_age_s": 4.0}) as client:
        eventually(lambda: client.lookup(prompt.tokens) or client.stats.filtered_lookups > 3)
        lookups = client.stats.lookups
    interval.check(0, 3 * lookups, 0)


def test_independent_blocks_and_fetches_without_a_lookup(site, name):
    interval, size = Interval(site), limits.SEGMENT_TOKENS
    blocks = [OpaqueBlock(bytes([at]), [memoryview(bytearray(1000))], 1000) for at in range(10)]
    with site.client(name, fingerprint=opaque_fingerprint("keyed", block_tokens=size)) as client:
        ops = OpaqueOps(client)
        ops.store(blocks[3:], 0)
        ops.lookup([block.name for block in blocks], 0, 1.0)
        assert len(ops.fetch(blocks, 0)) == len(ops.fetch(blocks[3:], 0)) == 7
    interval.check(7, 3, 14_000, size)


@pytest.mark.parametrize("tier", ["eventual", "strong"])
def test_a_grpc_caller_without_tallies_is_counted_by_the_node(site, name, tier):
    interval, prompt = Interval(site), draw(3)
    with site.client(name, {"replicas": 3, "tier": tier}) as client:
        store(client, prompt)
    scope = {"context": request_context(b""), "namespace": namespace_ref(name, KV.digest())}
    tokens = prompt.tokens + draw(2, 1).tokens
    for member in (member for member in site.cluster.members if member.zone == "a"):
        with site.channel(member.address) as channel:
            cache = cache_pb2_grpc.CacheServiceStub(channel)
            found = cache.Lookup(cache_pb2.LookupRequest(token_ids=tokens, describe=True, **scope))
            if items := [cache_pb2.GetItem(block=b.block) for b in found.blocks if not b.miss]:
                list(cache.Get(cache_pb2.GetRequest(items=items, **scope)))
    interval.check(3, 2, 3 * BLOCK_BYTES)


@pytest.mark.parametrize("transport", ["auto", "tcp", "grpc"])
def test_a_refused_store_is_one_error_and_a_new_namespace_is_none(site, name, transport):
    """The client retries a refused store, so the errors are compared with its requests."""

    def errors():
        found = Counter()
        for node in site.status()["nodes"]:
            text = http_get(f"{node['http_url']}/metrics").decode()
            for code, value in re.findall(r'request_errors_total\{.*code="(\w+)".* (.+)', text):
                found[code] += float(value)
            for value in re.findall(r"kvorum_request_duration_seconds_count\{.* (.+)", text):
                found["requests"] += float(value)
        return found

    before, prompt = errors(), draw(SEGMENT_BLOCKS)
    site.admin(lambda admin: admin.set_quota("default", 1))
    try:
        with site.client(name, {"replicas": 1}, {"transport": transport}) as client:
            assert client.store(prompt.tokens, prompt.kv).stored == 0
    finally:
        site.admin(lambda admin: admin.set_quota("default", 0))
    grown = errors() - before
    assert grown[QuotaError.code.name.lower()] == grown["requests"] > 0
    assert grown["namespace_not_found"] == 0


def test_reserved_blocks_of_a_file_system_are_not_shown_as_used(site):
    text = http_get(f"{site.status()['nodes'][0]['http_url']}/metrics").decode()
    size = float(re.search(r"kvorum_filesystem_size_bytes\{.* (.+)", text)[1])
    usage = shutil.disk_usage(site.cluster.directory)
    assert size == pytest.approx(usage.used + usage.free, rel=0.02)


def test_invalid_tallies_are_refused(site, name):
    scope = {"context": request_context(b""), "namespace": namespace_ref(name, KV.digest())}
    with site.channel(site.cluster.endpoints[0]) as channel:
        for counts in (
            *({"hit_blocks": 1 << 48}, {"edge_blocks": 1}, {"missed_blocks": {99: 1}}),
            *({"supplied_disk_tokens": 1 << 48}, {"prefetched_tokens": 1}),
        ):
            with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
                bulk_pb2_grpc.BulkServiceStub(channel).Tally(
                    bulk_pb2.TallyRequest(**scope, **counts)
                )


@pytest.mark.parametrize("checks_first", [False, True])
def test_redis_clients_count(site, checks_first):
    interval, tls = Interval(site), ssl.create_default_context(cafile=site.ca)
    tls.load_cert_chain(site.pem)
    with RespWire(site.cluster.resp_endpoints[0], tls) as redis:
        for key in range(8):
            redis.call("SET", f"key{key}", bytes(BLOCK_BYTES))
        for key in range(10):
            if checks_first:
                redis.call("EXISTS", f"key{key}")
            if key < 8 or not checks_first:
                redis.call("GET", f"key{key}")
    interval.check(8, 2, 8 * BLOCK_BYTES, limits.BLOCK_TOKENS_DEFAULT)
    signals = interval.signals()
    assert signals["token_hit_ratio"] == pytest.approx(0.8)
    assert signals["bandwidth_load"] == pytest.approx(16, rel=0.05)
    assert signals["latency_p99"]


def test_hits_on_disk_count(site, name):
    prompts, interval = [draw(SEGMENT_BLOCKS, seed) for seed in range(80)], Interval(site)
    with site.client(name, {"locality": "writer", "replicas": 1}) as client:
        for number, prompt in enumerate(prompts):
            store(client, prompt)
            if number % 10 == 0:
                eventually(
                    lambda: (
                        not any(one.counters["cold_unwritten_blocks"] for one in client.status())
                    )
                )
        for prompt in prompts:
            client.fetch(client.lookup(prompt.tokens, lease_s=0))
    assert interval.check(640, 0, 640 * BLOCK_BYTES)["kvorum_cold_read_blocks_total"]


@pytest.mark.parametrize("transport", ["tcp", "grpc"])
def test_hedged_requests_count_once(site, name, transport):
    """Method: the nearest replica is paused, and serves its requests after the other one has."""
    interval, prompt = Interval(site), draw(4)
    settings = {
        "transport": transport,
        "hedge_burst": 16,
        "hedge_budget": 0.05,
        "hedge_max_s": 0.25,
    }
    with (
        site.client(name, {"replicas": 3}, settings) as scheduler,
        site.client(name, settings=settings) as worker,
    ):
        store(worker, prompt)
        eventually(lambda: site.namespace(name)["blocks"] == 12)
        hit = scheduler.lookup(prompt.tokens)
        scheduler.status()
        site.cluster.pause(nearest := hit.blocks[0].nodes[0])
        try:
            assert scheduler.lookup(prompt.tokens)
            assert worker.fetch(hit)
        finally:
            site.cluster.resume(nearest)
        assert scheduler.stats.hedges + worker.stats.hedges
    interval.check(8, 0, 4 * BLOCK_BYTES)


def test_reads_at_an_edge_count_for_the_cluster(site, name):
    site.cluster.add_edge()
    site.admin(lambda admin: admin.edges.offload(1.0))
    interval, prompt, blocks = Interval(site), draw(4), 0
    for transport in ("auto", "grpc"):
        with site.client(name, settings={"transport": transport}) as client:
            store(client, prompt)
            eventually(lambda c=client: load(c, prompt.tokens) and c.stats.fetched_edge_blocks > 8)
            client.lookup(draw(5, 1).tokens)
            blocks += client.stats.fetched_blocks
    site.admin(lambda admin: admin.edges.offload(0))
    grown = interval.check(blocks, 10, blocks * BLOCK_BYTES)
    assert grown["kvorum_edge_restored_bytes_total"] > 16 * BLOCK_BYTES
    assert grown["kvorum_edge_hit_blocks_total"] > 16


def test_refill_and_migration_are_no_client_traffic(site, name):
    with site.client(name, {"replicas": 3}) as client:
        for seed in range(64):
            store(client, draw(1, seed))
    site.cluster.kill("kvorum-c-1")
    site.cluster.restart("kvorum-c-1")
    interval = Interval(site)
    site.admin(lambda admin: admin.shards.rebalance(weights={0: 3, 1: 1}))
    eventually(interval.growth, holds=lambda grown: grown["moved_bytes"], deadline_s=60)
    assert not interval.check(0, 0, 0)["stored_blocks"]
    assert interval.signals()["bandwidth_load"] < 0.5
