"""The strong tier with its groups' logs in a real etcd: one setting, and the same to clients."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import NamedValues
from tests.integration.consensus.etcd_server import EtcdServer
from tests.integration.strong.test_real_nodes import (
    TIMEOUT_S,
    block,
    client_of,
    holds,
    retry,
    stored,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[EtcdServer]:
    server = EtcdServer(tmp_path)
    asyncio.run(server.start())
    yield server
    server.close()


@pytest.fixture
def cluster(etcd: EtcdServer, tmp_path: Path) -> Iterator[LocalCluster]:
    flags = {"consensus": "etcd", "etcd-endpoints": etcd.endpoint, "etcd-prefix": "tests/nodes"}
    folder = tmp_path / "cluster"
    settings = LocalSettings(memory_bytes=64 << 20, directory=folder, drain_s=1.0, node_flags=flags)
    with LocalCluster(settings) as running:
        yield running


def test_acknowledged_writes_survive_killing_all_nodes_and_etcd(
    cluster: LocalCluster, etcd: EtcdServer
) -> None:
    with client_of(cluster, call_deadline_s=10.0) as client:
        values = NamedValues(client)
        (result,) = stored(client, 1, block(1)).blocks
        assert len(result.zones) >= 2
        retry(lambda: values.put("head", b"one").applied, "a value")
    with client_of(cluster, cluster.members[2].zone, call_deadline_s=10.0) as other:
        assert holds(other, 1, block(1))
    names = [member.name for member in cluster.members]
    for name in names:
        cluster.process(name).kill()
    etcd.kill()
    asyncio.run(etcd.start())
    for name in names:
        cluster.process(name).start()
    for name in names:
        cluster.process(name).wait_ready(time.monotonic() + TIMEOUT_S)
    with client_of(cluster, call_deadline_s=10.0) as client:
        retry(lambda: holds(client, 1, block(1)), "the block after the kill")
        found = NamedValues(client).get("head")
        assert found is not None
        assert found.value == b"one"
        assert {replica.role for node in client.status() for replica in node.groups} == {
            "leader", "follower",
        }  # fmt: skip


@pytest.mark.smoke
def test_writes_and_reads_continue_after_the_leader_is_killed(cluster: LocalCluster) -> None:
    with client_of(cluster, call_deadline_s=10.0) as client:
        stored(client, 1, block(1))
        roles = {
            node.info.name: replica.role
            for node in client.status()
            for replica in node.groups
            if replica.group == "shard-0"
        }
        leader = next(name for name, role in roles.items() if role == "leader")
        cluster.process(leader).kill()
    zone = next(member.zone for member in cluster.members if member.name != leader)
    with client_of(cluster, zone, call_deadline_s=10.0) as client:
        values = NamedValues(client)
        retry(lambda: values.put("after", b"x").applied, "a write without the leader")
        assert holds(client, 1, block(1))
