"""The refresher distinguishes a rebuilt cluster from lagging, surviving and older nodes."""

from __future__ import annotations

import asyncio
from dataclasses import asdict

import pytest

from kvorum.client import AsyncClient, AsyncNamedValues, ClientSettings
from kvorum.client.cluster import discovery, refresher
from kvorum.client.ops.named import NamedValueOps
from kvorum.client.types.metadata import fingerprint_message
from kvorum.core import limits
from kvorum.core.errors import IncarnationError, UnavailableError
from kvorum.core.keys import SALT_BYTES
from kvorum.placement.topology import Member
from kvorum.v1 import cluster_pb2, common_pb2, namespace_pb2
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import OPAQUE
from tests.unit.client.cluster.test_refresher_watch import FakeRpc, FakeWatchStream

CONTROL = [Member(zone, zone, 0, f"127.0.0.1:{port}") for port, zone in enumerate("abc", 1)]
SURVIVOR = Member("survivor", "a", 1, "127.0.0.1:4")
INCARNATION, EPOCH = 100, 5


class FakeCluster:
    """The topology responses by address, and a client that queries all addresses."""

    def __init__(self):
        self.responses = {}
        self.hung_calls = 0
        self.hangs = False
        settings = ClientSettings(backoff_min_s=0.001, backoff_max_s=0.002, transport="grpc")
        endpoints = [member.address for member in (*CONTROL, SURVIVOR)]
        self.client = AsyncClient(endpoints, namespace="n", fingerprint=OPAQUE, settings=settings)

    @property
    def refresher(self):
        return self.client.operations._refresher

    def report(self, nodes, incarnation, epoch):
        for node in nodes:
            self.responses[node.address] = cluster_pb2.GetTopologyResponse(
                answerer=common_pb2.Answerer(node=node.name, cluster_incarnation=incarnation),
                cluster="c",
                epoch=epoch,
                map_digest=bytes(32),
                members=[asdict(member) for member in dict.fromkeys((*CONTROL, node))],
                slots=[cluster_pb2.SlotRun(count=limits.SLOTS, shard=0)],
            )

    async def fetch_from(self, address):
        if self.hangs:
            self.hung_calls += 1
            await asyncio.Event().wait()
        if address not in self.responses:
            raise UnavailableError("connection refused")
        response = cluster_pb2.GetTopologyResponse()
        response.CopyFrom(self.responses[address])
        return response

    async def refresh(self):
        meta = await self.refresher.refresh(60.0)
        return meta.cluster_incarnation, meta.map.epoch


@pytest.fixture
async def fake(monkeypatch):
    async def open_namespace(*_):
        fingerprint = fingerprint_message(OPAQUE)
        return namespace_pb2.Namespace(fingerprint=fingerprint, key_salt=bytes(SALT_BYTES))

    made = FakeCluster()
    made.report(CONTROL, INCARNATION, EPOCH)
    monkeypatch.setattr(discovery.MapDiscovery, "_fetch_from", made.fetch_from)
    monkeypatch.setattr(discovery.Bootstrap, "_open_namespace", open_namespace)
    monkeypatch.setattr(refresher.TopologyWatcher, "run", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(refresher.HealthProber, "run", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(refresher.MetadataRefresher, "_update_connections", _skip)
    monkeypatch.setattr(type(made.client.operations), "_connect_nodes", _skip)
    monkeypatch.setattr(refresher, "_REFRESH_S", 3_600.0)
    async with made.client:
        await made.refresher.connect(60.0)
        yield made


async def _skip(*_, **__):
    """Open no connection."""


@pytest.mark.parametrize("epoch", [EPOCH - 1, EPOCH, EPOCH + 1])
async def test_one_refresh_replaces_all_state_of_the_old_cluster(fake, epoch):
    health = fake.client.operations.health
    health.record_incarnation("a", 50)
    health.of("a").breaker.record_timeout(stalled=True)
    fake.refresher.filters._filters["a"] = object()
    fake.refresher._on_hot_slots((1,), {})
    edge = cluster_pb2.Member(name="edge", zone="a", address="127.0.0.1:5")
    await fake.refresher._on_offload(cluster_pb2.Offload(share=1.0, edges=[edge]))
    assert fake.refresher.meta.edges
    watch = fake.refresher._watch_task
    fake.report(CONTROL[:1], INCARNATION + 1, epoch)
    assert await fake.refresh() == (INCARNATION + 1, epoch)
    assert not fake.refresher.meta.hot
    assert not fake.refresher.meta.edges
    assert not fake.refresher.filters._filters
    assert health.of("a").breaker.healthy
    assert health.of("a").incarnation == 0
    assert fake.refresher._watch_task not in (None, watch)


@pytest.mark.parametrize("incarnation", [INCARNATION - 1, 0, None])
@pytest.mark.parametrize("is_alone", [False, True])
async def test_survivor_of_the_old_cluster_is_ignored(fake, incarnation, is_alone):
    if is_alone:
        fake.responses.clear()
    fake.report([SURVIVOR], incarnation, EPOCH + 9)
    assert await fake.refresh() == (INCARNATION, EPOCH)


@pytest.mark.parametrize("incarnation", [INCARNATION, 0])
async def test_older_map_needs_most_of_the_control_group(fake, monkeypatch, incarnation):
    monkeypatch.setattr(discovery, "_ROLLBACK_S", 0.0)
    fake.responses.clear()
    fake.report(CONTROL[:1], incarnation, 1)
    assert await fake.refresh() == (INCARNATION, EPOCH)
    fake.report(CONTROL[:2], incarnation, 1)
    _, epoch = await fake.refresh()
    assert epoch == 1


async def test_briefly_lagging_control_group_is_no_rebuild(fake):
    fake.report(CONTROL, INCARNATION, EPOCH - 1)
    assert await fake.refresh() == (INCARNATION, EPOCH)


async def test_response_of_the_new_cluster_restarts_a_hung_refresh(fake):
    fake.hangs = True
    fake.client.operations.rpc.record_failure("a", UnavailableError("connection refused"))
    await eventually_async(lambda: fake.hung_calls)
    fake.hangs = False
    fake.report(CONTROL, INCARNATION + 1, 1)
    fake.client.operations.rpc.record_answerer(fake.responses[CONTROL[0].address].answerer)
    await eventually_async(lambda: fake.refresher.meta.map.epoch == 1)


@pytest.mark.parametrize("incarnation", [INCARNATION - 1, INCARNATION + 1])
async def test_watch_reports_another_incarnation_and_applies_nothing(fake, incarnation):
    update = cluster_pb2.WatchTopologyResponse(hot_slots=[1], cluster_incarnation=incarnation)
    rpc, seen = FakeRpc(FakeWatchStream([update], ends=True)), []
    rpc.on_cluster_incarnation = seen.append
    watcher = refresher.TopologyWatcher(rpc, None, None, None)
    with pytest.raises(IncarnationError):
        await watcher._watch(CONTROL[0], fake.refresher.meta)
    assert seen == [incarnation]


async def test_watch_of_named_values_starts_over_and_reports_a_gap(fake, monkeypatch):
    async def watch_shard(_ops, _meta, _prefix, _replicas, queue, *, gap):
        await queue.put(gap)

    monkeypatch.setattr(NamedValueOps, "_watch_shard", watch_shard)
    gaps = AsyncNamedValues(fake.client).watch()
    assert await anext(gaps) is False
    fake.report(CONTROL, INCARNATION + 1, EPOCH)
    await fake.refresh()
    assert await anext(gaps) is True
    await gaps.aclose()
