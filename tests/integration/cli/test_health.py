"""Health on real processes with default settings: restarts, drains, lost disks and lost zones."""

from __future__ import annotations

import shutil
import urllib.error
import urllib.request
from collections.abc import Iterator

import grpc
import psutil
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvorum.cli import LocalCluster
from kvorum.client import Client, NamespacePolicy
from tests.integration.cli.commands import SMALL, Called, call
from tests.integration.node.rig import OPAQUE
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROMPTS = 60
TIMEOUT_S = 60.0
POLICIES = {
    "two": NamespacePolicy(replicas=2),
    "one": NamespacePolicy(replicas=1),
    "strong": NamespacePolicy(tier="strong"),
}


def health(cluster: LocalCluster, *args: str) -> Called:
    return call("health", *args, endpoints=cluster.endpoints)


def wait_ready(cluster: LocalCluster, *names: str) -> None:
    called = health(cluster, *names, "--ready", "--wait", "50s")
    assert called.code == 0, called


def connect(cluster: LocalCluster, name: str) -> Client:
    client = Client(cluster.endpoints, namespace=name, fingerprint=OPAQUE, policy=POLICIES[name])
    client.connect(timeout_s=TIMEOUT_S)
    return client


def blocks(number: int) -> list[bytes]:
    return [bytes([number, index]) * 8_192 for index in range(2)]


def fill(cluster: LocalCluster, name: str) -> None:
    with connect(cluster, name) as client:
        for number in range(PROMPTS):
            assert client.store([number] * 32, blocks(number), deadline_s=TIMEOUT_S)


def kept(cluster: LocalCluster, name: str) -> int:
    with connect(cluster, name) as client:
        hits = (client.lookup([number] * 32, budget_s=5.0) for number in range(PROMPTS))
        return sum(
            bool(hit) and client.fetch(hit, deadline_s=TIMEOUT_S).blocks == blocks(number)
            for number, hit in enumerate(hits)
        )


def probes(cluster: LocalCluster, name: str) -> dict[str, tuple[int, str]]:
    """Return a node's HTTP responses, after checking that gRPC health comes to agree."""
    with connect(cluster, "two") as client:
        (status,) = (node for node in client.status() if node.info.name == name)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    paths = {"liveness": "/livez", "readiness": "/readyz", "safe-to-stop": "/safe-to-stop"}
    found = {}
    with grpc.insecure_channel(status.info.address) as channel:
        for service, path in paths.items():
            try:
                response = opener.open(status.http_url + path, timeout=TIMEOUT_S)
            except urllib.error.HTTPError as error:
                response = error
            with response:
                found[service] = response.status, response.read().decode()
            request = health_pb2.HealthCheckRequest(service=service)
            updates = health_pb2_grpc.HealthStub(channel).Watch(request, timeout=TIMEOUT_S)
            assert any(
                (update.status == update.SERVING) == (response.status == 200) for update in updates
            )
    return found


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(SMALL) as running:
        yield running


def test_a_rolling_restart_gated_on_readiness_keeps_every_prompt(cluster: LocalCluster) -> None:
    """The drain saves the single copies; readiness alone has to cover nodes that are killed."""
    for name in POLICIES:
        fill(cluster, name)
    for member in cluster.members:
        cluster.restart(member.name)
        wait_ready(cluster, member.name)
    assert {name: kept(cluster, name) for name in POLICIES} == dict.fromkeys(POLICIES, PROMPTS)
    for member in cluster.members:
        cluster.kill(member.name)
        cluster.restart(member.name)
        wait_ready(cluster, member.name)
    assert kept(cluster, "two") == PROMPTS
    assert health(cluster, "--safe-to-stop", "--wait", "50s").code == 0


def test_an_empty_disk_is_readmitted_and_then_replaces_a_lost_zone(cluster: LocalCluster) -> None:
    a, b, c = (member.name for member in cluster.members)
    fill(cluster, "strong")
    cluster.kill(a)
    shutil.rmtree(cluster.cluster_file.parent / "state" / a)
    cluster.restart(a)
    wait_ready(cluster, a)
    with connect(cluster, "two") as client:
        assert client.status()[0].counters["strong_payloads"] == 2 * PROMPTS
    assert health(cluster, "--safe-to-stop", "--wait", "50s").code == 0
    assert set(probes(cluster, a).values()) == {(200, "ok\n")}

    cluster.kill(b)
    refused = health(cluster, a, "--safe-to-stop")
    assert (refused.code, f"{b} is not ready" in refused.out) == (1, True)
    assert kept(cluster, "strong") == PROMPTS
    assert [code for code, _ in probes(cluster, a).values()] == [200, 200, 503]
    cluster.restart(c)  # it must not wait for the lost zone forever
    wait_ready(cluster, a, c)
    assert call("status", "--json", endpoints=cluster.endpoints).value["health"] == "degraded"

    cluster.kill(c)
    called = eventually(lambda: health(cluster, a, "--json"), holds=lambda done: done.code != 0)
    assert called.value["nodes"][0]["live"]
    assert "has no leader" in called.value["nodes"][0]["reasons"]["ready"][0]
    assert call("status", "--json", endpoints=cluster.endpoints).value["health"] == "down"

    (data_process,) = psutil.Process(cluster.process(a).pid).children()
    data_process.suspend()
    try:
        called = eventually(lambda: health(cluster, a, "--live"), holds=lambda done: done.code != 0)
    finally:
        data_process.kill()
    assert "the data process has not responded" in called.out
