"""The data process's bulk connections to the nodes that it pulls from, and its one-sided links."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final, TypeAlias

from kvorum.core.errors import UnavailableError
from kvorum.core.pacing.stripe_width import StripeWidth
from kvorum.core.parsing.values import is_loopback_host, split_address
from kvorum.node.ipc.messages import PEER_FLOWS_MAX, PULL_FLOWS_MAX, PullSource
from kvorum.system.proxy import peer_proxy
from kvorum.system.tls_files import TlsFiles
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.connections.executor import CancelHandle, IoExecutor
from kvorum.wire.connections.pool import IDLE_S_MAX, ConnectionPool
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.connections.stripes import Move, StripedTransfer, is_large
from kvorum.wire.options import Tls, Transport

if TYPE_CHECKING:  # it loads the plug-in modules, which take memory
    from kvorum.wire.connections.one_sided import OneSidedReader

PULL_S_MAX: Final = 8.0
"""Timeout of one batch; below those of the IPC request and of the replication stream."""
STALL_S: Final = 3.0
_CONNECTIONS: Final = 2 * PEER_FLOWS_MAX
"""A pool gives stripes only half of its connections."""
RECONNECT_S: Final = 150.0
"""From one attempt to connect a one-sided transport to the next, as in a client."""
_LINKED_IDLE_S_MAX: Final = 300.0
"""A one-sided link is kept for longer, because the pulls that start without one do not use it."""

MoveOneSided: TypeAlias = "Callable[[Connection, OneSidedReader], bool]"
"""Reads items through a one-sided transport; returns whether none is left."""


@dataclass(slots=True)
class _Peer:
    """The connections to one node.

    Attributes:
        idle_timer: closes them.
        incarnation: the run of the node to which the transport was last asked to connect.
        reconnect_at: when to try that again if there is no link.
    """

    pool: ConnectionPool
    idle_timer: asyncio.TimerHandle | None = None
    incarnation: int = 0
    reconnect_at: float = -math.inf


class PeerReader:
    """Runs reads in threads, with a connection pool for each peer that is sending."""

    def __init__(self, tls_files: Callable[[], TlsFiles | None]) -> None:
        self._tls_files = tls_files
        self._executor = IoExecutor()
        self._peers: dict[str, _Peer] = {}

    @cached_property
    def _tls(self) -> Tls | None:
        files = self._tls_files()  # loaded when the bulk plane starts
        return None if files is None else Tls.following(files)

    async def read(
        self,
        source: PullSource,
        sizes: Sequence[int],
        move: Move,
        timeouts: Timeouts,
        move_one_sided: MoveOneSided | None = None,
    ) -> None:
        """Read items with `sizes`, striped if they are large. `move` skips those that it has.

        `move_one_sided` runs first, if the source has a one-sided transport that is connected.
        """
        pool, handle = self._pool(source, timeouts.deadline), CancelHandle()

        def read_all(conn: Connection) -> None:
            reader = None if source.one_sided is None else _one_sided_reader(pool, conn, timeouts)
            if reader is not None and move_one_sided is not None and move_one_sided(conn, reader):
                return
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
        for node in list(self._peers):
            self._close_pool(node)
        self._executor.close()

    def _pool(self, source: PullSource, expires_at: float) -> ConnectionPool:
        if source.node not in self._peers:
            pool = ConnectionPool(source.node, _CONNECTIONS, lambda _: None)
            pool.read_width = StripeWidth(PULL_FLOWS_MAX)
            self._peers[source.node] = _Peer(pool)
        peer = self._peers[source.node]
        if peer.idle_timer is not None:
            peer.idle_timer.cancel()
        idle_s = IDLE_S_MAX if source.one_sided is None else _LINKED_IDLE_S_MAX
        peer.idle_timer = asyncio.get_running_loop().call_later(
            idle_s, self._close_pool, source.node
        )
        self._connect_one_sided(peer, source)
        endpoints = [
            Endpoint(Transport.TCP, host, self._tls, ip, peer_proxy())
            for host, ip in source.addresses
        ]
        peer.pool.set_session(source.token, expires_at, endpoints, b"")
        return peer.pool

    def _connect_one_sided(self, peer: _Peer, source: PullSource) -> None:
        """Start to connect the transport that the source offers, unless that has just failed."""
        pool, access, now = peer.pool, source.one_sided, time.monotonic()
        if access is None:
            return
        if pool.remote is None:
            from kvorum.wire.connections.one_sided import RemoteArena  # noqa: PLC0415  # takes memory

            pool.remote = RemoteArena(
                access.transport, pool.node, STALL_S / 2, self._executor.submit
            )
        is_due = pool.remote.link is None and now >= peer.reconnect_at
        if is_due or peer.incarnation != source.incarnation:
            peer.incarnation = source.incarnation
            peer.reconnect_at = now + RECONNECT_S
            hosts = [split_address(address)[0] for address, _ in source.addresses]
            pool.remote.connect(
                access, source.incarnation, loopback=all(map(is_loopback_host, hosts))
            )

    def _close_pool(self, node: str) -> None:
        peer = self._peers.pop(node)
        if peer.idle_timer is not None:
            peer.idle_timer.cancel()
        peer.pool.close()


def _one_sided_reader(
    pool: ConnectionPool, conn: Connection, timeouts: Timeouts
) -> OneSidedReader | None:
    """A slow transport gets half of the time, which leaves the rest to the bulk connections."""
    link = None if pool.remote is None else pool.remote.link
    if pool.remote is None or link is None or link.incarnation != conn.incarnation:
        return None
    from kvorum.wire.connections.one_sided import OneSidedReader  # noqa: PLC0415  # takes memory

    halfway = (time.monotonic() + timeouts.deadline) / 2
    return OneSidedReader(pool.remote, link, conn.stream, halfway)
