"""The signals of real nodes with TLS, through an offload, a migration and the loss of a zone."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace

import pytest
import trustme

from kvorum.autoscaler.signals.catalog import SIGNALS
from kvorum.autoscaler.signals.estimator import SignalEstimator
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.autoscaler.signals.source import SignalSource
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, AsyncClient, Client, NamespacePolicy, Tier, Tls
from kvorum.client.config.settings import Transport
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

LARGE = replace(TENSORS, head_size=128)
BLOCK_BYTES = 64 << 10
SETTINGS = SignalSettings(timeout_s=TIMEOUT_S)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory, authority = tmp_path_factory.mktemp("signals"), trustme.CA()
    names = [f"kvorum-{zone}-{shard}" for zone in ("a", "b", "c", "edge") for shard in (0, 1)]
    issued = authority.issue_cert("127.0.0.1", *names)
    issued.private_key_and_cert_chain_pem.write_to_path(pem := directory / "node.pem")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    settings = LocalSettings(
        shards=2,
        spare_shards=1,
        memory_bytes=32 << 20,
        drain_s=1,
        directory=directory,
        node_flags={"tls-ca": str(directory / "ca.pem"), "tls-cert": str(pem), "tls-key": str(pem)},
    )
    with LocalCluster(settings) as running:
        yield running


@pytest.fixture
async def admin(cluster):
    token = ClusterFile.parse(cluster.cluster_file.read_text()).admin_token
    async with AsyncAdmin(cluster.endpoints, token=token, tls=tls_of(cluster)) as opened:
        yield opened


def tls_of(cluster):
    pem = cluster.cluster_file.with_name("node.pem")
    return Tls.from_files(ca=pem.with_name("ca.pem"), cert=pem, key=pem)


def connect(cluster, name, transport=Transport.AUTO, tier=Tier.EVENTUAL):
    client = Client(
        cluster.endpoints,
        namespace=name,
        fingerprint=LARGE,
        zone="a",
        tls=tls_of(cluster),
        policy=NamespacePolicy(tier=tier),
        settings=replace(NO_HEDGING, transport=transport),
    )
    client.connect(TIMEOUT_S)
    return client


async def first_reading(source, holds):
    return await eventually_async(lambda: source.read(time.time()), holds=holds, poll_s=0.2)


async def client_bytes(admin):
    reports = (await admin.load.collect(TIMEOUT_S)).nodes.values()
    return (
        sum(one.counters.received_bytes for one in reports),
        sum(one.counters.sent_bytes for one in reports),
    )


@pytest.mark.smoke
async def test_an_idle_cluster_is_idle_and_healthy(admin):
    source = SignalSource(admin, SETTINGS)
    first = await source.read(time.time())
    assert first.demand is None
    assert list(first.signals) == [signal.name for signal in SIGNALS]
    # The first readings may include the CPU time of the nodes' start.
    reading = await first_reading(
        source, lambda one: not one.degraded and one.demand is not None and one.demand < 0.02
    )
    assert reading.arena_bytes == 32 << 20
    assert reading.signals["token_hit_ratio"] is None


async def test_a_report_needs_the_admin_token(cluster):
    async with AsyncAdmin(cluster.endpoints, tls=tls_of(cluster)) as tenant:
        reading = await SignalSource(tenant, SETTINGS).read(time.time())
    assert "no load report from kvorum-a-0" in reading.degraded
    assert set(reading.signals.values()) == {None}


@pytest.mark.parametrize(
    ("transport", "tier"),
    [
        (Transport.SHM, Tier.EVENTUAL),
        (Transport.TCP, Tier.EVENTUAL),
        (Transport.GRPC, Tier.EVENTUAL),
        (Transport.AUTO, Tier.STRONG),
    ],
)
async def test_every_transport_counts_a_byte_once(cluster, admin, transport, tier):
    source = SignalSource(admin, SETTINGS)
    prompts = [Prompt.draw(1 + seed % 2 * 6, seed, fingerprint=LARGE) for seed in range(8)]
    size = 32 * BLOCK_BYTES
    with connect(cluster, f"bytes-{transport.value}", transport, tier) as client:
        before = await client_bytes(admin)
        for prompt in prompts:
            store(client, prompt)
        await source.read(time.time())
        for prompt in prompts * 2:
            assert same_kv(load(client, prompt.tokens), prompt)
    received, sent = await client_bytes(admin)
    assert received - before[0] == pytest.approx(size, rel=0.05)
    assert sent - before[1] == pytest.approx(2 * size, rel=0.05)
    signals = (await source.read(time.time())).signals
    assert signals["token_hit_ratio"] == 1
    assert signals["bandwidth_load"] > 0
    assert signals["latency_p99"] > 0
    assert signals["edge_share"] == 0


async def test_reads_at_an_edge_node_count_once(cluster, admin):
    """The interval is set to one second, and a shard is rated for one block per second."""
    source = SignalSource(admin, SETTINGS)
    prompts = [Prompt.draw(1, 50 + seed, fingerprint=LARGE) for seed in range(32)]
    edge = await asyncio.to_thread(cluster.add_edge)
    await admin.edges.offload(0.5)
    with connect(cluster, "offloaded") as client:
        for prompt in prompts:
            store(client, prompt)
        before, reads = await admin.load.collect(TIMEOUT_S), 0
        await source.read(time.time())
        async with asyncio.timeout(60):
            while ((await source.read(time.time())).signals["edge_share"] or 0) < 0.25:
                reads += sum(same_kv(load(client, one.tokens), one) for one in prompts)
    after = await admin.load.collect(TIMEOUT_S)
    await admin.edges.offload(0)
    await asyncio.to_thread(cluster.remove_edge, edge)
    assert after.edges[edge].counters.fill_bytes > 0
    for report in (*before.nodes.values(), *before.edges.values()):
        (after.nodes | after.edges)[report.answerer.node].uptime_s = report.uptime_s + 1
    estimator = SignalEstimator(replace(SETTINGS, rated_bytes_per_s=BLOCK_BYTES / 3))
    estimator.update(0, before)
    assert estimator.update(1, after).signals["bandwidth_load"] == pytest.approx(reads, rel=0.05)


async def test_refused_requests_are_counted():
    settings = LocalSettings(
        zones=1, memory_bytes=32 << 20, node_flags={"concurrent-gets-max": "1"}
    )
    with LocalCluster(settings) as small:
        token = ClusterFile.parse(small.cluster_file.read_text()).admin_token
        grpc, prompt = (
            replace(NO_HEDGING, transport=Transport.GRPC),
            Prompt.draw(16, fingerprint=LARGE),
        )
        async with (
            AsyncAdmin(small.endpoints, token=token) as admin,
            AsyncClient(small.endpoints, namespace="n", fingerprint=LARGE, settings=grpc) as client,
        ):
            await client.store(prompt.tokens, prompt.kv, deadline_s=TIMEOUT_S)
            hit = await client.lookup(prompt.tokens, budget_s=TIMEOUT_S)
            source = SignalSource(admin, SETTINGS)
            await source.read(time.time())
            await asyncio.gather(*(client.fetch(hit) for _ in range(16)))
            assert 0 < (await source.read(time.time())).signals["refused_share"] < 1


async def test_a_migration_and_a_lost_zone_leave_the_demand_unchanged(cluster, admin):
    """The working set is the demand here: 8 MiB in two of three zones, in arenas of 32 MiB."""
    source = SignalSource(admin, SETTINGS)
    prompts = [Prompt.draw(1, 100 + seed, fingerprint=LARGE) for seed in range(128)]
    with connect(cluster, "moving") as client:

        def work():
            for prompt in prompts * 3:
                if not load(client, prompt.tokens):
                    store(client, prompt)
            client.status()  # sends its tally first

        await source.read(time.time())
        work()
        before = await source.read(time.time())
        assert before.signals["working_set_pressure"] == pytest.approx(1 / 6, rel=0.35)
        assert before.signals["cpu_load"] > 0
        await admin.shards.rebalance(add=[1], weights={0: 3, 1: 1})
        while (moves := await admin.shards.moves()).moved < moves.slots:
            during = await source.read(time.time())
            assert during.degraded == ""
            assert during.signals["bandwidth_load"] < 1e-4
            await asyncio.sleep(1)
        work()
        after = await source.read(time.time())
        pressure = after.signals["working_set_pressure"]
        assert 2 * pressure == pytest.approx(before.signals["working_set_pressure"], rel=0.35)
        assert after.signals["shard_balance"] == pytest.approx(2 / 3, abs=0.15)

        cluster.kill_zone("c")
        work()
        lost = await source.read(time.time())
        assert "no load report from kvorum-c-" in lost.degraded
        assert lost.signals["bandwidth_load"] > 0
        cluster.kill_zone("b")
        assert (await source.read(time.time())).demand is None
