"""After a start, a node or a local cluster reports ready only once both tiers work."""

import asyncio
import threading
import urllib.request
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster
from kvorum.client import Client, NamespacePolicy
from kvorum.core.errors import DeadlineError
from kvorum.node.member.health.peers import ShardPeers
from kvorum.node.member.replication import refill
from kvorum.node.member.server import Node
from kvorum.node.runtime import arena
from kvorum.node.runtime.clock import Clock
from kvorum.tools.local.ports import free_ports
from tests.integration.cli.commands import SMALL
from tests.integration.node.rig import OPAQUE, Caller, config, local_file, part, running, state_of
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_every_node_is_ready_and_both_tiers_accept_the_first_store():
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    settings = replace(SMALL, shards=2, node_flags={"log-level": "error"})
    with LocalCluster(settings) as cluster:
        for endpoint in cluster.endpoints:
            host, port = endpoint.split(":")
            with opener.open(f"http://{host}:{int(port) + 2_000}/readyz", timeout=60) as response:
                assert response.read() == b"ok\n"
        for tier in ("strong", "eventual"):
            options = {"fingerprint": OPAQUE, "policy": NamespacePolicy(tier=tier)}
            with Client(cluster.endpoints, namespace=tier, **options) as client:
                client.connect(60)
                for number in range(8):  # enough prompts to reach both shards
                    assert client.store([number] * 16, [b"kv"], deadline_s=60).stored == 1


def test_start_fails_if_the_nodes_serve_but_cannot_reach_each_other():
    def listen_elsewhere(_name, command):
        return [*command, f"--listen=127.0.0.1:{free_ports(1)[0]}"]

    cluster = LocalCluster(replace(SMALL, start_s=6, wrap=listen_elsewhere))
    with pytest.raises(DeadlineError, match="kvorum-a-0 was not ready in time"), cluster:
        pass


async def test_a_node_is_not_ready_until_a_peer_has_opened_its_payload_store(monkeypatch):
    """The peers already vote while they recover their stores, so the groups have leaders."""
    monkeypatch.setattr(refill, "PEER_WAIT_S", 0.0)
    file, recovered = local_file(zones=3), asyncio.Event()
    names = [member.name for member in file.map.members]
    async with running(file, names) as nodes:
        await eventually_async(lambda: not any(node.health.checks().not_ready for node in nodes))
    first, *peers = nodes = [
        Node(config(name, state_dir=state_of(file, name)), file, Clock(), 2_000) for name in names
    ]
    for peer in peers:

        async def open_late(open_store=peer._strong.open):
            await recovered.wait()
            await open_store()

        monkeypatch.setattr(peer._strong, "open", open_late)
    async with asyncio.TaskGroup() as group:
        try:
            for node in nodes:
                group.create_task(node.serve())
            waiting = "waiting for 1 more of the shard's members to start"
            await eventually_async(
                lambda: first.health.checks().not_ready, holds=lambda why: waiting in why
            )
            recovered.set()
            await eventually_async(lambda: not first.health.checks().not_ready)
        finally:
            recovered.set()
            for node in nodes:
                node.stop()


async def test_a_node_is_live_and_serves_while_its_memory_is_allocated(monkeypatch):
    allocated = threading.Event()
    monkeypatch.setattr(arena, "_populate", lambda _: allocated.wait())
    async with running(local_file()) as [node], Caller(node.address) as caller:
        try:
            await eventually_async(
                lambda: node.health.checks().not_ready == ("allocating the arena's memory",)
            )
            assert not node.health.checks().not_live
            await caller.create()
            stored = part(b"kv")
            await caller.put([stored])
            [got] = await caller.get_parts([stored])
            assert bytes(got.data) == stored.data
        finally:
            allocated.set()
        await eventually_async(lambda: not node.health.checks().not_ready)


async def test_heartbeats_report_the_health_of_peers_without_any_poll(monkeypatch):
    async def no_poll(_peers, _name):
        pass

    monkeypatch.setattr(ShardPeers, "_poll", no_poll)
    file = local_file(zones=3)
    names = [member.name for member in file.map.members]
    async with running(file, names) as [first, second, _]:
        await eventually_async(lambda: not first.health.checks().not_safe_to_stop)
        await second.drain(0.1)
        reason = f"{names[1]} is not ready: the node is draining"
        await eventually_async(lambda: reason in first.health.checks().not_safe_to_stop)
