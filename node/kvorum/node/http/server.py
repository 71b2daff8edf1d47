"""A small HTTP/1.1 server for read-only routes, with one request per connection.

With TLS configured, one port serves both HTTPS and plain HTTP, distinguished by the first byte, so
that probes need no TLS settings. `AccessPolicy` accepts no token over plain HTTP from another host.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import logging
import socket
import ssl
from collections.abc import Mapping
from dataclasses import replace
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl

import h11

from kvorum.core.errors import KvorumError
from kvorum.core.parsing.values import is_loopback_host, split_address
from kvorum.node.config import NodeConfig
from kvorum.node.http import listener
from kvorum.node.http.access import AccessPolicy
from kvorum.node.http.routes import Request, Response, Route
from kvorum.node.runtime.tls_checks import node_files
from kvorum.placement.topology import ClusterMap
from kvorum.system.tls_files import TlsFiles, TlsMaterial

_LOG: Final = logging.getLogger(__name__)

CONNECTIONS_MAX: Final = 64
"""Open HTTP connections. A further one closes the oldest, so idle ones cannot block probes."""

HEAD_BYTES_MAX: Final = 16 << 10
"""Size of an HTTP request's line and headers."""

CONNECTION_S_MAX: Final = 15.0
"""Time to receive an HTTP request and send its response."""

_TLS_HANDSHAKE: Final = b"\x16"
_HEADERS: Final = (
    ("connection", "close"),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    (
        "content-security-policy",
        (
            "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
            "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        ),
    ),
)


class HttpServer:
    """Serves `routes`, a table by exact path, between `open` and `close`.

    Attributes:
        url: where it is reachable, without a trailing slash; empty if it is not open.
    """

    def __init__(
        self, config: NodeConfig, policy: AccessPolicy, routes: Mapping[str, Route]
    ) -> None:
        self.url = ""
        self._config = config
        self._policy = policy
        self._routes = routes
        self._listener: socket.socket | None = None
        self._connections: dict[asyncio.Task[None], None] = {}  # oldest first
        self._tls: TlsFiles | None = None

    def open(self, cluster_map: ClusterMap) -> None:
        """Bind the port, unless HTTP is off. Connections wait until `run` is called.

        Raises:
            UnavailableError: the configured address cannot be bound.
        """
        self._listener = listener.bind(self._config, cluster_map)
        if self._listener is None:
            return
        bound, port = self._listener.getsockname()[:2]
        host, _ = split_address(cluster_map.member(self._config.name).address)
        if (config := self._config).tls:
            self._tls = node_files(
                config.tls_cert, config.tls_key, config.tls_ca, (config.name, host)
            )
        if not ipaddress.ip_address(bound).is_unspecified and (
            self._config.http_listen or is_loopback_host(bound)
        ):
            host = bound
        scheme = "https" if self._config.tls and not is_loopback_host(host) else "http"
        self.url = f"{scheme}://{f'[{host}]' if ':' in host else host}:{port}"
        _LOG.info("HTTP serving: url=%s", self.url)

    def close(self) -> None:
        """Release the port. Call it after `run` has ended."""
        if self._listener is not None:
            self._listener.close()
        self._listener, self.url = None, ""

    async def run(self) -> None:
        """Accept connections until cancelled."""
        if self._listener is None:
            return
        async with asyncio.TaskGroup() as group:
            while True:
                connection, peer = await listener.accept(self._listener, "HTTP")
                if len(self._connections) >= CONNECTIONS_MAX:
                    oldest = next(iter(self._connections))
                    del self._connections[oldest]
                    oldest.cancel()
                self._track(group.create_task(self._serve(connection, peer)), connection)

    def _track(self, task: asyncio.Task[None], connection: socket.socket) -> None:
        def release(_: object) -> None:
            self._connections.pop(task, None)
            connection.close()  # here, because a task may be cancelled before it starts

        self._connections[task] = None
        task.add_done_callback(release)

    async def _serve(self, connection: socket.socket, peer: str) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):  # includes timeouts and TLS errors
            async with asyncio.timeout(CONNECTION_S_MAX):
                await listener.readable(connection)
                tls = connection.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE
                context = self._tls_context() if tls else None
                if tls and context is None:
                    return
                reader = asyncio.StreamReader(HEAD_BYTES_MAX)
                protocol = asyncio.StreamReaderProtocol(reader)
                transport, _ = await loop.connect_accepted_socket(
                    lambda: protocol, connection.dup(), ssl=context
                )
                try:
                    transport.write(await self._exchange(reader, connection, peer, tls=tls))
                    transport.close()
                    while await reader.read(HEAD_BYTES_MAX):  # ends once the response is sent
                        pass
                finally:
                    transport.abort()

    async def _exchange(
        self, reader: asyncio.StreamReader, connection: socket.socket, peer: str, *, tls: bool
    ) -> bytes:
        """Receive a request and return the encoded response."""
        parser = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        try:
            while (event := parser.next_event()) is h11.NEED_DATA:
                parser.receive_data(await reader.read(HEAD_BYTES_MAX))
        except h11.RemoteProtocolError as error:
            return _encode(parser, Response.text("invalid request", error.error_status_hint))
        if not isinstance(event, h11.Request):
            return b""  # closed without a request, as a TCP probe does
        if event.method not in (b"GET", b"HEAD"):
            refusal = Response.text("only GET and HEAD are supported", 405)
            return _encode(parser, replace(refusal, headers=(("allow", "GET, HEAD"),)))
        path, _, query = event.target.decode("latin-1").partition("?")
        headers = {name.decode(): value.decode("latin-1") for name, value in event.headers}
        request = Request(path, dict(parse_qsl(query, keep_blank_values=True)), headers)
        response = await self._respond(request, connection, peer, tls=tls)
        return _encode(parser, response, with_body=event.method == b"GET")

    async def _respond(
        self, request: Request, connection: socket.socket, peer: str, *, tls: bool
    ) -> Response:
        route = self._routes.get(request.path)
        if route is None:
            return Response.text("not found", 404)
        try:
            refusal = self._policy.refusal(route.access, request, connection, peer, tls=tls)
            return refusal or await route.handle(request)
        except KvorumError as error:
            return Response.text(str(error), 503)
        except Exception:  # noqa: BLE001  # a faulty handler must not stop the node
            _LOG.exception("HTTP handler failed: path=%s", request.path)
            return Response.text("internal error", 500)

    def _tls_context(self) -> ssl.SSLContext | None:
        """Return the context of the current certificate, or of the last one that was valid."""
        return None if self._tls is None else _https_context(self._tls.current())


def _encode(parser: h11.Connection, response: Response, *, with_body: bool = True) -> bytes:
    head = h11.Response(
        status_code=response.status,
        reason=HTTPStatus(response.status).phrase,
        headers=[
            ("content-type", response.content_type),
            ("content-length", str(len(response.body))),
            *_HEADERS,
            *response.headers,
        ],
    )
    return parser.send(head) + (response.body if with_body else b"")


@functools.lru_cache(maxsize=1)
def _https_context(material: TlsMaterial) -> ssl.SSLContext:
    context = material.context(server_side=True)
    context.verify_mode = ssl.CERT_NONE  # browsers and probes have no client certificate
    return context
