"""Chooses and binds the HTTP port, and accepts connections. The RESP port does so too."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from typing import Final

from kvorum.core.errors import UnavailableError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.placement.topology import ClusterMap

_LOG: Final = logging.getLogger(__name__)

PORT_OFFSET: Final = 2_000
"""The default HTTP port is the gRPC port plus this."""

_PORT_MAX: Final = 65_535
_FREE_PORT_TRIES: Final = 16
_ACCEPT_RETRY_S: Final = 0.5


def bind(config: NodeConfig, cluster_map: ClusterMap) -> socket.socket | None:
    """Return the listening socket; None if HTTP is off, or is not configured and has no port.

    Raises:
        UnavailableError: `http_listen` is set and cannot be bound.
    """
    if config.http_listen == "off":
        return None
    if config.http_listen:
        try:
            return listen(*split_address(config.http_listen))
        except OSError as error:
            raise UnavailableError(
                f"cannot listen on {config.http_listen}: {error.strerror}", field="http_listen"
            ) from error
    return bind_near(config, cluster_map, PORT_OFFSET, "HTTP", "http_listen")


def bind_near(
    config: NodeConfig, cluster_map: ClusterMap, offset: int, protocol: str, setting: str
) -> socket.socket | None:
    """Bind the gRPC port plus `offset`, or a free one, leaving the members' ports to them."""
    own = cluster_map.member(config.name)
    host, grpc_port = split_address(config.listen or own.address)
    others = [split_address(one.address) for one in cluster_map.members if one.name != own.name]
    reserved = {grpc_port, config.bulk_port, *(port for _, port in others)}
    default = grpc_port + offset
    # Where this node has a fixed bulk port, so do its neighbours, and the map does not list theirs.
    shares_host = any(other == split_address(own.address)[0] for other, _ in others)
    if default <= _PORT_MAX and default not in reserved and not (config.bulk_port and shares_host):
        with contextlib.suppress(OSError):
            return listen(host, default)
    for _ in range(_FREE_PORT_TRIES):
        with contextlib.suppress(OSError):
            listener = listen(host, 0)
            if (port := listener.getsockname()[1]) not in reserved:
                _LOG.warning(
                    "default %s port unavailable, set %s: default=%d port=%d",
                    protocol,
                    setting,
                    default,
                    port,
                )
                return listener
            listener.close()
    _LOG.warning("%s is off because no port is free, set %s: host=%s", protocol, setting, host)
    return None


def listen(host: str, port: int) -> socket.socket:
    """Return a non-blocking listening socket, or raise `OSError`."""
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    family, _, _, _, address = min(found, key=lambda one: one[0] != socket.AF_INET)
    dual_stack = host == "::" and socket.has_dualstack_ipv6()
    listener = socket.create_server(address, family=family, dualstack_ipv6=dual_stack)
    listener.setblocking(False)
    return listener


async def accept(listener: socket.socket, protocol: str) -> tuple[socket.socket, str]:
    """Wait for a connection, and return its non-blocking socket and the peer's IP address."""
    while True:
        await readable(listener)
        try:
            connection, address = listener.accept()
        except (BlockingIOError, ConnectionError):
            continue
        except OSError as error:
            _LOG.warning("failed to accept a connection: protocol=%s: %s", protocol, error)
            await asyncio.sleep(_ACCEPT_RETRY_S)
        else:
            connection.setblocking(False)
            return connection, address[0]


async def readable(source: socket.socket) -> None:
    """Wait until a socket is readable."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(source.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(source.fileno())
