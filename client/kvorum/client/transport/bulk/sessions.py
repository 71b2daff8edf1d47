"""Bulk sessions with all nodes.

`BulkTransport` opens and renews a session with each node over gRPC, in the background. While a node
has no session, requests to it use gRPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import select
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn

from kvorum.client.transport.rpc import RpcClient
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.placement.topology import Member
from kvorum.system import cgroups
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import bulk_pb2
from kvorum.v1.context import request_context
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.endpoints import choose_endpoints, resolved
from kvorum.wire.connections.executor import IoExecutor
from kvorum.wire.connections.pool import HELLO_RETRY_S, ConnectionPool
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.options import Tls, Transport

if TYPE_CHECKING:  # these load NumPy, which a node's control process does without
    from kvorum.client.config.settings import ClientSettings
    from kvorum.client.types.metadata import ClusterMetadata
    from kvorum.wire.connections.shared_memory import SharedMemory

_FLUSH_DELAY_S: Final = 0.02
_RENEW_AT: Final = 0.5
HELLOS_MAX: Final = 16
_MEMORY_CHECK_S: Final = 0.1
"""The least time between two checks for the shared memory of a dead node."""


class BulkTransport:
    """Bulk sessions and connection pools for all nodes.

    Attributes:
        enabled: False if the settings select gRPC, on the strong tier, and if reads are relayed.
        stall_s: time without progress after which a node counts as stalled.
        strong_stall_s: the same on the strong tier.
        on_session: gets a node and its transport after each session attempt that the node
            answered, if the settings allow shared memory.
    """

    def __init__(
        self, rpc: RpcClient, settings: ClientSettings, tls: Tls | None, *, loopback_only: bool
    ) -> None:
        self.enabled = settings.transport != Transport.GRPC
        self.stall_s = settings.stall_s
        self.strong_stall_s = settings.stall_of(strong=True)
        self.on_session: Callable[[Member, Transport], None] = lambda _node, _transport: None
        self._on_arena: Callable[[str, SharedMemory], None] = lambda _node, _shared: None
        self._rpc = rpc
        self._settings = settings
        self._transport = Transport(settings.transport)
        self._tls = tls
        self._loopback_only = loopback_only
        self._pools: dict[tuple[str, str], ConnectionPool] = {}
        self._members: dict[tuple[str, str], Member] = {}
        self._map_digest = b""
        self._wakeup = asyncio.Event()
        self._local_changed = asyncio.Event()
        self._first_round_done = asyncio.Event()
        self._hellos = asyncio.Semaphore(HELLOS_MAX)
        self._loop: asyncio.AbstractEventLoop | None = None
        self.closed = False
        self.executor = IoExecutor()

    # Callable from any thread.

    def pool(self, member: Member) -> ConnectionPool | None:
        """Return the pool of a node; None if it has no working session."""
        return self._ready(member) if self.enabled else None

    def shares(self, member: Member, memory: SharedMemory) -> bool:
        """See `ConnectionPool.shares`."""
        pool = self.pool(member)
        return pool is not None and pool.shares(memory)

    def memory_of(self, node: str) -> SharedMemory | None:
        """Return a node's arena, if it is mapped."""
        pools = list(self._pools.values())
        return next((pool.memory for pool in pools if pool.node == node), None)

    def watch_arenas(self, callback: Callable[[str, SharedMemory], None]) -> None:
        """Pass each mapped arena and its node to a function on the event loop, at least once."""
        self._on_arena = callback
        if any(pool.is_mapped for pool in list(self._pools.values())):
            self.call_soon(self._local_changed.set)

    def local_nodes(self) -> set[str]:
        """Return the names of the nodes that can be reached without the network."""
        return {pool.node for pool in list(self._pools.values()) if pool.may_map}

    def strong_pool(self, member: Member) -> ConnectionPool | None:
        """Like `pool`, for the stores and fetches of a strong namespace."""
        return None if self.enabled else self._ready(member)

    @property
    def metadata(self) -> Sequence[tuple[str, str]]:
        """The credentials of a bulk call."""
        return self._rpc.metadata

    def _ready(self, member: Member) -> ConnectionPool | None:
        pool = self._pools.get((member.name, member.address))
        return pool if pool is not None and pool.ready else None

    def acquire(
        self, member: Member, deadline: float, *, is_store: bool = False
    ) -> Connection | None:
        """Return a connection, which `release` takes back; None to fall back to gRPC."""
        pool = self.pool(member)
        return None if pool is None else pool.acquire(deadline, self.stall_s, is_store=is_store)

    def release(self, member: Member, conn: Connection) -> None:
        """Return a connection to its pool."""
        pool = self._pools.get((member.name, member.address))
        if pool is None:
            conn.discard()
        else:
            pool.release(conn)

    def forget(self, member: Member) -> None:
        """Reopen a session that the node rejected."""
        pool = self._pools.get((member.name, member.address))
        if pool is not None:
            pool.forget()

    def _on_stale(self, pool: ConnectionPool) -> None:
        pool.hello_at = min(pool.hello_at, time.monotonic() + HELLO_RETRY_S)
        self.call_soon(self._wakeup.set)

    def _reconnect_or_unmap(self, pool: ConnectionPool) -> None:
        timeout_s = self._settings.probe_timeout_s
        pool.reconnect_or_unmap(Timeouts(time.monotonic() + timeout_s, timeout_s))

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run a callback on the event loop, unless the client is closed by then."""
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(lambda: None if self.closed else callback())

    def connect_deadline(self, deadline: float) -> float:
        """Return when a request with an alternative replica stops waiting for a new connection."""
        return min(deadline, time.monotonic() + self._settings.hedge_max_s)

    def _schedule_flush(self, pool: ConnectionPool) -> bool:
        """Schedule a flush. Usually the next request carries the releases first."""
        if pool.flush_scheduled:
            return True
        if self._loop is None or self.closed:
            return False
        pool.flush_scheduled = True
        try:
            self._loop.call_soon_threadsafe(
                self._loop.call_later, _FLUSH_DELAY_S, self._flush_soon, pool
            )
        except RuntimeError:  # the loop is closed
            pool.flush_scheduled = False
        return pool.flush_scheduled

    # Callable on the event loop only.

    def _flush_soon(self, pool: ConnectionPool) -> None:
        pool.flush_scheduled = False
        self.executor.submit(pool.flush)

    def on_probe_success(self, member: Member) -> None:
        """Reopen the session of a node that is back, without waiting for the backoff."""
        pool = self._pools.get((member.name, member.address))
        if pool is not None and not pool.ready:
            pool.hello_backoff.reset()
            self._on_stale(pool)

    def update_members(self, meta: ClusterMetadata) -> None:
        """Create and close pools to match the cluster map.

        The strong tier uses them only for payload; see `strong_pool`.
        """
        if meta.strong or meta.is_relayed:
            self.enabled = False
            self._first_round_done.set()
        if self._transport is Transport.GRPC or not (self.enabled or meta.strong):
            return
        members = {(member.name, member.address): member for member in meta.data_nodes}
        for key in self._pools.keys() - members.keys():
            self._pools.pop(key).close(is_node_gone=True)
        for key, member in members.items():
            if key not in self._pools:
                connections_max = self._settings.bulk_channels_per_node
                poll_s = self._settings.poll_s if cgroups.allows_polling() else 0.0
                self._pools[key] = ConnectionPool(
                    member.name,
                    connections_max,
                    self._on_stale,
                    self._schedule_flush,
                    poll_s,
                    submit=self.executor.submit,
                    on_local_change=partial(self.call_soon, self._local_changed.set),
                )
                self._pools[key].element_type = self._settings.element_type
                if self.enabled and (name := self._settings.one_sided_transport):
                    from kvorum.wire.connections.one_sided import RemoteArena  # noqa: PLC0415  # loads NumPy

                    # Half of `stall_s` leaves time for a GET before the node counts as stalled.
                    self._pools[key].remote = RemoteArena(
                        name, member.name, self.stall_s / 2, self.executor.submit
                    )
        self._members = members
        if meta.map_digest != self._map_digest:
            self._map_digest = meta.map_digest
            self.renew_sessions()
        self._wakeup.set()

    def renew_sessions(self) -> None:
        """Renew every session now."""
        for pool in self._pools.values():
            pool.hello_at = 0.0
        self._wakeup.set()

    async def wait_ready(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the first session attempt with every node."""
        if self.enabled:
            await wait_for_event(self._first_round_done, timeout_s)

    async def run(self) -> NoReturn:
        """Open and renew sessions, and release the memory of dead nodes, until cancelled."""
        self._loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_memory())
            while True:
                self._wakeup.clear()
                now = time.monotonic()
                for key, pool in self._pools.items():
                    if pool.hello_at <= now and not pool.hello_running:
                        pool.hello_running = True
                        group.create_task(self._open(pool, self._members[key]))
                await self._wait_for_work()

    async def _watch_memory(self) -> NoReturn:
        """Check the mapped arenas whenever either side closes one of their connections."""
        await self._local_changed.wait()  # only Linux has shared memory, and `epoll`
        loop = asyncio.get_running_loop()
        # The loop cannot watch these sockets itself, because each response would wake it.
        with select.epoll() as hangups:

            def on_hangup() -> None:
                hangups.poll(0)
                self._local_changed.set()

            loop.add_reader(hangups.fileno(), on_hangup)
            try:
                while True:
                    self._local_changed.clear()
                    for pool in self._pools.values():
                        self._check_memory(pool, hangups)
                    await asyncio.sleep(_MEMORY_CHECK_S)
                    await self._local_changed.wait()
            finally:
                loop.remove_reader(hangups.fileno())

    def _check_memory(self, pool: ConnectionPool, hangups: select.epoll) -> None:
        for stream in pool.local_streams():
            with contextlib.suppress(OSError, ValueError):  # already registered, or just closed
                hangups.register(stream, select.EPOLLHUP | select.EPOLLONESHOT)
        if pool.has_unconnected_memory():
            self.executor.submit(partial(self._reconnect_or_unmap, pool))
        elif self.enabled and (shared := pool.memory) is not None:
            self._on_arena(pool.node, shared)

    async def _wait_for_work(self) -> None:
        times = [pool.hello_at for pool in self._pools.values() if not pool.hello_running]
        wait_s = max(min(times) - time.monotonic(), 0.0) if times else None
        await wait_for_event(self._wakeup, wait_s)

    async def _open(self, pool: ConnectionPool, member: Member) -> None:
        try:
            async with self._hellos:
                await self._hello(pool, member)
        except KvorumError:
            # Requests fall back to gRPC, which reports the error.
            self._retry_hello_later(pool)
        else:
            is_current = self._pools.get((member.name, member.address)) is pool
            if is_current and self._transport in (Transport.AUTO, Transport.SHM):
                self.on_session(member, pool.transport)
        finally:
            pool.hello_running = False
            if not any(other.hello_running for other in self._pools.values()):
                self._first_round_done.set()
            self._wakeup.set()

    async def _hello(self, pool: ConnectionPool, member: Member) -> None:
        request = bulk_pb2.BulkServiceHelloRequest(
            context=request_context(self._map_digest),
            session=pool.token,
            one_sided_transport="" if pool.remote is None else pool.remote.name,
        )
        sent_at = time.monotonic()
        response = await self._rpc.unary_untracked(
            member.name,
            self._rpc.link(member).bulk.Hello,
            request,
            self._settings.probe_timeout_s,
        )
        self._rpc.health.of(member.name).observe(time.monotonic() - sent_at)
        endpoints = choose_endpoints(
            response, member, self._transport, self._tls, loopback_only=self._loopback_only
        )
        # Resolved here, so that a request never waits for DNS. A failed connection leads back here.
        endpoints = await self.executor.run_lookup(member.name, partial(resolved, endpoints))
        if len(response.session) != limits.SESSION_TOKEN_BYTES or not endpoints:
            self._retry_hello_later(pool)
            return
        ttl_s = response.session_ttl_ms / 1000
        pool.set_session(response.session, sent_at + ttl_s, endpoints, self._map_digest)
        deadline = time.monotonic() + self._settings.probe_timeout_s
        is_ready = await self.executor.run_transfer(lambda: pool.warm_up(deadline, self.stall_s))
        if is_ready and pool.token:  # a request may have dropped the session meanwhile
            pool.hello_backoff.reset()
            pool.hello_at = sent_at + max(ttl_s * _RENEW_AT, HELLO_RETRY_S)
            if pool.remote is not None and not pool.is_mapped:
                pool.remote.update(response, loopback=member.is_loopback)
        else:
            self._retry_hello_later(pool)

    def _retry_hello_later(self, pool: ConnectionPool) -> None:
        wait_s = pool.hello_backoff.next_s()
        pool.hello_at = time.monotonic() + wait_s * random.uniform(0.8, 1.2)  # noqa: S311  # jitter

    def close(self) -> None:
        """Close every connection; transfers in flight fail immediately."""
        self.closed = True
        for pool in self._pools.values():
            pool.close()
        self._pools.clear()
        self.executor.close()


class Transports(NamedTuple):
    """The two transports: gRPC, and the bulk protocol for nodes that support it."""

    rpc: RpcClient
    bulk: BulkTransport
