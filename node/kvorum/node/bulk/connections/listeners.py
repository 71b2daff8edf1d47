"""Binds TCP sockets to the addresses on which gRPC would listen for the same host."""

from __future__ import annotations

import contextlib
import socket
from typing import Final

_WILDCARDS: Final = ("0.0.0.0", "::")  # noqa: S104  # recognized here, chosen by the operator

_TCP_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""The number is from linux/tcp.h. conda-forge builds Python with headers that predate it."""


def listen(host: str, port: int, backlog: int) -> list[socket.socket]:
    """Return non-blocking listeners on one port; 0 picks a free one.

    Either wildcard means both IP families, and a name means all its bindable addresses.

    Raises:
        OSError: none can be bound.
    """
    if host in _WILDCARDS:
        both = socket.has_dualstack_ipv6()
        found = [(socket.AF_INET6, "::") if both else (socket.AF_INET, _WILDCARDS[0])]
    else:
        both, resolved = False, socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        found = sorted({(family, str(address[0])) for family, _, _, _, address in resolved})
    listeners, errors = [], []
    for family, address in found:
        try:
            listener = socket.create_server(
                (address, port), family=family, backlog=backlog, dualstack_ipv6=both
            )
        except OSError as error:
            errors.append(error)
            continue
        listener.setblocking(False)
        listeners.append(listener)
        port = listener.getsockname()[1]
    if not listeners:
        raise errors[0]
    return listeners


def limit_unsent_bytes(sock: socket.socket, size_bytes: int) -> None:
    """Limit the bytes that a TCP socket queues before it has sent them, if the kernel can."""
    # The limit only saves socket memory, so a kernel without it must not cost the connection.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)
