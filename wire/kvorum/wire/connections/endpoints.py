"""Selects among a node's bulk endpoints and opens sockets to them."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import time
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.parsing.values import dial_address, split_address
from kvorum.placement.topology import Member
from kvorum.system import local_peers
from kvorum.system.proxy import open_tunnel
from kvorum.wire.options import Tls, Transport
from kvorum.wire.stream import Stream, open_stream, wait_ready

if TYPE_CHECKING:
    from kvorum.v1 import bulk_pb2

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_ANY_HOST: Final = ("0.0.0.0", "::")  # noqa: S104  # compared, never bound
_WAIT_S_MIN: Final = 0.001
_UNIX_BUFFER_BYTES: Final = 2 << 20


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A bulk endpoint: host:port for `TCP`, a socket path for `UNIX` and `SHM`.

    `ip` is the host's address, once `resolved` has looked it up. `proxy` is the URL of an HTTP
    proxy to connect through. `is_vouched` means that a node with a certificate named the path.
    """

    transport: Transport
    address: str
    tls: Tls | None = None
    ip: str = ""
    proxy: str = field(default="", repr=False)
    is_vouched: bool = False

    @property
    def is_unix(self) -> bool:
        """Whether the endpoint is a Unix socket."""
        return self.transport is not Transport.TCP


def boot_id() -> str:
    """Return the kernel's boot id, which identifies this machine; empty if unavailable."""
    try:
        return _BOOT_ID.read_text(encoding="ascii").strip()
    except OSError:
        return ""


def choose_endpoints(
    response: bulk_pb2.BulkServiceHelloResponse,
    member: Member,
    transport: Transport,
    tls: Tls | None,
    *,
    loopback_only: bool,
) -> list[Endpoint]:
    """Return the offered endpoints that the settings allow, fastest first.

    `loopback_only` excludes remote endpoints, which would expose the session token in plain text.
    """
    from kvorum.v1 import bulk_pb2  # noqa: PLC0415  # a data process does without protobuf

    same_host = bool(response.boot_id) and response.boot_id == boot_id()
    endpoints = []
    for offered in response.endpoints:
        if offered.transport == bulk_pb2.BULK_TRANSPORT_UNIX and same_host:
            endpoints += [
                Endpoint(kind, offered.address, is_vouched=tls is not None)
                for kind in _unix_kinds(transport)
            ]
        if offered.transport == bulk_pb2.BULK_TRANSPORT_TCP:
            endpoints += _tcp(offered, member, transport, tls, loopback_only=loopback_only)
    order = (Transport.SHM, Transport.UNIX, Transport.TCP)
    return sorted(endpoints, key=lambda endpoint: order.index(endpoint.transport))


def _unix_kinds(transport: Transport) -> Iterable[Transport]:
    if transport in (Transport.AUTO, Transport.SHM):
        return (Transport.SHM,)
    return (Transport.UNIX,) if transport is Transport.UNIX else ()


def _tcp(
    offered: bulk_pb2.BulkEndpoint,
    member: Member,
    transport: Transport,
    tls: Tls | None,
    *,
    loopback_only: bool,
) -> list[Endpoint]:
    if transport not in (Transport.AUTO, Transport.TCP) or offered.tls is not (tls is not None):
        return []
    try:
        host, port = split_address(offered.address)
        if host in _ANY_HOST:
            host = split_address(member.address)[0]
        address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        is_loopback = Member(member.name, member.zone, member.shard, address).is_loopback
    except InvalidArgumentError:
        return []
    if loopback_only and not is_loopback:
        return []
    return [Endpoint(Transport.TCP, address, tls)]


def resolved(endpoints: Iterable[Endpoint]) -> list[Endpoint]:
    """Return an endpoint for each IP address of a host, and none for a host that has none.

    This blocks for as long as the resolver takes, which no deadline can limit.
    """
    found = []
    for endpoint in endpoints:
        if endpoint.is_unix or endpoint.proxy:
            found.append(endpoint)
            continue
        with contextlib.suppress(OSError, UnicodeError):
            host, port = split_address(dial_address(endpoint.address))
            infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            found += [replace(endpoint, ip=str(address[0])) for *_, address in infos]
    return found


def connect(endpoint: Endpoint, timeout_s: float, node: str) -> Stream:
    """Return a stream connected to `endpoint`.

    Raises:
        UnavailableError: the connection or the TLS handshake failed or timed out, or another
            user's program listens there.
    """
    timeout_s = max(timeout_s, _WAIT_S_MIN)
    try:
        if endpoint.is_unix:
            return open_stream(_connect_unix(endpoint, timeout_s))
        return _connect_tcp(endpoint, timeout_s, node)
    except (OSError, ValueError) as error:
        raise UnavailableError(
            f"cannot connect to the bulk endpoint of {node}: {error}", field="endpoints"
        ) from error


def _connect_unix(endpoint: Endpoint, timeout_s: float) -> socket.socket:
    path = endpoint.address
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout_s)
        sock.connect(path)
        # With TLS, the node may run as any user, and the path's directory is enough to identify it.
        if not endpoint.is_vouched or local_peers.is_open_to_all(Path(path)):
            local_peers.check_unix_listener(sock, path)
        # The default of 208 KiB would wake both sides every few frames.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _UNIX_BUFFER_BYTES)
    except BaseException:
        sock.close()
        raise
    return sock


def _connect_tcp(endpoint: Endpoint, timeout_s: float, node: str) -> Stream:
    name, _ = split_address(endpoint.address)
    target = dial_address(endpoint.address)
    host, port = split_address(target)
    ip, listener = endpoint.ip or host, None
    if endpoint.tls is None and local_peers.needs_owner_check(ip):
        if (listener := local_peers.find_listener(ip, port)) is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        ip = listener.ip
    with contextlib.ExitStack() as on_error:
        if endpoint.proxy:
            sock = open_tunnel(endpoint.proxy, target, node, timeout_s)
        else:
            sock = socket.create_connection((ip, port), timeout=timeout_s)
        on_error.callback(sock.close)
        if listener is not None and local_peers.find_listener(ip, port) != listener:
            raise ConnectionResetError("the node stopped while connecting")
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if endpoint.tls is None:
            stream = open_stream(sock)
        else:
            stream = open_stream(sock, endpoint.tls.current(), endpoint.tls.server_name or name)
        on_error.callback(stream.close)
        deadline = time.monotonic() + timeout_s
        while events := stream.handshake():
            left_s = deadline - time.monotonic()
            if left_s <= 0 or not wait_ready(stream.socket, events, left_s):
                raise TimeoutError("TLS handshake timed out")
        on_error.pop_all()
    return stream
