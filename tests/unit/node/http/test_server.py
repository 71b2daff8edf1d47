"""The HTTP server on real loopback sockets: parsing, limits, TLS and the choice of port."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl

import pytest
import trustme

from kvorum.core.errors import UnauthenticatedError, UnavailableError
from kvorum.node.config import NodeConfig
from kvorum.node.http.access import AccessPolicy
from kvorum.node.http.listener import PORT_OFFSET, bind
from kvorum.node.http.routes import Access, Response, Route
from kvorum.node.http.server import CONNECTIONS_MAX, HEAD_BYTES_MAX, HttpServer
from kvorum.placement.cluster_file import ClusterFile
from kvorum.tools.local.ports import free_ports

LARGE = b"x" * (8 << 20)


def cluster_map(*ports):
    secrets = {"key_secret": bytes(32), "peer_token": "p" * 32, "admin_token": "a" * 32}
    return ClusterFile.local(len(ports), 1, ports, **secrets).map


def refuse(_):
    raise UnauthenticatedError("invalid bearer token")


async def echo(request):
    if "fail" in request.query:
        raise {"typed": UnavailableError("no leader"), "bug": KeyError()}[request.query["fail"]]
    return Response(200, LARGE, "text/plain") if "large" in request.query else Response.text("ok")


@contextlib.asynccontextmanager
async def serving(**settings):
    routes = {"/open": Route(echo, Access.PUBLIC), "/admin": Route(echo, Access.ADMIN)}
    config = NodeConfig(name="kvorum-a-0", **settings)
    server = HttpServer(config, AccessPolicy(refuse, config), routes)
    server.open(cluster_map(*free_ports(1)))
    task = asyncio.create_task(server.run())
    try:
        yield int(server.url.rpartition(":")[2])
    finally:
        task.cancel()
        await asyncio.wait([task])
        server.close()


async def send(port, data, tls=None):
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
    try:
        writer.write(data)
        return await reader.read()
    finally:
        writer.transport.abort()


def get(target, method="GET", host="localhost"):
    return f"{method} {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()


@pytest.mark.parametrize(
    ("data", "status", "ending"),
    [
        (get("/open"), 200, b"ok\n"),
        (get("/open", "HEAD"), 200, b"\r\n\r\n"),
        (get("/open", "POST"), 405, b"supported\n"),
        (get("/other"), 404, b"not found\n"),
        (get("/admin"), 200, b"ok\n"),
        (get("/admin", host="example.com"), 401, b"password\n"),
        (get("/open?fail=typed"), 503, b"no leader\n"),
        (get("/open?fail=bug"), 500, b"internal error\n"),
        (b"GET /open HTTP/1.0\r\n\r\n", 200, b"ok\n"),
        (b"\x00\x01\r\n\r\n", 400, b"invalid request\n"),
        pytest.param(b"GET /" + b"a" * HEAD_BYTES_MAX, 431, b"invalid request\n", id="long"),
    ],
)
async def test_each_request_gets_its_expected_status_and_body(data, status, ending):
    async with serving() as port:
        response = await send(port, data)
    assert response.startswith(b"HTTP/1.1 %d " % status)
    assert response.endswith(ending)


async def test_idle_connections_do_not_block_a_probe():
    async with serving() as port:
        idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(CONNECTIONS_MAX)]
        assert (await send(port, get("/open?large"))).endswith(LARGE)
        assert await idle[0][0].read() == b""
        for _, writer in idle:
            writer.close()


async def test_one_port_serves_http_and_https_with_the_current_certificate(tmp_path):
    def issue():
        authority, trust = trustme.CA(), ssl.create_default_context()
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
        authority.configure_trust(trust)
        return trust

    pem = str(tmp_path / "node.pem")
    trust = issue()
    async with serving(tls_cert=pem, tls_key=pem, tls_ca=pem) as port:
        assert (await send(port, get("/open"))).endswith(b"ok\n")
        assert (await send(port, get("/open?large"), trust)).endswith(LARGE)
        (tmp_path / "node.pem").write_text("half written")
        assert (await send(port, get("/open"), trust)).endswith(b"ok\n")
        assert (await send(port, get("/open"), issue())).endswith(b"ok\n")


def bound_port(members, **settings):
    with bind(NodeConfig(name="kvorum-a-0", **settings), cluster_map(*members)) as listener:
        return listener.getsockname()[1]


def test_the_default_port_is_used_only_if_nothing_else_needs_it():
    own, other = free_ports(2)
    default = own + PORT_OFFSET
    assert bound_port([own, other]) == default
    assert bound_port([own, default]) != default
    assert bound_port([own, other], bulk_port=default + 1) != default
    assert bound_port([65_000]) != 0
    with socket.create_server(("127.0.0.1", default)):
        assert bound_port([own, other]) != default
        with pytest.raises(UnavailableError, match="cannot listen"):
            bound_port([own], http_listen=f"127.0.0.1:{default}")
    assert bind(NodeConfig(name="kvorum-a-0", http_listen="off"), cluster_map(own)) is None
