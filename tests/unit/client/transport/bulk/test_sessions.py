"""A client checks a node's shared memory only when one of its connections opens or closes."""

import asyncio
import contextlib
import math
import operator
from unittest import mock

from kvorum.client.config.settings import ClientSettings
from kvorum.client.transport.bulk.sessions import BulkTransport
from kvorum.placement.topology import Member
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.options import Transport
from tests.unit.client.virtual import timed
from tests.unit.wire.connections.peer import DIGEST, NODE
from tests.unit.wire.connections.test_pool import TOKEN, must_acquire
from tests.unit.wire.connections.test_pool_memory import memory_of, node  # noqa: F401  # a fixture

HOUR_S = 3_600


@contextlib.asynccontextmanager
async def mapped_pool():
    transport = BulkTransport(mock.Mock(), ClientSettings(), None, loopback_only=True)
    transport.executor = mock.Mock(submit=operator.call)
    member = Member(NODE, "a", 0, "127.0.0.1:1")
    transport.update_members(
        mock.Mock(strong=False, is_relayed=False, data_nodes=[member], map_digest=DIGEST)
    )
    (pool,) = transport._pools.values()
    pool.set_session(TOKEN, math.inf, [Endpoint(Transport.SHM, "socket")], DIGEST)
    pool.hello_running = True
    running = asyncio.create_task(transport.run())
    await asyncio.sleep(1)
    memory_of(pool)
    await asyncio.sleep(1)
    try:
        yield pool
    finally:
        running.cancel()
        await asyncio.wait([running])
        transport.close()


@timed
async def test_an_idle_client_checks_nothing_and_releases_a_dead_nodes_memory(node):  # noqa: F811  # the fixture
    async with mapped_pool() as pool:
        with mock.patch.object(pool, "has_unconnected_memory") as check:
            node.sockets[0].send(b"a response")
            await asyncio.sleep(HOUR_S)
        check.assert_not_called()
        node.stop()
        await asyncio.sleep(1)
        assert not pool.is_mapped


@timed
async def test_a_connection_that_the_client_closes_is_replaced_and_watched_again(node):  # noqa: F811  # the fixture
    async with mapped_pool() as pool:
        conn = must_acquire(pool)
        conn.close()
        pool.release(conn)
        await asyncio.sleep(1)
        assert pool.is_mapped
        assert not pool.has_unconnected_memory()
        node.stop()
        await asyncio.sleep(1)
        assert not pool.is_mapped


@timed
async def test_the_memory_of_a_dropped_session_is_released():
    async with mapped_pool() as pool:
        pool.forget()
        await asyncio.sleep(1)
        assert not pool.is_mapped
