"""`PartitionProxy` holds traffic between nodes in one or both directions and loses nothing."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from kvorum.system.proxy import open_tunnel
from kvorum.tools.chaos.faults.partition import PartitionProxy
from kvorum.tools.local.ports import LOOPBACK

TIMEOUT_S = 20.0
SILENCE_S = 0.3


@pytest.fixture
def server() -> Iterator[socket.socket]:
    """The node b."""
    with socket.create_server((LOOPBACK, 0)) as listening:
        listening.settimeout(TIMEOUT_S)
        yield listening


@pytest.fixture
def links(server: socket.socket) -> Iterator[PartitionProxy]:
    address = f"{LOOPBACK}:{server.getsockname()[1]}"
    with PartitionProxy(lambda: {address: "b"}) as carried:
        yield carried


def request_tunnel(links: PartitionProxy, port: int) -> socket.socket:
    """Request a connection from the proxy of node a, as gRPC does."""
    proxy = links.environment("a")[0].rpartition(":")[2]
    caller = socket.create_connection((LOOPBACK, int(proxy)), TIMEOUT_S)
    caller.sendall(f"CONNECT {LOOPBACK}:{port} HTTP/1.1\r\nHost: b\r\n\r\n".encode())
    return caller


def connected_pair(
    links: PartitionProxy, server: socket.socket
) -> tuple[socket.socket, socket.socket]:
    """Return both ends of a connection from a to b."""
    caller = request_tunnel(links, server.getsockname()[1])
    assert caller.recv(100).startswith(b"HTTP/1.1 200 ")
    callee, _ = server.accept()
    callee.settimeout(TIMEOUT_S)
    return caller, callee


def is_silent(end: socket.socket) -> bool:
    end.settimeout(SILENCE_S)
    try:
        end.recv(1, socket.MSG_PEEK)
    except TimeoutError:
        return True
    finally:
        end.settimeout(TIMEOUT_S)
    return False


def test_everything_passes_until_a_link_is_cut(
    links: PartitionProxy, server: socket.socket
) -> None:
    caller, callee = connected_pair(links, server)
    with caller, callee:
        caller.sendall(b"there")
        assert callee.recv(100) == b"there"
        callee.sendall(b"back")
        assert caller.recv(100) == b"back"
        assert links.carried == {("a", "b"), ("b", "a")}
        assert links.held == 0
        caller.close()
        assert callee.recv(100) == b""


def test_a_tunnel_to_a_bulk_port_belongs_to_the_named_node(links):
    url = links.environment("a")[0].partition("=")[2]
    with socket.create_server((LOOPBACK, 0)) as bulk_port:
        address = f"{LOOPBACK}:{bulk_port.getsockname()[1]}"
        with pytest.raises(ConnectionError):
            open_tunnel(url, address, "unknown", TIMEOUT_S)
        with open_tunnel(url, address, "b", TIMEOUT_S) as caller, bulk_port.accept()[0] as callee:
            links.cut([("a", "b")])
            caller.sendall(b"held")
            assert is_silent(callee)
            links.heal()
            assert callee.recv(100) == b"held"


def test_one_way_cut_holds_traffic_and_delivers_it_in_order_after_healing(
    links: PartitionProxy, server: socket.socket
) -> None:
    caller, callee = connected_pair(links, server)
    with caller, callee:
        links.cut([("a", "b")])
        caller.sendall(b"one ")
        assert is_silent(callee)
        assert links.held > 0
        callee.sendall(b"heard")
        assert caller.recv(100) == b"heard"
        caller.sendall(b"two")
        caller.shutdown(socket.SHUT_WR)
        assert is_silent(callee)  # the end of the stream is held too
        links.heal()
        with callee.makefile("rb") as read:
            assert read.read() == b"one two"


@pytest.mark.parametrize("cut", [("a", "b"), ("b", "a")])
def test_cut_in_either_direction_blocks_new_connections(
    links: PartitionProxy, server: socket.socket, cut: tuple[str, str]
) -> None:
    links.cut([cut])
    with request_tunnel(links, server.getsockname()[1]) as caller:
        assert is_silent(caller)
        links.heal()
        assert caller.recv(100).startswith(b"HTTP/1.1 200 ")


def test_connection_to_an_unknown_address_is_closed(links: PartitionProxy) -> None:
    with request_tunnel(links, 1) as caller:
        assert caller.recv(100) == b""


def test_each_node_keeps_its_own_proxy_across_restarts(links: PartitionProxy) -> None:
    assert links.environment("a") == links.environment("a")
    assert links.environment("a") != links.environment("c")
