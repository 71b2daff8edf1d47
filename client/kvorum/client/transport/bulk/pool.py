"""Bulk sessions, per-node connection pools, and the threads that run blocking I/O.

`BulkTransport` opens and renews a session with each node over gRPC, in the background. While a node
has no session, requests to it use gRPC.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import random
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, TypeVar
from weakref import WeakValueDictionary

from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.endpoints import Endpoint, choose_endpoints, resolved
from kvorum.client.transport.bulk.stream import Timeouts
from kvorum.client.transport.options import Tls, Transport
from kvorum.client.transport.rpc import (
    RpcClient,
    clear_tracebacks,
    raise_if_cancelled,
    request_context,
)
from kvorum.core import limits
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.pacing.backoff import Backoff
from kvorum.placement import Member
from kvorum.v1 import bulk_pb2
from kvorum.v1.bulk import ViewLease

if TYPE_CHECKING:  # these load NumPy, which a node's control process does without
    from kvorum.client.cluster.metadata import ClusterMetadata
    from kvorum.client.settings import ClientSettings
    from kvorum.client.transport.bulk.one_sided import RemoteArena
    from kvorum.client.transport.bulk.shm import SharedMemory

_LOG: Final = logging.getLogger(__name__)

TOKEN_NONE: Final = b""
PENDING_RELEASES_MAX: Final = 32
"""Pending releases on one connection that trigger an immediate flush."""
T = TypeVar("T")

TRANSFER_THREADS_MAX: Final = 16
LOOKUP_THREADS_MAX: Final = 64
"""Threads start on demand."""
LOOKUP_THREADS_PER_NODE: Final = 4
"""Keeps a hung node from occupying all lookup threads."""
HELLO_RETRY_S_MAX: Final = 30.0
_RETRY_S: Final = 0.25
_FLUSH_DELAY_S: Final = 0.02
_RENEW_AT: Final = 0.5
_CALLS_PAUSE_S: Final = 1.0
HELLOS_MAX: Final = 16


class ConnectionPool:
    """Bounded, thread-safe pool of bulk connections to one node, opened on demand.

    Both callbacks may run in any thread: `on_stale` when the session must be reopened, and
    `schedule_flush`, which returns False if it cannot arrange a call to `flush`.

    Attributes:
        hello_at: when to open or renew the session next.
        ready: whether a connection has succeeded in this session.
        remote: the arena through a one-sided transport, if the settings name one.
    """

    def __init__(
        self,
        node: str,
        connections_max: int,
        on_stale: Callable[[ConnectionPool], None],
        schedule_flush: Callable[[ConnectionPool], bool] = lambda _: False,
        poll_s: float = 0.0,
    ) -> None:
        self.node = node
        self.hello_at = 0.0
        self.hello_backoff = Backoff(_RETRY_S, HELLO_RETRY_S_MAX)
        self.hello_running = False
        self.flush_scheduled = False
        self._connections_max = connections_max
        self._on_stale = on_stale
        self._schedule_flush = schedule_flush
        self._poll_s = poll_s
        self._lock = threading.Lock()
        self._token = TOKEN_NONE
        self._map_digest = b""
        self._expires_at = 0.0
        self._endpoints: tuple[Endpoint, ...] = ()
        self._idle: list[Connection] = []
        self._used: set[Connection] = set()
        self._connecting = 0
        self._shared: SharedMemory | None = None
        self._closed = False
        self._warned = False
        self._calls_paused_until = 0.0
        self.ready = False
        self.remote: RemoteArena | None = None

    @property
    def is_mapped(self) -> bool:
        """Whether the node's arena is in shared memory."""
        return self._shared is not None

    @property
    def token(self) -> bytes:
        """The session token; empty without a session."""
        return self._token

    @property
    def takes_calls(self) -> bool:
        """Whether to try a bulk call before gRPC."""
        return self.ready and time.monotonic() >= self._calls_paused_until

    def pause_calls(self) -> None:
        """Leave calls to gRPC for a moment, because the node is too old or has too many."""
        self._calls_paused_until = time.monotonic() + _CALLS_PAUSE_S

    def warm_up(self, deadline: float, stall_s: float) -> bool:
        """Open a first connection, so that no request waits for an unreachable endpoint."""
        with self._lock:
            self.ready = self.ready or bool(self._idle or self._used)
        conn = self.acquire(deadline, stall_s)
        if conn is not None:
            self.ready = True
            self.release(conn)
        return self.ready

    def set_session(
        self, token: bytes, expires_at: float, endpoints: Sequence[Endpoint], map_digest: bytes
    ) -> None:
        """Install a new or renewed session."""
        with self._lock:
            self._token, self._expires_at, self._map_digest = token, expires_at, map_digest
            self._endpoints = tuple(endpoints)

    def acquire(self, deadline: float, stall_s: float) -> Connection | None:
        """Return a connection for exclusive use; `release` must follow.

        Returns None if there is no session, the pool is exhausted or the node is unreachable.
        """
        while self._idle:
            with self._lock:
                if not self._idle:
                    break
                conn = self._idle.pop()
                self._used.add(conn)
            if conn.stream.idle() or conn.drain_late_responses():
                return conn
            self._discard(conn)  # closed by the node, or has unexpected bytes
        with self._lock:
            count = len(self._used) + len(self._idle) + self._connecting
            endpoints, token, shared = self._endpoints, self._token, self._shared
            ready = token and endpoints and time.monotonic() < self._expires_at and not self._closed
            if not ready or count >= self._connections_max:
                return None
            self._connecting += 1
        try:
            return self._connect(endpoints, token, shared, Timeouts(deadline, stall_s))
        finally:
            with self._lock:
                self._connecting -= 1

    def release(self, conn: Connection) -> None:
        """Return a connection to the pool, or discard it if it failed."""
        with self._lock:
            kept = conn.stream.open and not self._closed
            if kept:
                self._used.discard(conn)
                self._idle.append(conn)
        if not kept:
            self._discard(conn)
        elif conn.pending_releases:
            self._flush_soon(conn)

    def shares(self, memory: SharedMemory) -> bool:
        """Return whether `memory` belongs to the running incarnation of the node.

        A dead node's lease board is frozen, so it still shows leases on blocks deleted since.
        """
        with self._lock:
            if memory is not self._shared:
                return False
            return bool(self._used) or bool(self._idle and self._idle[-1].stream.idle())

    def release_leases(self, conn: Connection, leases: Sequence[ViewLease]) -> None:
        """Release view leases with the connection's next request, or shortly. Thread-safe."""
        conn.pending_releases.extend(leases)
        if conn.open:  # closing a connection releases its leases
            self._flush_soon(conn)

    def _flush_soon(self, conn: Connection) -> None:
        if len(conn.pending_releases) >= PENDING_RELEASES_MAX or not self._schedule_flush(self):
            self.flush()

    def flush(self) -> None:
        """Send the pending releases of all idle connections."""
        while True:
            with self._lock:
                conn = next((conn for conn in self._idle if conn.pending_releases), None)
                if conn is None:
                    return  # busy connections send theirs with the next request or on release
                self._idle.remove(conn)
                self._used.add(conn)
            conn.flush()
            with self._lock:
                kept = conn.open and not self._closed
                if kept:
                    self._used.discard(conn)
                    self._idle.append(conn)
            if not kept:
                self._discard(conn)

    def close(self) -> None:
        """Close every connection; requests in flight fail immediately."""
        with self._lock:
            self._closed = True
            self._token, self.ready = TOKEN_NONE, False
            idle, self._idle = self._idle, []
            used = list(self._used)
        for conn in idle:
            conn.discard()
        for conn in used:
            conn.abort()
        if self.remote is not None:
            self.remote.close()

    def forget(self) -> None:
        """Drop the session and request a new one."""
        with self._lock:
            self._token, self.ready = TOKEN_NONE, False
            idle, self._idle = self._idle, []
        for conn in idle:
            conn.discard()
        self._on_stale(self)

    def unmap(self) -> None:
        """Unmap the node's shared memory unless a connection to it is alive.

        A dead node's arena occupies RAM while any process maps it, and its successor needs that
        RAM. The last unmap is slow, so do not call this on a request path.
        """
        with self._lock:
            if self._used or any(conn.drain_late_responses() for conn in self._idle):
                return
            idle, self._idle = self._idle, []
            shared, self._shared = self._shared, None
        for conn in idle:
            conn.discard()
        del shared  # unmap outside the lock

    def _connect(
        self,
        endpoints: Sequence[Endpoint],
        token: bytes,
        shared: SharedMemory | None,
        timeouts: Timeouts,
    ) -> Connection | None:
        for endpoint in endpoints:
            try:
                conn = Connection.connect(
                    endpoint,
                    self.node,
                    token,
                    self._map_digest,
                    timeouts,
                    shared,
                    poll_s=self._poll_s,
                )
            except KvorumError as error:
                self._log_failure(error)
                continue  # try the next endpoint; gRPC is the fallback
            conn.remote = self.remote
            with self._lock:
                self._shared = conn.shared or self._shared
                if not self._closed:
                    self._used.add(conn)
                    return conn
            conn.discard()
            return None
        if time.monotonic() >= timeouts.deadline and (self._used or self._idle):
            self._on_stale(self)  # the deadline was short; the other connections may be fine
        else:
            self.forget()
        return None

    def _log_failure(self, error: KvorumError) -> None:
        """Warn once about a TLS failure: gRPC may still work, so nothing else would report it."""
        cause = error.__cause__
        is_tls = isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError)
        is_tls |= isinstance(cause, OSError) and cause.errno == errno.EPROTO  # the native module's
        level = logging.WARNING if is_tls and not self._warned else logging.DEBUG
        self._warned |= is_tls
        _LOG.log(level, "bulk connection failed, using a fallback: node=%s: %s", self.node, error)

    def _discard(self, conn: Connection) -> None:
        with self._lock:
            self._used.discard(conn)
        conn.discard()


class CancelHandle:
    """Lets another thread abort one transfer without affecting later users of its connection."""

    __slots__ = ("_aborted", "_conn", "_lock", "_started")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._conn: Connection | None = None
        self._started = self._aborted = False

    def use(self, conn: Connection, transfer: Callable[[Connection], T]) -> T | None:
        """Run `transfer`; return None if it was aborted before it started."""
        with self._lock:
            if self._aborted:
                return None
            self._conn, self._started = conn, True
        try:
            return transfer(conn)
        finally:
            with self._lock:
                self._conn = None

    def abort(self) -> bool:
        """Abort the transfer, or prevent it from starting; return whether it had started."""
        with self._lock:
            self._aborted = True
            if self._conn is not None:
                self._conn.abort()
            return self._started


class IoExecutor:
    """Thread pools that run blocking bulk I/O for the event loop."""

    def __init__(self) -> None:
        self._transfers = ThreadPoolExecutor(TRANSFER_THREADS_MAX, thread_name_prefix="kvorum-bulk")
        self._lookups = ThreadPoolExecutor(LOOKUP_THREADS_MAX, thread_name_prefix="kvorum-lookup")
        self._node_slots = WeakValueDictionary[str, asyncio.Semaphore]()
        self._closed = False

    async def run_transfer(
        self, task: Callable[[], T], cancel_handle: CancelHandle | None = None
    ) -> T:
        """Run a task that accesses the caller's memory.

        On cancellation, aborts `cancel_handle` and waits until the task has stopped using that
        memory.
        """
        queued = self._start(self._transfers, task)
        running = asyncio.wrap_future(queued)
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError:
            if running.cancelled():  # by `close`
                raise_if_cancelled()
                self._check_open()
            queued.cancel()
            running.add_done_callback(_retrieve_error)
            started = cancel_handle is None or cancel_handle.abort()
            while started and not running.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait((running,))
            raise

    async def run_lookup(self, node: str, query: Callable[[], T]) -> T:
        """Run a lookup in a separate pool, so that it never queues behind transfers.

        On cancellation the lookup runs to completion, which keeps its connection usable.
        """
        slots = self._node_slots.setdefault(node, asyncio.Semaphore(LOOKUP_THREADS_PER_NODE))
        await slots.acquire()
        try:
            running = asyncio.wrap_future(self._start(self._lookups, query))
        except UnavailableError:
            slots.release()  # wake the next waiter, so that it fails too
            raise
        running.add_done_callback(lambda _: slots.release())
        running.add_done_callback(_retrieve_error)
        return await asyncio.shield(running)

    def submit(self, task: Callable[[], None]) -> None:
        """Run a task in the background, unless the client is closed or Python is exiting."""
        with contextlib.suppress(UnavailableError):
            self._start(self._lookups, task)

    def close(self) -> None:
        """Reject new tasks; running ones finish."""
        self._closed = True
        self._transfers.shutdown(wait=False, cancel_futures=True)
        self._lookups.shutdown(wait=False)  # queued lookups find no connection and return

    def _start(self, threads: ThreadPoolExecutor, task: Callable[[], T]) -> Future[T]:
        self._check_open()
        try:
            return threads.submit(task)
        except RuntimeError as error:
            if "shutdown" not in str(error):  # no thread could start, but the task is queued
                raise
            raise UnavailableError("the interpreter is exiting") from error

    def _check_open(self) -> None:
        if self._closed:
            raise UnavailableError("the client was closed during the call")


def _retrieve_error(done: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the error of an abandoned future."""
    if not done.cancelled():
        clear_tracebacks(done.exception())


class BulkTransport:
    """Bulk sessions and connection pools for all nodes.

    Attributes:
        enabled: False if the settings select gRPC or the namespace is on the strong tier.
        stall_s: time without progress after which a node counts as stalled.
        strong_stall_s: the same on the strong tier.
    """

    def __init__(
        self, rpc: RpcClient, settings: ClientSettings, tls: Tls | None, *, loopback_only: bool
    ) -> None:
        self.enabled = settings.transport != Transport.GRPC
        self.stall_s = settings.stall_s
        self.strong_stall_s = settings.stall_of(strong=True)
        self._rpc = rpc
        self._settings = settings
        self._transport = Transport(settings.transport)
        self._tls = tls
        self._loopback_only = loopback_only
        self._pools: dict[tuple[str, str], ConnectionPool] = {}
        self._members: dict[tuple[str, str], Member] = {}
        self._map_digest = b""
        self._wakeup = asyncio.Event()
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

    def acquire(self, member: Member, deadline: float) -> Connection | None:
        """Return a connection, which `release` takes back; None to fall back to gRPC."""
        pool = self.pool(member)
        return pool.acquire(deadline, self.stall_s) if pool is not None else None

    def release(self, member: Member, conn: Connection) -> None:
        """Return a connection to its pool."""
        pool = self._pools.get((member.name, member.address))
        if pool is None:
            conn.close()
        else:
            pool.release(conn)

    def forget(self, member: Member) -> None:
        """Reopen a session that the node rejected."""
        pool = self._pools.get((member.name, member.address))
        if pool is not None:
            pool.forget()

    def _on_stale(self, pool: ConnectionPool) -> None:
        pool.hello_at = min(pool.hello_at, time.monotonic() + _RETRY_S)
        self.call_soon(self._wakeup.set)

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

    def on_probe_failure(self, member: Member) -> None:
        """Unmap the node's shared memory if the node is dead."""
        pool = self._pools.get((member.name, member.address))
        if pool is not None:
            self.executor.submit(pool.unmap)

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
        if meta.strong:
            self.enabled = False
            self._first_round_done.set()
        if self._transport is Transport.GRPC or not (self.enabled or meta.strong):
            return
        members = {(member.name, member.address): member for member in meta.nodes}
        for key in self._pools.keys() - members.keys():
            self._pools.pop(key).close()
        for key, member in members.items():
            if key not in self._pools:
                connections_max = self._settings.bulk_channels_per_node
                poll_s = self._settings.poll_s
                self._pools[key] = ConnectionPool(
                    member.name, connections_max, self._on_stale, self._schedule_flush, poll_s
                )
                if self.enabled and (name := self._settings.one_sided_transport):
                    from kvorum.client.transport.bulk.one_sided import RemoteArena  # noqa: PLC0415  # loads NumPy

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
            try:
                async with asyncio.timeout(timeout_s):
                    await self._first_round_done.wait()
            except TimeoutError:
                return

    async def run(self) -> NoReturn:
        """Open and renew sessions until cancelled."""
        self._loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while True:
                self._wakeup.clear()
                now = time.monotonic()
                for key, pool in self._pools.items():
                    if pool.hello_at <= now and not pool.hello_running:
                        pool.hello_running = True
                        group.create_task(self._open(pool, self._members[key]))
                await self._wait_for_work()

    async def _wait_for_work(self) -> None:
        times = [pool.hello_at for pool in self._pools.values() if not pool.hello_running]
        wait_s = max(min(times) - time.monotonic(), 0.0) if times else None
        try:
            async with asyncio.timeout(wait_s):
                await self._wakeup.wait()
        except TimeoutError:
            return

    async def _open(self, pool: ConnectionPool, member: Member) -> None:
        try:
            async with self._hellos:
                await self._hello(pool, member)
        except KvorumError:
            # Requests fall back to gRPC, which reports the error.
            self._retry_hello_later(pool)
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
        if await self.executor.run_transfer(lambda: pool.warm_up(deadline, self.stall_s)):
            pool.hello_backoff.reset()
            pool.hello_at = sent_at + max(ttl_s * _RENEW_AT, _RETRY_S)
            if pool.remote is not None and not pool.is_mapped:
                pool.remote.update(response, loopback=member.is_loopback)
        else:
            self._retry_hello_later(pool)

    def _retry_hello_later(self, pool: ConnectionPool) -> None:
        wait_s = pool.hello_backoff.next_s()
        pool.hello_at = time.monotonic() + wait_s * random.uniform(0.8, 1.2)  # noqa: S311  # jitter
        self.executor.submit(pool.unmap)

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
