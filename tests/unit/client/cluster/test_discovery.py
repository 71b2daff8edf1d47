"""A query for the cluster map survives members whose names have moved to other IP addresses."""

from types import SimpleNamespace

import pytest

from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.core.errors import UnavailableError
from kvorum.v1 import cluster_pb2


class FakeRpc:
    """Its links keep the IP address that they resolved first, as gRPC's idle channels do."""

    def __init__(self):
        self.pool = self
        self.tls = None
        self.resolved = self.listening = "10.0.0.1"
        self.calls = 0
        self._links = {}

    def link(self, address):
        ip = self._links.setdefault(address, self.resolved)
        return SimpleNamespace(cluster=SimpleNamespace(GetTopology=ip))

    async def drop(self, address):
        del self._links[address]

    async def unary_untracked(self, _name, ip, _request, _timeout_s):
        self.calls += 1
        if ip != self.listening:
            raise UnavailableError(f"failed to connect to {ip}")
        return cluster_pb2.GetTopologyResponse(epoch=1)


async def test_one_query_finds_members_that_have_all_moved():
    rpc = FakeRpc()
    discovery = MapDiscovery(["a.example:7411", "b.example:7411"], rpc, 1.0, loopback_only=False)
    for ip in ("10.0.0.1", "10.0.0.2", "10.0.0.3"):
        rpc.resolved = rpc.listening = ip
        assert (await discovery.fetch_topology(None)).epoch == 1


@pytest.mark.parametrize(("address", "retries"), [("a.example:7411", 1), ("10.0.0.1:7411", 0)])
async def test_only_the_first_query_of_an_outage_is_repeated_and_only_for_names(address, retries):
    rpc = FakeRpc()
    discovery = MapDiscovery([address], rpc, 1.0, loopback_only=False)
    await discovery.fetch_topology(None)
    rpc.listening, rpc.calls = None, 0
    for _ in range(3):
        with pytest.raises(UnavailableError):
            await discovery.fetch_topology(None)
    assert rpc.calls == 3 + retries
