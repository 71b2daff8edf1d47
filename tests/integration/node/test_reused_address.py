"""A member's name leads to another node for a while, as when a recreated pod's IP is reused.

Method: the member's proxy stands in for DNS. Its target changes only for new connections.
"""

import asyncio

import pytest

from kvorum.client import AsyncAdmin
from kvorum.core.errors import IncarnationError
from kvorum.tools.health import wait_for
from kvorum.v1.replication_pb2 import HelloRequest
from tests.integration.support.clusters import MIB, proxied_cluster
from tests.integration.support.proxy import Cut, Direction
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

A, B, C = (f"kvorum-{zone}-0" for zone in "abc")


async def test_nodes_and_admin_clients_leave_the_wrong_node(tmp_path):
    async def logged(text, after=""):
        log = tmp_path / f"{A}.log"
        await asyncio.to_thread(
            eventually, lambda: text in log.read_text().rpartition(after or "\0")[2], text
        )

    with proxied_cluster(tmp_path, zones=3, memory_bytes=16 * MIB) as cluster:
        proxy = cluster.proxies[C]
        own_port, proxy.target_port = proxy.target_port, cluster.proxies[B].target_port
        # With its field's tag, because Raft entries have A's address too.
        heartbeat_of_a = HelloRequest(address=cluster.endpoints[0]).SerializeToString()
        proxy.arm(Cut(Direction.TO_NODE, heartbeat_of_a))
        await asyncio.to_thread(eventually, lambda: proxy.trips, "a connection breaks")
        proxy.heal()
        mismatch = f"{B} responded at the address of {C}"
        await logged(mismatch)
        async with AsyncAdmin(cluster.endpoints[0], timeout_s=30) as admin:
            (health,) = await admin.health(C)
            assert "node mismatch" in health.not_safe_to_stop[0]
            with pytest.raises(IncarnationError, match="node mismatch"):
                await admin.drain(C)
            assert not any("draining" in why for why in (await admin.health(B))[0].not_ready)
            proxy.target_port = own_port
            await logged(f"member answers heartbeats: name={C}", after=mismatch)
            (health,) = await wait_for(admin, [C], ["ready"], 60)
            assert health.not_ready == ()
