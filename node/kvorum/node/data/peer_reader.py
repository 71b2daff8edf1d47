"""The data process's bulk connections to the members that it pulls from."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Final

from kvorum.client.options import Tls, Transport
from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.endpoints import Endpoint
from kvorum.client.transport.bulk.executor import CancelHandle, IoExecutor
from kvorum.client.transport.bulk.pool import IDLE_S_MAX, ConnectionPool
from kvorum.client.transport.bulk.stream import Timeouts
from kvorum.client.transport.bulk.stripes import Move, StripedTransfer, is_large
from kvorum.core.errors import UnavailableError
from kvorum.core.pacing.stripe_width import StripeWidth
from kvorum.node.ipc.messages import PEER_FLOWS_MAX, PULL_FLOWS_MAX, PullSource
from kvorum.system.proxy import peer_proxy
from kvorum.system.tls_files import TlsFiles

PULL_S_MAX: Final = 8.0
"""Timeout of one batch; below those of the IPC request and of the replication stream."""
STALL_S: Final = 3.0
_CONNECTIONS: Final = 2 * PEER_FLOWS_MAX
"""A pool gives stripes only half of its connections."""


class PeerReader:
    """Runs reads in threads, with a connection pool for each peer that is sending."""

    def __init__(self, tls_files: Callable[[], TlsFiles | None]) -> None:
        self._tls_files = tls_files
        self._executor = IoExecutor()
        self._pools: dict[str, tuple[ConnectionPool, asyncio.TimerHandle]] = {}

    @cached_property
    def _tls(self) -> Tls | None:
        files = self._tls_files()  # loaded when the bulk plane starts
        return None if files is None else Tls.following(files)

    async def read(
        self, source: PullSource, sizes: Sequence[int], move: Move, timeouts: Timeouts
    ) -> None:
        """Read items with `sizes`, striped if they are large. `move` skips those that it has."""
        pool, handle = self._pool(source, timeouts.deadline), CancelHandle()

        def read_all(conn: Connection) -> None:
            if is_large(len(sizes), sum(sizes) // len(sizes)):
                # The memory for all items is reserved already.
                StripedTransfer(
                    pool, conn, pool.read_width, sizes, timeouts, flight_bytes=sum(sizes)
                ).run(move)
            move(conn, slice(None))

        def run() -> None:
            conn = pool.acquire(timeouts.deadline, STALL_S)
            if conn is None:
                raise UnavailableError(f"no bulk connection to {pool.node}", field="endpoints")
            try:
                handle.use(conn, read_all)
            except BaseException:
                conn.close()  # part of the response may be unread
                raise
            finally:
                pool.release(conn)

        try:
            await self._executor.run_transfer(run, handle)
        finally:
            handle.abort()  # if no thread could start, the transfer is still queued

    def close(self) -> None:
        """Close all connections; running transfers fail."""
        for node in list(self._pools):
            self._close_pool(node)
        self._executor.close()

    def _pool(self, source: PullSource, expires_at: float) -> ConnectionPool:
        if source.node in self._pools:
            pool, timer = self._pools[source.node]
            timer.cancel()
        else:
            pool = ConnectionPool(source.node, _CONNECTIONS, lambda _: None)
            pool.read_width = StripeWidth(PULL_FLOWS_MAX)
        timer = asyncio.get_running_loop().call_later(IDLE_S_MAX, self._close_pool, source.node)
        self._pools[source.node] = pool, timer
        endpoints = [
            Endpoint(Transport.TCP, host, self._tls, ip, peer_proxy())
            for host, ip in source.addresses
        ]
        pool.set_session(source.token, expires_at, endpoints, b"")
        return pool

    def _close_pool(self, node: str) -> None:
        pool, timer = self._pools.pop(node)
        timer.cancel()
        pool.close()
