"""NodePool: channels are reused, bounded, and never handed out broken.

Method: a thread listens on a Unix socket and welcomes whoever shows the session.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.client import Tls
from kvorum.client.settings import Transport
from kvorum.client.transport.bulk import connection
from kvorum.client.transport.bulk.connection import Connection
from kvorum.client.transport.bulk.endpoints import Endpoint
from kvorum.client.transport.bulk.pool import ConnectionPool
from kvorum.core import limits
from kvorum.core.errors import UnauthenticatedError
from kvorum.v1 import bulk
from tests.unit.client.transport.bulk.peer import DIGEST, NODE, Peer, send_lookup, timeouts
from tests.unit.client.transport.bulk.test_connection import welcome

TOKEN = b"t" * 32
MOST = 3


class Doorman:
    """Welcomes connections, and keeps their other ends."""

    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self.peers: list[Peer] = []
        self.token = TOKEN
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
            asked = peer.take()
            if bulk.parse_auth(asked[1]).token == self.token:
                self.peers.append(peer)
                peer.answer(asked, bulk.pack_welcome(welcome()))
                continue
            error = bulk.pack_error(UnauthenticatedError("who?"))
            flags = bulk.REPLY | bulk.LAST | bulk.FATAL
            peer.answer(asked, error, opcode=bulk.Opcode.ERROR, flags=flags)
            peer.close()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join()
        for peer in self.peers:
            peer.close()


@pytest.fixture
def door(tmp_path: Path) -> Iterator[Doorman]:
    doorman = Doorman(tmp_path / "s")
    yield doorman
    doorman.close()


@pytest.fixture
def stale() -> list[ConnectionPool]:
    return []


@pytest.fixture
def pool(door: Doorman, stale: list[ConnectionPool]) -> Iterator[ConnectionPool]:
    made = ConnectionPool(NODE, MOST, stale.append)
    opened(made, door)
    yield made
    made.close()


def opened(pool: ConnectionPool, door: Doorman, for_s: float = 60.0) -> None:
    endpoint = Endpoint(Transport.UNIX, door.path)
    pool.set_session(TOKEN, time.monotonic() + for_s, [endpoint], DIGEST)


def take(pool: ConnectionPool) -> Connection | None:
    return pool.acquire(time.monotonic() + 5.0, 5.0)


def taken(pool: ConnectionPool) -> Connection:
    conn = take(pool)
    assert conn is not None
    return conn


def test_a_channel_that_came_back_is_handed_out_again(pool: ConnectionPool, door: Doorman) -> None:
    first = taken(pool)
    pool.release(first)
    assert taken(pool) is first
    assert len(door.peers) == 1
    pool.release(first)


def test_there_are_so_many_channels_and_no_more(pool: ConnectionPool) -> None:
    channels = [taken(pool) for _ in range(MOST)]
    assert len(set(channels)) == MOST
    assert take(pool) is None
    for conn in channels:
        pool.release(conn)
    again = taken(pool)
    assert again in channels
    pool.release(again)


def test_a_tls_connection_is_replaced_after_its_byte_limit(pool, monkeypatch):
    first = taken(pool)
    monkeypatch.setattr(connection, "TLS_BYTES_MAX", first.stream.moved_bytes + 1)
    first.endpoint = replace(first.endpoint, tls=Tls())
    pool.release(first)
    assert taken(pool) is first
    send_lookup(first, [bytes(64)])
    pool.release(first)
    assert not first.open
    plain = taken(pool)
    send_lookup(plain, [bytes(64)])
    pool.release(plain)
    assert plain.open


def test_a_channel_that_failed_is_closed(pool: ConnectionPool, door: Doorman) -> None:
    first = taken(pool)
    first.stream.open = False
    pool.release(first)
    second = taken(pool)
    assert second is not first
    assert len(door.peers) == 2
    pool.release(second)


@pytest.mark.parametrize("said", [b"", b"unasked"])
def test_a_channel_that_the_node_closed_or_spoke_on_is_not_used(
    pool: ConnectionPool, door: Doorman, said: bytes
) -> None:
    first = taken(pool)
    pool.release(first)
    if said:
        door.peers[0].socket.sendall(said)
    else:
        door.peers[0].close()
    second = taken(pool)
    assert second is not first
    pool.release(second)


def test_an_unknown_session_is_opened_anew(
    pool: ConnectionPool, door: Doorman, stale: list[ConnectionPool]
) -> None:
    assert pool.warm_up(time.monotonic() + 5.0, 5.0)
    pool.forget()
    door.token = b"n" * 32
    opened(pool, door)
    assert take(pool) is None
    assert (stale, pool.token, pool.ready) == ([pool, pool], b"", False)


def test_a_session_that_ended_is_not_shown(pool: ConnectionPool, door: Doorman) -> None:
    opened(pool, door, for_s=-1.0)
    assert take(pool) is None
    assert not door.peers


def test_views_are_released_on_their_own_channel(pool: ConnectionPool, door: Doorman) -> None:
    first, lease = taken(pool), bulk.ViewLease(3, 9)
    pool.release_leases(first, [lease])
    pool.release(first)
    pool.release_leases(first, [lease._replace(slot=4)])
    for slot in (3, 4):
        header, body, _ = door.peers[0].take()
        assert header.opcode == bulk.Opcode.RELEASE
        assert bulk.parse_release(header, body) == [lease._replace(slot=slot)]
    assert taken(pool) is first
    pool.release(first)


def test_closing_ends_what_is_under_way(pool: ConnectionPool) -> None:
    conn = taken(pool)
    pool.close()
    assert not conn.open
    pool.release(conn)
    assert take(pool) is None


@pytest.mark.parametrize("behind", [b"", b"unasked"])
def test_a_late_answer_costs_no_channel(pool: ConnectionPool, door: Doorman, behind: bytes) -> None:
    first = taken(pool)
    send_lookup(first, [bytes(limits.KEY_BYTES)], 0)
    assert first.receive_lookup(1, timeouts(), 0.01) is None
    pool.release(first)
    (peer,) = door.peers
    peer.answer(peer.take(), bulk.pack_found(bulk.LookupResult(0, 0, 0, [])))
    peer.socket.sendall(behind)
    second = taken(pool)
    pool.release(second)
    assert (second is first) == (not behind)


def test_who_has_no_time_to_connect_leaves_the_session_to_the_others(
    pool: ConnectionPool, stale: list[ConnectionPool], tmp_path: Path
) -> None:
    first, mute = taken(pool), str(tmp_path / "m")
    with socket.create_server(mute, family=socket.AF_UNIX):
        pool.set_session(TOKEN, time.monotonic() + 60.0, [Endpoint(Transport.UNIX, mute)], DIGEST)
        assert pool.acquire(time.monotonic() + 0.005, 5.0) is None
    pool.release(first)
    assert (stale, pool.token) == ([pool], TOKEN)
