"""The controller and the Kubernetes actuator, with real nodes and an in-memory API."""

import asyncio
import contextlib
import time

import pytest

from kvorum.autoscaler.actuators import kubernetes
from kvorum.autoscaler.kubernetes import controller
from kvorum.autoscaler.kubernetes.election import LeaseLock
from kvorum.autoscaler.loop import ControlLoop
from kvorum.autoscaler.settings import load_settings
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, NodeHealth
from kvorum.core.errors import LeaseExpiredError, UnavailableError
from kvorum.core.status.conditions import SMALLER_PEER
from kvorum.placement.cluster_file import ClusterFile
from kvorum.tools.kubernetes.probes import serve_probes
from kvorum.tools.local.ports import free_ports
from tests.unit.autoscaler.kubernetes.fake_api import FakeKubernetes, pod

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(
        LocalSettings(zones=1, shards=2, memory_bytes=16 << 20, drain_s=1)
    ) as running:
        yield running


@pytest.fixture
async def admin(cluster):
    token = ClusterFile.parse(cluster.cluster_file.read_text()).admin_token
    async with AsyncAdmin(cluster.endpoints[0], token=token) as client:
        yield client


async def reconcile(api, admin, until=lambda _: True):
    """Return the status once `until` holds. Each step is taken by a restarted controller."""

    async def connect(_):
        if admin is None:
            raise UnavailableError("connection refused")
        return admin

    async with asyncio.timeout(180):
        while True:
            lock = LeaseLock(api, "pod")
            await controller.ClusterController(api, "kvorum", lock, connect).reconcile()
            if until(api.current.status):
                return api.current.status
            await asyncio.sleep(0.2)


def is_ready(status):
    return status.conditions[0].status == "True"


async def test_the_charts_size_applies_only_when_it_changes():
    api, sizes = FakeKubernetes(), []
    for edit in ({"chartShards": 2}, {"shards": 4}, {"revision": "x"}, {"chartShards": 0}):
        api.edit(**edit)
        await reconcile(api, None)
        sizes.append(api.current.spec.shards)
    api.edit(chartShards=2)
    status = await reconcile(api, None)
    assert [*sizes, api.current.spec.shards] == [2, 4, 4, 4, 2]
    assert status.observed_generation == api.current.metadata.generation
    assert [event[:2] for event in api.events] == [("Normal", "Starting")]


async def test_a_new_installation_keeps_the_size_that_its_volumes_had(admin):
    api = FakeKubernetes("a")
    api.running.append(pod("a", 1))
    api.edit(revision="corrected before the first node started")
    status = await reconcile(api, admin, is_ready)
    assert (api.current.spec.shards, status.shards, status.nodes) == (2, 2, "2/2")


async def test_a_scale_in_waits_while_the_directory_would_overflow(admin, monkeypatch):
    collect = admin.load.collect

    async def with_hosts(timeout_s):
        load = await collect(timeout_s)
        for report in load.nodes.values():
            report.directory_capacity, report.host_blocks = 1_000, 1_100
        return load

    monkeypatch.setattr(admin.load, "collect", with_hosts)
    api = FakeKubernetes("a", 2, shards=2)
    await reconcile(api, admin, is_ready)
    api.edit(shards=1)
    assert "paused: the directory needs 2 shards" in (await reconcile(api, admin)).message


async def test_rollout_precedes_scaling_and_skips_a_node_that_is_not_safe_to_stop(
    admin, monkeypatch
):
    async def a_peer_is_not_ready(*names):
        return [NodeHealth(name, (), (), ("a peer is not ready",)) for name in names]

    monkeypatch.setattr(admin, "health", a_peer_is_not_ready)
    api = FakeKubernetes("a", 2, shards=3)
    api.running = [pod("a", 0, "v0"), pod("a", 1, "v0", is_started=False, is_ready=False)]
    assert "waiting for kvorum-a-1" in (await reconcile(api, admin)).message
    api.running = [pod("a", 0, "v0"), pod("a", 1)]
    assert "kvorum-a-0 is not safe to stop" in (await reconcile(api, admin)).message
    assert (api.deleted, api.sets["kvorum-a"].replicas) == (["kvorum-a-1"], 2)


async def test_a_rollout_waits_while_a_drain_holds_the_disruption_budget(admin, monkeypatch):
    async def only_a_smaller_peer(*names):
        return [NodeHealth(name, (), (), (SMALLER_PEER,)) for name in names]

    monkeypatch.setattr(admin, "health", only_a_smaller_peer)
    api = FakeKubernetes("a", 2, shards=2)
    api.running, api.allows_eviction = [pod("a", 0, "v0"), pod("a", 1, "v0")], False
    assert "disruption budget" in (await reconcile(api, admin)).message
    assert api.deleted == []
    api.allows_eviction = True
    await reconcile(api, admin)
    assert api.deleted == ["kvorum-a-0", "kvorum-a-1"]


async def test_the_probes_follow_the_controller(monkeypatch):
    async def connect(_):
        raise UnavailableError("connection refused")

    async def statuses():
        found = []
        for path in ("/livez", "/readyz"):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
            found.append(int((await reader.read()).split()[1]))
            writer.close()
        return found

    api, (port,) = FakeKubernetes(), free_ports(1)
    running = controller.ClusterController(api, "kvorum", LeaseLock(api, "pod"), connect)
    async with await serve_probes(f"127.0.0.1:{port}", running.probes):
        assert await statuses() == [200, 503]
        await running.reconcile()
        assert await statuses() == [200, 200]
        monkeypatch.setattr(controller, "_STALLED_S", -1.0)
        assert await statuses() == [503, 503]


async def test_a_scale_in_waits_for_disk_space(admin, monkeypatch):
    monkeypatch.setattr(controller, "DISK_FILL_MAX", -1.0)
    status = await reconcile(FakeKubernetes("a", 2, chartShards=1), admin)
    assert status.message.startswith("scale-in is paused: the strong tier would fill")


async def test_the_autoscaler_only_writes_the_size(admin, monkeypatch):
    api = FakeKubernetes("a", 2, shards=2)
    await reconcile(api, admin, is_ready)
    monkeypatch.setattr(kubernetes, "_connect", lambda: contextlib.nullcontext(api))

    async def step(shards_min, fence):
        flags = {"actuator": "kubernetes", "kubernetes.cluster": "kvorum"}
        settings = load_settings(flags=flags | {"control.shards_min": shards_min})
        actuator = kubernetes.KubernetesActuator(settings.kubernetes)
        await actuator.check(await admin.cluster_map())
        loop = ControlLoop(admin, actuator, settings, "test", fence)
        await loop.step(time.time())  # rates need an earlier reading
        await asyncio.sleep(1)
        return await loop.step(time.time())

    fence = (await admin.policies.lease("test", 60)).fence
    assert (await step(2, fence)).goal_shards == 0
    api.edit(shards=3)
    assert ((await step(2, fence)).goal_shards, api.current.spec.shards) == (3, 3)
    await step(4, fence)
    assert (api.current.spec.shards, api.sets["kvorum-a"].replicas) == (4, 2)
    await admin.policies.lease("test", 0, fence=fence)
    with pytest.raises(LeaseExpiredError):
        await step(5, fence)
    assert api.current.spec.shards == 4


@pytest.mark.usefixtures("short_timers")
async def test_a_scale_in_retires_the_nodes_before_it_lowers_the_replicas(admin):
    api = FakeKubernetes("a", 2, chartShards=1)
    await reconcile(api, admin, lambda _: api.sets["kvorum-a"].replicas == 1)
    assert [one.name for one in (await admin.cluster_map()).members] == ["kvorum-a-0"]
    status = await reconcile(api, admin, is_ready)
    assert (status.shards, status.retiring, status.nodes) == (1, (), "1/1")
    steps = [message for _, _, message in api.events]
    assert steps.index("moving all slots off shard 1") < steps.index("verified shard 1")
