"""`close_idle` on real connections."""

import socket
from contextlib import ExitStack

import pytest

from kvorum.node.control.health.connections import close_idle


def is_open(accepted):
    try:
        return accepted.recv(1, socket.MSG_DONTWAIT) != b""
    except BlockingIOError:
        return True


@pytest.mark.parametrize(("keep", "open_clients"), [(0, 0), (3, 1), (5, 3)])
@pytest.mark.parametrize(
    ("family", "host", "grpc_host"),
    [(socket.AF_INET, "127.0.0.1", "ipv4:127.0.0.1"), (socket.AF_INET6, "::1", "ipv6:%5B::1%5D")],
    ids=["ipv4", "ipv6"],
)
def test_connections_of_members_and_operators_stay_open(
    family, host, grpc_host, keep, open_clients
):
    with ExitStack() as stack:
        try:
            listener = stack.enter_context(socket.create_server((host, 0), family=family))
        except OSError:
            pytest.skip(f"this machine has no address {host}")
        port = listener.getsockname()[1]
        accepted = []
        for _ in range(5):
            stack.enter_context(socket.create_connection((host, port)))
            accepted.append(stack.enter_context(listener.accept()[0]))
        members, clients = accepted[:2], accepted[2:]
        protected = [f"{grpc_host}:{member.getpeername()[1]}" for member in members]

        assert close_idle(port, keep, protected) == len(clients) - open_clients
        assert all(map(is_open, members))
        assert sum(map(is_open, clients)) == open_clients
