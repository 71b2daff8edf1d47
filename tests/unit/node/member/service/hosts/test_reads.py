"""Which token a member sends to a host."""

from unittest import mock

import grpc.aio
import pytest

from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.service.hosts.reads import HostReads
from kvorum.node.runtime.clock import Clock
from kvorum.placement.hosts.changes import Follower
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import host_pb2, host_pb2_grpc

KEY = bytes(64)
RECORD = mock.Mock(id=NamespaceId("t", "n"), created=1, policy=mock.Mock(prefer_latency=False))


class FakeHost(host_pb2_grpc.HostServiceServicer):
    def __init__(self):
        self.headers = []

    async def Describe(self, _request, context):  # noqa: N802  # gRPC's name
        self.headers.append(dict(context.invocation_metadata())["authorization"])
        return host_pb2.DescribeResponse(stats=[{"group": 1}])


@pytest.mark.parametrize("is_registered", [True, False])
async def test_a_host_gets_only_the_token_that_it_has_presented(is_registered):
    fake, server = FakeHost(), grpc.aio.server()
    host_pb2_grpc.add_HostServiceServicer_to_server(fake, server)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    named = {"name": "gpu", "zone": "a", "incarnation": 1, "address": address}
    registered = named if is_registered else named | {"address": "127.0.0.1:1"}

    node, directory = mock.MagicMock(), mock.Mock(ranked=list)
    node.lifecycle.identity.map_digest = b""
    node.map_store.map = ClusterMap("c", 1, (Member("m", "a", 0, "127.0.0.1:2"),), SlotMap.even(1))
    node.control.hosts = HostRegistry(1 << 16, Clock())
    entry = node.control.hosts.register(host_pb2.HostReport(host=registered))
    located = host_pb2.LocateResponse(hosts=[named], holders=[1])
    directory.locate = mock.AsyncMock(return_value=located)
    channels = PeerChannels(NodeConfig(name="m"), "peer")
    reads = HostReads(node, directory, channels, Follower())
    await server.start()
    try:
        for token in ("first", "rotated"):
            entry.token = token
            found = await reads.find(RECORD, [KEY], 0)
            assert (KEY in found) is is_registered
    finally:
        await channels.close()
        await server.stop(None)
    assert fake.headers == ["Bearer first", "Bearer rotated"] * is_registered
