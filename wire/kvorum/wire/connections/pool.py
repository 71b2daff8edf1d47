"""The pool of bulk connections to one node. A node's data process uses it too, without gRPC."""

from __future__ import annotations

import errno
import logging
import math
import operator
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from kvorum.core.errors import DeadlineError, KvorumError, ProtocolVersionError
from kvorum.core.pacing.backoff import Backoff
from kvorum.core.pacing.stripe_width import StripeWidth
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.connections.stream import SocketStream, Timeouts
from kvorum.wire.frames.session import ViewLease
from kvorum.wire.options import Transport

if TYPE_CHECKING:  # these load NumPy, which a node's control process does without
    from kvorum.wire.connections.one_sided import RemoteArena
    from kvorum.wire.connections.shared_memory import SharedMemory

_LOG: Final = logging.getLogger(__name__)

TOKEN_NONE: Final = b""
PENDING_RELEASES_MAX: Final = 32
"""Pending releases on one connection that trigger an immediate flush."""
HELLO_RETRY_S_MAX: Final = 30.0
HELLO_RETRY_S: Final = 0.25
IDLE_S_MAX: Final = 30.0
"""Unused connections other than the last are closed at the first session renewal after this."""
_CALLS_PAUSE_S: Final = 1.0
_RESPONDING_S: Final = 0.25
"""A port that has sent anything within this time is not suspected of being silent."""
_CHECK_INTERVAL_S: Final = 1.0
"""Limits the handshakes that short deadlines cause on a busy node."""


class ConnectionPool:
    """Bounded, thread-safe pool of bulk connections to one node, opened on demand.

    The callbacks may run in any thread: `on_stale` when the session must be reopened,
    `schedule_flush`, which returns False if it cannot arrange a call to `flush`, `submit`, which
    runs a slow task in the background, and `on_local_change` when `local_streams` or
    `has_unconnected_memory` may have changed through this side's action.

    `_lock` guards the session, the connections and `_shared`. Invariant: every open connection with
    shared memory uses `_shared`.

    A request that ends early does not show whether the node is slow or its port is silent. It makes
    the port *suspect*, and `warm_up` then decides, with a timeout that no request can shorten.

    Attributes:
        hello_at: when to open or renew the session next.
        ready: whether a connection has succeeded in this session.
        is_suspect: whether the TCP port has yet to pass a check. Unless `ready`, it has failed one.
        remote: the arena through a one-sided transport, if the settings name one.
        read_width: the number of connections for a large read.
        write_width: the same for a large store.
    """

    def __init__(  # noqa: PLR0913  # its callbacks
        self,
        node: str,
        connections_max: int,
        on_stale: Callable[[ConnectionPool], None],
        schedule_flush: Callable[[ConnectionPool], bool] = lambda _: False,
        poll_s: float = 0.0,
        *,
        submit: Callable[[Callable[[], None]], None] = operator.call,
        on_local_change: Callable[[], None] = lambda: None,
    ) -> None:
        self.node = node
        self.element_type = ""
        self.hello_at = 0.0
        self.hello_backoff = Backoff(HELLO_RETRY_S, HELLO_RETRY_S_MAX)
        self.hello_running = False
        self.flush_scheduled = False
        self._connections_max = connections_max
        self._on_stale = on_stale
        self._schedule_flush = schedule_flush
        self._poll_s = poll_s
        self._submit = submit
        self._on_local_change = on_local_change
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
        self._allows_stripes = False
        self._stripes_max = max(connections_max // 2, 1)
        self.read_width = StripeWidth(self._stripes_max)
        self.write_width = StripeWidth(self._stripes_max)
        self._received_at = self._suspected_at = -math.inf
        self.ready = self.is_suspect = False
        self.remote: RemoteArena | None = None

    @property
    def memory(self) -> SharedMemory | None:
        """The node's arena, if it is mapped."""
        return self._shared

    @property
    def is_mapped(self) -> bool:
        """Whether the node's arena is in shared memory."""
        return self._shared is not None

    @property
    def transport(self) -> Transport:
        """The fastest transport that is connected."""
        with self._lock:
            connections = (*self._idle, *self._used)
        if self.is_mapped:
            return Transport.SHM
        if any(conn.endpoint.is_unix for conn in connections):
            return Transport.UNIX
        return Transport.TCP if connections else Transport.GRPC

    @property
    def may_map(self) -> bool:
        """Whether the arena is mapped, or a request's new connection may map it."""
        return self.is_mapped or any(endpoint.is_unix for endpoint in self._endpoints)

    @property
    def token(self) -> bytes:
        """The session token; empty without a session."""
        return self._token

    @property
    def endpoints(self) -> Sequence[Endpoint]:
        """The endpoints of the session."""
        return self._endpoints

    @property
    def takes_calls(self) -> bool:
        """Whether to try a bulk call before gRPC."""
        return self.ready and time.monotonic() >= self._calls_paused_until

    def pause_calls(self) -> None:
        """Leave calls to gRPC for a moment, because the node serves none or has too many."""
        self._calls_paused_until = time.monotonic() + _CALLS_PAUSE_S

    def warm_up(self, deadline: float, stall_s: float) -> bool:
        """Open a first connection, so that no request waits for an unreachable endpoint."""
        if self.is_suspect and not self.may_map:
            return self._check_port(Timeouts(deadline, stall_s))
        self.is_suspect = False
        with self._lock:
            self.ready = self.ready or bool(self._idle or self._used)
        conn = self.acquire(deadline, stall_s)
        if conn is not None:
            self.ready = True
            self.release(conn)
        elif not self.ready and not self.may_map:
            self.is_suspect = True
        return self.ready

    def record_response(self) -> None:
        """Note that the port has responded on a connection of another process."""
        self._received_at = time.monotonic()

    def suspect_port(self) -> None:
        """Request a check of the TCP port after a request has ended without its response."""
        now = time.monotonic()
        if not self.ready or self.may_map or now < self._suspected_at + _CHECK_INTERVAL_S:
            return
        if not self._has_received(now - _RESPONDING_S):
            self.is_suspect, self._suspected_at = True, now
            self._on_stale(self)

    def _check_port(self, timeouts: Timeouts) -> bool:
        """Drop the session unless the port accepts a new connection, or responds on another one."""
        started_at = time.monotonic()
        with self._lock:
            endpoints, token = self._endpoints, self._token
            replaced, self._idle = self._idle[:1], self._idle[1:]
        for conn in replaced:
            conn.discard()
        opened = self._connect(endpoints, token, None, timeouts)
        if opened is not None:
            with self._lock:
                count = len(self._used) + len(self._idle) + self._connecting
            opened.is_temporary = count > self._connections_max
            self.release(opened)
        elif not self._has_received(started_at):
            self.forget()
            return False
        self.ready, self.is_suspect = True, False
        return True

    def _has_received(self, since: float) -> bool:
        with self._lock:
            times = [conn.stream.received_at for conn in (*self._idle, *self._used)]
        return max([self._received_at, *times]) >= since

    def set_session(
        self, token: bytes, expires_at: float, endpoints: Sequence[Endpoint], map_digest: bytes
    ) -> None:
        """Install a new or renewed session, and close connections that are no longer used."""
        with self._lock:
            self._token, self._expires_at, self._map_digest = token, expires_at, map_digest
            self._endpoints, self._allows_stripes = tuple(endpoints), True
            since = time.monotonic() - IDLE_S_MAX
            unused = [  # closing a Unix connection would end its views
                conn
                for conn in self._idle[:-1]
                if conn.stream.progress_at < since and not conn.endpoint.is_unix
            ]
            self._idle = [conn for conn in self._idle if conn not in unused]
        for conn in unused:
            conn.discard()

    def acquire(
        self, deadline: float, stall_s: float, *, is_stripe: bool = False, is_store: bool = False
    ) -> Connection | None:
        """Return a connection for exclusive use; `release` must follow.

        A stripe is optional, so it leaves half of the pool's and the node's connections to others.
        Returns None if there is no session, the pool is exhausted or the node is unreachable.
        """
        if is_stripe and len(self._used) + self._connecting >= self._stripes_max:
            return None
        while self._idle:
            with self._lock:
                if not self._idle:
                    break
                conn = self._pop_idle(is_store=is_store)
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
            if self.is_suspect and not self.ready:
                return None
            if is_stripe and not self._allows_stripes:
                return None
            self._connecting += 1
        try:
            opened = self._connect(endpoints, token, shared, Timeouts(deadline, stall_s))
        finally:
            self._end_connecting()
        self._allows_stripes = opened is not None and opened.allows_stripes
        if opened is None and not is_stripe and not self._closed:
            if time.monotonic() >= deadline and (self._used or self._idle):
                self._on_stale(self)  # the deadline was short; the other connections may be fine
                self.suspect_port()
            else:
                self.forget()
        return opened

    def _pop_idle(self, *, is_store: bool) -> Connection:
        """Take the most recently used connection that suits a request.

        A staging area is large, and slow to allocate and to pin. So stores get the connections that
        have one, or in time every connection would.
        """
        for conn in reversed(self._idle):
            if (conn.stage is not None) is is_store:
                self._idle.remove(conn)
                return conn
        return self._idle.pop()

    def release(self, conn: Connection) -> None:
        """Return a connection to the pool, or discard it if it failed or must be replaced."""
        is_unanswered = not conn.stream.open or bool(conn.late_ids)
        with self._lock:
            is_replaced = conn.needs_new_keys or conn.is_temporary
            kept = conn.stream.open and not (self._closed or is_replaced)
            if kept:
                self._used.discard(conn)
                self._idle.append(conn)
        if not kept:
            self._discard(conn)
        elif conn.pending_releases:
            self._flush_soon(conn)
        if is_unanswered:
            self.suspect_port()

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

    def close(self, *, is_node_gone: bool = False) -> None:
        """Close every connection; requests in flight fail immediately.

        Views keep the shared memory that they use, unless `is_node_gone`.
        """
        with self._lock:
            self._closed = True
            self._token, self.ready = TOKEN_NONE, False
            idle, self._idle = self._idle, []
            used = list(self._used)
            shared, self._shared = self._shared, None
        for conn in idle:
            conn.discard()
        for conn in used:
            conn.abort()
        if shared is not None:
            self._submit(shared.detach if is_node_gone else shared.detach_unless_viewed)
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
        self._report_local_change()

    def local_streams(self) -> list[SocketStream]:
        """Return the streams of the connections with shared memory. Other threads may use them."""
        with self._lock:
            connections = (*self._used, *self._idle)
        return [conn.stream for conn in connections if conn.shared is not None]

    def _end_connecting(self) -> None:
        with self._lock:
            self._connecting -= 1
        self._report_local_change()

    def _report_local_change(self) -> None:
        if self.is_mapped:
            self._on_local_change()

    def has_unconnected_memory(self) -> bool:
        """Return whether the arena is mapped without a connection that shows its node is alive."""
        with self._lock:
            if self._shared is None or self._connecting:
                return False
            local = [conn for conn in (*self._used, *self._idle) if conn.shared is not None]
        return all(conn.stream.is_disconnected() for conn in local)

    def reconnect_or_unmap(self, timeouts: Timeouts) -> None:
        """Release the arena and the staging areas, unless their node accepts a new connection.

        A timeout or a cancellation also closes a connection, and must not end views.
        """
        if not self.has_unconnected_memory():
            return
        with self._lock:
            endpoints = [endpoint for endpoint in self._endpoints if endpoint.is_unix]
            token, shared = self._token, self._shared
            closed = [conn for conn in self._idle if conn.stream.is_disconnected()]
            self._idle = [conn for conn in self._idle if conn not in closed]
            self._connecting += 1
        try:
            for conn in closed:
                conn.discard()
            opened = self._connect(endpoints, token, shared, timeouts) if token else None
        finally:
            self._end_connecting()
        if opened is not None:
            self.release(opened)
        if self.has_unconnected_memory():
            with self._lock:
                if self._shared is shared:
                    self._replace_shared(None)

    def _replace_shared(self, shared: SharedMemory | None) -> None:
        """Release the current memory, and close its connections. The caller holds the lock."""
        old, self._shared = self._shared, shared
        if old is None:
            return
        for conn in self._used:
            if conn.shared is old:
                conn.abort()
        for conn in [conn for conn in self._idle if conn.shared is old]:
            self._idle.remove(conn)
            conn.discard()
        self._submit(old.detach)

    def _adopt_shared(self, conn: Connection, offered: SharedMemory | None) -> bool:
        """Make a new connection and the pool use one mapping. The caller holds the lock.

        Returns False if the connection reuses `offered`, and that has been released meanwhile.
        """
        if conn.shared is None:
            return True
        if self._shared is not None and self._shared.incarnation == conn.incarnation:
            conn.shared = self._shared  # concurrent first connections have each mapped the arena
        elif conn.shared is offered:
            return False
        else:
            self._replace_shared(conn.shared)
        return True

    def _connect(
        self,
        endpoints: Sequence[Endpoint],
        token: bytes,
        shared: SharedMemory | None,
        timeouts: Timeouts,
    ) -> Connection | None:
        has_stalled = False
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
                has_stalled |= endpoint.is_unix and isinstance(error, DeadlineError)
                continue  # try the next endpoint; gRPC is the fallback
            conn.remote, conn.element_type = self.remote, self.element_type
            # The Unix socket works again once the stall is over, and only it has shared memory.
            conn.is_temporary = has_stalled and not endpoint.is_unix
            with self._lock:
                if not self._closed and self._adopt_shared(conn, shared):
                    self._used.add(conn)
                    return conn
            conn.discard()
            return None
        return None

    def _log_failure(self, error: KvorumError) -> None:
        """Warn once about TLS or an old node: gRPC may still work, so nothing else reports it."""
        cause = error.__cause__
        is_tls = isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError)
        is_tls |= isinstance(cause, OSError) and cause.errno == errno.EPROTO  # the native module's
        is_lasting = is_tls or isinstance(error, ProtocolVersionError)
        level = logging.WARNING if is_lasting and not self._warned else logging.DEBUG
        self._warned |= is_lasting
        _LOG.log(level, "bulk connection failed, using a fallback: node=%s: %s", self.node, error)

    def _discard(self, conn: Connection) -> None:
        with self._lock:
            self._used.discard(conn)
            self._received_at = max(self._received_at, conn.stream.received_at)
        conn.discard()
        self._report_local_change()
