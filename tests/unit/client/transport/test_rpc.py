"""`ChannelPool`: closing the pool or dropping a link while a caller still uses it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvorum.client.transport.rpc import ChannelPool, RpcClient
from kvorum.core.errors import UnavailableError
from kvorum.v1 import cache_pb2

TIMEOUT_S = 20.0


async def close_during_connect(
    pool: ChannelPool, address: str, close: Callable[[], Awaitable[None]]
) -> None:
    """Wait for a connection that will never come, and call `close` while that lasts."""
    async with asyncio.timeout(TIMEOUT_S):
        waiting = asyncio.ensure_future(pool.connect([address], 2 * TIMEOUT_S))
        await asyncio.sleep(0.05)
        assert not waiting.done()
        await close()
        await waiting


async def test_closing_the_pool_fails_a_pending_connect() -> None:
    pool = ChannelPool(None, 1)
    with pytest.raises(UnavailableError, match="closed"):
        await close_during_connect(pool, "127.0.0.1:1", pool.close)
    with pytest.raises(UnavailableError, match="closed"):
        await pool.connect(["127.0.0.1:1"], TIMEOUT_S)


async def test_dropping_a_link_ends_a_pending_connect() -> None:
    """A probe drops the connections of a node that does not answer."""
    pool = ChannelPool(None, 1)
    await close_during_connect(pool, "127.0.0.1:1", lambda: pool.drop("127.0.0.1:1"))
    await pool.close()


async def test_a_call_on_the_stub_of_a_dropped_link_fails_with_a_typed_error():
    """A caller takes its stub before it tries the bulk port, and a probe may drop it meanwhile."""
    pool = ChannelPool(None, 1)
    stub = pool.link("127.0.0.1:1").cache.Touch
    await pool.drop("127.0.0.1:1")
    rpc = RpcClient(pool, None, (), lambda _: None)
    with pytest.raises(UnavailableError, match="channel to host-0 was closed"):
        await rpc.unary_untracked("host-0", stub, cache_pb2.TouchRequest(), TIMEOUT_S)
    await pool.close()
