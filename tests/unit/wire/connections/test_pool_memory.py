"""When a pool releases a node's shared memory, also while other threads connect."""

import os
import socket

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.bulk.shm import shared_file
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.shared_memory import SharedMemory
from kvorum.wire.connections.stream import SocketStream
from kvorum.wire.frames.session import ARENA_HEAD_BYTES, AuthResult
from kvorum.wire.options import Transport
from kvorum.wire.stream import open_stream
from tests.unit.wire.connections.peer import DIGEST, NODE, timeouts
from tests.unit.wire.connections.test_pool import TOKEN, must_acquire, take

LEASES = [(0, 1)]


class FakeNode:
    """Replaces the handshake. `meanwhile` runs once, before a connection reaches the pool."""

    def __init__(self):
        self.incarnation = 1
        self.sockets = []
        self.meanwhile = []

    def connect(self, endpoint, _node, _token, _digest, _timeouts, mapped, **_):
        if not self.incarnation:
            raise UnavailableError("connection refused")
        ours, theirs = socket.socketpair()
        self.sockets.append(ours)
        conn = Connection(SocketStream(open_stream(theirs), NODE), endpoint, DIGEST)
        conn.incarnation = self.incarnation
        conn.shared = mapped if mapped and mapped.incarnation == self.incarnation else self.map()
        if self.meanwhile:
            self.meanwhile.pop()()
        return conn

    def map(self):
        file, memory = shared_file("node", ARENA_HEAD_BYTES + 4_096, writable=True)
        memory[0] = 1
        welcome = AuthResult(1, 1, 1, 16, 4_096, 0, 1, NODE, "z")
        shared = SharedMemory(welcome, self.incarnation, (file, file))
        os.close(file)
        return shared

    def stop(self, successor=0):
        self.incarnation = successor
        while self.sockets:
            self.sockets.pop().close()


@pytest.fixture(autouse=True)
def node(monkeypatch):
    node = FakeNode()
    monkeypatch.setattr(Connection, "connect", node.connect)
    yield node
    node.stop()


@pytest.fixture
def pool():
    pool = ConnectionPool(NODE, 4, lambda _: None)
    pool.set_session(TOKEN, float("inf"), [Endpoint(Transport.SHM, "socket")], DIGEST)
    yield pool
    pool.close()


def memory_of(pool):
    conn = must_acquire(pool)
    pool.release(conn)
    assert conn.shared.valid(LEASES)
    return conn.shared


def test_a_dead_nodes_memory_is_released_even_during_a_request(node, pool):
    conn = must_acquire(pool)
    assert not pool.has_unconnected_memory()
    node.stop()
    pool.reconnect_or_unmap(timeouts())
    assert not conn.shared.valid(LEASES)
    assert not conn.open
    assert not pool.is_mapped
    pool.release(conn)


def test_a_cancelled_request_does_not_end_the_leases_of_a_live_node(pool):
    shared = memory_of(pool)
    conn = must_acquire(pool)
    conn.abort()
    pool.release(conn)
    assert pool.has_unconnected_memory()
    pool.reconnect_or_unmap(timeouts())
    assert not pool.has_unconnected_memory()
    assert memory_of(pool) is shared


def test_concurrent_first_connections_share_one_mapping(node, pool):
    first = []
    node.meanwhile.append(lambda: first.append(memory_of(pool)))
    assert memory_of(pool) is first[0]


def test_a_successor_replaces_the_memory_and_a_late_connection_does_not_restore_it(node, pool):
    busy = must_acquire(pool)
    successor = []

    def restart():
        node.stop(successor=2)
        successor.append(memory_of(pool))

    node.meanwhile.append(restart)
    assert take(pool) is None
    assert not busy.shared.valid(LEASES)
    assert successor[0].valid(LEASES)
    pool.release(busy)


@pytest.mark.parametrize(
    ("has_view", "is_node_gone", "is_kept"),
    [(False, False, False), (True, False, True), (True, True, False)],
)
def test_closing_keeps_the_memory_only_for_a_view_of_a_live_node(
    pool, has_view, is_node_gone, is_kept
):
    shared = memory_of(pool)
    if has_view:
        shared.viewed_until = float("inf")
    pool.close(is_node_gone=is_node_gone)
    assert shared.valid(LEASES) is is_kept
