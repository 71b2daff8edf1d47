"""Which nodes may still serve a removal, from a host's polls to the client's wait.

Method: a member's real registry and log, a real host follower and the client's loop run in virtual
time; see `tests/unit/node/host/test_changes.py`.
"""

import asyncio
import math
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.client.admin import removals as client_removals
from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.control import commands
from kvorum.core.errors import UnavailableError
from kvorum.node.host import changes
from kvorum.node.member.cluster import hosts
from kvorum.node.member.groups import host_log
from kvorum.node.member.groups.control_client import ControlClient
from kvorum.node.member.service import removals
from kvorum.node.member.service.hosts import stream
from kvorum.placement.edges import EDGES_POLICY, Edge, encode_edges
from kvorum.placement.hosts.grants import Scope
from kvorum.placement.topology import ClusterMap
from kvorum.v1 import host_pb2, namespace_pb2
from tests.unit.client.virtual import timed
from tests.unit.consensus.machines.controlling import CANONICAL, POLICY
from tests.unit.node.host.test_changes import GROUP, SLOTS, FakeHost, FakeMember, now_s

ON_HOSTS = POLICY._replace(at_writer=4)


@pytest.fixture(autouse=True)
def _virtual_clocks(monkeypatch):
    for module in (changes, host_log, hosts, stream, removals, client_removals):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=now_s))


class Cluster(FakeMember):
    """Has the namespace "long", with a lease of an hour. The other members confirm at once."""

    def __init__(self):
        super().__init__()
        body = commands.create_namespace("t", "long", CANONICAL, ON_HOSTS)
        self._control.run(Kind.CREATE_WITH_HOST_LEASE, commands.with_host_lease(body, 3_600_000))
        groups = self.node.groups
        self.node.map_store = groups.map_store
        groups.map_store.map = ClusterMap("test", 1, GROUP, SLOTS)
        groups.map_store.member = GROUP[0]
        groups.view.policies = {}
        groups.view.wait_applied = mock.AsyncMock()
        self.peers = groups.client = mock.AsyncMock()
        self.peers.leases_left_s.return_value = {"gpu": 0.0}
        self.node.control = ControlClient(groups, self.node.control.hosts)

    def delete_namespace(self, name):
        self._control.run(Kind.DELETE_NAMESPACE, commands.delete_namespace("t", name))

    async def call(self, _method, request, **_):
        nodes = await removals.unconfirmed_nodes(self.node, Scope("t", request.name), 3.0)
        return namespace_pb2.ConfirmRemovalResponse(nodes=nodes)

    async def leases_left_s(self, namespace, *, members=True):
        request = namespace_pb2.ConfirmRemovalRequest(name=namespace)
        nodes = await client_removals.wait_removed(self, request, 10.0, members=members)
        return {node.name: node.lease_left_s for node in nodes}


@timed
async def test_connected_nodes_confirm_a_removal():
    cluster = Cluster()
    async with FakeHost(cluster).running():
        cluster.delete_namespace("long")
        assert await cluster.leases_left_s("long") == {}


@timed
async def test_a_host_that_is_cut_off_serves_until_the_deleted_namespaces_lease_ends():
    cluster = Cluster()
    async with FakeHost(cluster).running() as host:
        await asyncio.sleep(5)
        host.errors[GROUP[0]], cut_s = UnavailableError("cut off"), now_s()
        await asyncio.sleep(5)
        cluster.delete_namespace("long")
        cluster.delete_namespace("n")
        left_s = (await cluster.leases_left_s("long"))["gpu"]
        assert now_s() + left_s == pytest.approx(cut_s + 3_600, abs=2)
        assert await cluster.leases_left_s("n") == {"gpu": 0.0}
        host.errors.clear()
        assert await cluster.leases_left_s("long") == {}


@timed
async def test_the_wait_outlasts_a_default_lease_and_that_of_an_edge():
    cluster = Cluster()
    edge = Edge("edge-0", "a", "127.0.0.1:5", 1)
    cluster.node.groups.view.policies[EDGES_POLICY] = encode_edges([edge])
    async with FakeHost(cluster).running() as host:
        await asyncio.sleep(5)
        host.errors[GROUP[0]] = UnavailableError("cut off")
        await asyncio.sleep(2)
        assert await cluster.leases_left_s("n") == {"edge-0": 0.0, "gpu": 0.0}
        assert now_s() > host.until_s


@timed
async def test_the_lease_from_another_member_counts():
    cluster = Cluster()
    async with FakeHost(cluster).running() as host:
        host.errors[GROUP[0]] = UnavailableError("cut off")
        await asyncio.sleep(4_000)
        assert await cluster.leases_left_s("long") == {"gpu": 0.0}
        cluster.peers.leases_left_s.return_value = {"gpu": 500.0}
        assert (await cluster.leases_left_s("long"))["gpu"] == pytest.approx(490, abs=3)
        cluster.peers.leases_left_s.side_effect = UnavailableError("no response")
        assert (await cluster.leases_left_s("long"))["gpu"] == pytest.approx(3_590, abs=3)


@timed
async def test_a_host_that_has_stopped_does_not_serve_although_its_drives_keep_it_on_the_roster():
    cluster = Cluster()
    async with FakeHost(cluster).running() as host:
        pass
    await host._stream._execute(host_pb2.HostCall(leave=True))
    assert await cluster.leases_left_s("long") == {"gpu": 0.0}


@timed
async def test_a_member_that_is_cut_off_needs_no_lease():
    cluster = Cluster()
    cluster.peers.wait_applied.side_effect = UnavailableError("no response")
    assert await cluster.leases_left_s("n") == {"b0": math.inf, "c0": math.inf}
    assert await cluster.leases_left_s("n", members=False) == {}
