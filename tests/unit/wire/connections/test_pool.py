"""`ConnectionPool` reuses connections, bounds their number and never returns a broken one.

Method: a thread listens on a Unix socket and accepts clients that present the session token.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from kvorum.client import Tls
from kvorum.client.config.settings import Transport
from kvorum.client.transport.bulk.lookup import receive_lookup
from kvorum.core import limits
from kvorum.core.errors import UnauthenticatedError, UnavailableError
from kvorum.wire.connections import connection
from kvorum.wire.connections import pool as pool_module
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.frames.errors import pack_error
from kvorum.wire.frames.header import FATAL, LAST, NODE_FEATURES, REPLY, SUPPLY, Opcode
from kvorum.wire.frames.session import ViewLease, pack_welcome, parse_auth, parse_release
from tests.unit.wire.connections.peer import DIGEST, NODE, Peer, send_lookup, timeouts
from tests.unit.wire.connections.test_connection import welcome
from tests.unit.wire.packing import LookupResult, pack_found

TOKEN = b"t" * 32
CONNECTIONS_MAX = 3


class FakeAuthServer:
    """Authenticates connections and keeps their server ends."""

    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self.peers: list[Peer] = []
        self.token = TOKEN
        self.features = NODE_FEATURES
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(self.path)
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            peer = Peer()
            peer.close()
            peer.conn.close()
            peer.socket = connection
            request = peer.take()
            if parse_auth(request[1]).token == self.token:
                self.peers.append(peer)
                peer.answer(request, pack_welcome(welcome()), flags=REPLY | LAST | self.features)
                continue
            error = pack_error(UnauthenticatedError("who?"))
            flags = REPLY | LAST | FATAL
            peer.answer(request, error, opcode=Opcode.ERROR, flags=flags)
            peer.close()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join()
        for peer in self.peers:
            peer.close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FakeAuthServer]:
    auth_server = FakeAuthServer(tmp_path / "s")
    yield auth_server
    auth_server.close()


@pytest.fixture
def stale() -> list[ConnectionPool]:
    return []


@pytest.fixture
def pool(server: FakeAuthServer, stale: list[ConnectionPool]) -> Iterator[ConnectionPool]:
    made = ConnectionPool(NODE, CONNECTIONS_MAX, stale.append)
    open_session(made, server)
    yield made
    made.close()


def open_session(pool: ConnectionPool, server: FakeAuthServer, for_s: float = 60.0) -> None:
    endpoint = Endpoint(Transport.UNIX, server.path)
    pool.set_session(TOKEN, time.monotonic() + for_s, [endpoint], DIGEST)


def take(pool: ConnectionPool) -> Connection | None:
    return pool.acquire(time.monotonic() + 5.0, 5.0)


def must_acquire(pool: ConnectionPool) -> Connection:
    conn = take(pool)
    assert conn is not None
    return conn


def test_released_connection_is_reused(pool: ConnectionPool, server: FakeAuthServer) -> None:
    first = must_acquire(pool)
    pool.release(first)
    assert must_acquire(pool) is first
    assert len(server.peers) == 1
    pool.release(first)


@pytest.mark.parametrize("order", [1, -1])
def test_stores_get_the_connection_with_a_staging_area(pool, order):
    staged, plain = must_acquire(pool), must_acquire(pool)
    staged.stage = mock.Mock()
    for conn in (staged, plain)[::order]:
        pool.release(conn)
    for is_store in (True, False, False, True):
        conn = pool.acquire(time.monotonic() + 5.0, 5.0, is_store=is_store)
        pool.release(conn)
        assert conn is (staged if is_store else plain)
    assert (must_acquire(pool), must_acquire(pool)) == (plain, staged)
    pool.release(plain)
    pool.release(staged)


def test_connection_count_is_bounded(pool: ConnectionPool) -> None:
    channels = [must_acquire(pool) for _ in range(CONNECTIONS_MAX)]
    assert len(set(channels)) == CONNECTIONS_MAX
    assert take(pool) is None
    for conn in channels:
        pool.release(conn)
    again = must_acquire(pool)
    assert again in channels
    pool.release(again)


def test_a_tls_connection_is_replaced_after_its_byte_limit(pool, monkeypatch):
    first = must_acquire(pool)
    monkeypatch.setattr(connection, "TLS_BYTES_MAX", first.stream.moved_bytes + 1)
    first.endpoint = replace(first.endpoint, tls=Tls())
    pool.release(first)
    assert must_acquire(pool) is first
    send_lookup(first, [bytes(64)])
    pool.release(first)
    assert not first.open
    plain = must_acquire(pool)
    send_lookup(plain, [bytes(64)])
    pool.release(plain)
    assert plain.open


class TestSuspectPort:
    """The pool's endpoint counts as TCP. `is_silent` makes every new connection time out."""

    @pytest.fixture(autouse=True)
    def port(self, pool, server, monkeypatch):
        def connect(_endpoint, *arguments):
            if self.is_silent:
                self.during_connect()
                raise UnavailableError("timed out")
            return real(Endpoint(Transport.UNIX, server.path), *arguments)

        self.is_silent, self.during_connect, real = False, lambda: None, connection.connect
        monkeypatch.setattr(connection, "connect", connect)
        monkeypatch.setattr(pool_module, "_RESPONDING_S", 0.0)
        assert self.renew(pool)

    def renew(self, pool, *, check=True):
        pool.set_session(TOKEN, time.monotonic() + 60, [Endpoint(Transport.TCP, "x:1")], DIGEST)
        return check and pool.warm_up(time.monotonic() + 5.0, 5.0)

    @pytest.mark.parametrize("end", [Connection.abort, Connection.mark_late])
    def test_a_silent_port_is_left_in_spite_of_open_connections_until_it_is_back(
        self, pool, stale, end
    ):
        stream, idle, request = (must_acquire(pool) for _ in range(3))
        pool.release(idle)
        self.is_silent = True
        end(request)
        pool.release(request)
        assert (stale, pool.ready) == ([pool], True)
        assert not self.renew(pool)
        assert not self.renew(pool)

        self.is_silent = False
        self.renew(pool, check=False)
        assert take(pool) is None  # or each request during a check would wait for the port
        assert self.renew(pool)
        pool.release(must_acquire(pool))
        pool.release(stream)

    def test_a_slow_node_stays_in_use_with_all_connections_busy(self, pool, server):
        busy = [must_acquire(pool) for _ in range(CONNECTIONS_MAX)]
        pool.suspect_port()
        assert self.renew(pool)
        assert (len(server.peers), take(pool)) == (CONNECTIONS_MAX + 1, None)
        for conn in busy:
            assert conn.open
            pool.release(conn)

    def test_a_node_that_sends_payload_but_accepts_no_connection_stays_in_use(self, pool):
        pool.suspect_port()
        self.is_silent, self.during_connect = True, pool.record_response
        assert self.renew(pool)

    def test_checks_are_rare_and_skipped_while_the_port_responds(self, pool, stale, monkeypatch):
        monkeypatch.setattr(pool_module, "_CHECK_INTERVAL_S", 3_600.0)
        with monkeypatch.context() as patch:
            patch.setattr(pool_module, "_RESPONDING_S", 3_600.0)
            pool.suspect_port()
        assert not stale
        for _ in range(3):
            pool.suspect_port()
            assert self.renew(pool)
        assert stale == [pool]


def test_failed_connection_is_not_reused(pool: ConnectionPool, server: FakeAuthServer) -> None:
    first = must_acquire(pool)
    first.stream.open = False
    pool.release(first)
    second = must_acquire(pool)
    assert second is not first
    assert len(server.peers) == 2
    pool.release(second)


@pytest.mark.parametrize("sent", [b"", b"unasked"])
def test_connection_that_is_closed_or_has_unsolicited_bytes_is_not_reused(
    pool: ConnectionPool, server: FakeAuthServer, sent: bytes
) -> None:
    first = must_acquire(pool)
    pool.release(first)
    if sent:
        server.peers[0].socket.sendall(sent)
    else:
        server.peers[0].close()
    second = must_acquire(pool)
    assert second is not first
    pool.release(second)


def test_rejected_session_is_cleared_and_reported_as_stale(
    pool: ConnectionPool, server: FakeAuthServer, stale: list[ConnectionPool]
) -> None:
    assert pool.warm_up(time.monotonic() + 5.0, 5.0)
    pool.forget()
    server.token = b"n" * 32
    open_session(pool, server)
    assert take(pool) is None
    assert (stale, pool.token, pool.ready) == ([pool, pool], b"", False)


def test_expired_session_opens_no_connection(pool: ConnectionPool, server: FakeAuthServer) -> None:
    open_session(pool, server, for_s=-1.0)
    assert take(pool) is None
    assert not server.peers


def test_leases_are_released_on_their_own_connection(
    pool: ConnectionPool, server: FakeAuthServer
) -> None:
    first, lease = must_acquire(pool), ViewLease(3, 9)
    pool.release_leases(first, [lease])
    pool.release(first)
    pool.release_leases(first, [lease._replace(slot=4)])
    for slot in (3, 4):
        header, body, _ = server.peers[0].take()
        assert header.opcode == Opcode.RELEASE
        assert parse_release(header, body) == [lease._replace(slot=slot)]
    assert must_acquire(pool) is first
    pool.release(first)


def test_close_also_closes_connections_in_use(pool: ConnectionPool) -> None:
    conn = must_acquire(pool)
    pool.close()
    assert not conn.open
    pool.release(conn)
    assert take(pool) is None


@pytest.mark.parametrize("behind", [b"", b"unasked"])
def test_connection_is_reused_after_a_late_response_without_extra_bytes(
    pool: ConnectionPool, server: FakeAuthServer, behind: bytes
) -> None:
    first = must_acquire(pool)
    send_lookup(first, [bytes(limits.KEY_BYTES)], 0)
    assert receive_lookup(first, 1, timeouts(), 0.01) is None
    pool.release(first)
    (peer,) = server.peers
    peer.answer(peer.take(), pack_found(LookupResult(0, 0, 0, [])))
    peer.socket.sendall(behind)
    second = must_acquire(pool)
    pool.release(second)
    assert (second is first) == (not behind)


def test_connect_timeout_of_one_caller_keeps_the_session(
    pool: ConnectionPool, stale: list[ConnectionPool], tmp_path: Path
) -> None:
    first, mute = must_acquire(pool), str(tmp_path / "m")
    with socket.create_server(mute, family=socket.AF_UNIX):
        pool.set_session(TOKEN, time.monotonic() + 60.0, [Endpoint(Transport.UNIX, mute)], DIGEST)
        assert pool.acquire(time.monotonic() + 0.005, 5.0) is None
    pool.release(first)
    assert (stale, pool.token) == ([pool], TOKEN)


def test_a_node_that_lacks_a_required_feature_is_refused_with_one_warning(pool, server, caplog):
    server.features = NODE_FEATURES & ~SUPPLY
    for _ in range(2):
        open_session(pool, server)
        assert take(pool) is None
    warnings = [record for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == 1
    assert f"{NODE} runs a release that is too old" in warnings[0].getMessage()
