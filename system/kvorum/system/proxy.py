"""The HTTP proxy of a node's connections to its peers and to etcd."""

from __future__ import annotations

import base64
import contextlib
import os
import socket
from typing import Final
from urllib.parse import unquote, urlsplit

PROXY_VARIABLE: Final = "KVORUM_PEER_PROXY"
NODE_HEADER: Final = "Kvorum-Node"
"""Names the target of a tunnel to a bulk port, which is not in the cluster map."""
_HTTP_PORT: Final = 80
_HEAD_BYTES_MAX: Final = 8_192


def peer_proxy() -> str:
    """Return the proxy's URL; empty for none."""
    return os.environ.get(PROXY_VARIABLE, "")


def proxy_option() -> tuple[str, str | int]:
    """Return the channel option that uses the proxy in `KVORUM_PEER_PROXY`, or none.

    By default gRPC obeys `https_proxy` and similar variables, even for loopback addresses. Those
    are usually set for internet access, and such a proxy cannot reach the cluster.
    """
    url = peer_proxy()
    return ("grpc.http_proxy", url) if url else ("grpc.enable_http_proxy", 0)


def open_tunnel(url: str, address: str, node: str, timeout_s: float) -> socket.socket:
    """Return a socket that the proxy at `url` has connected to `address`, a port of `node`.

    Raises:
        OSError: the proxy is unreachable, or refused the request.
        ValueError: the URL is invalid.
    """
    proxy = urlsplit(url)
    if proxy.scheme != "http" or not proxy.hostname:
        raise ValueError(f"{PROXY_VARIABLE} is not of the form http://host:port")
    lines = [f"CONNECT {address} HTTP/1.1", f"Host: {address}", f"{NODE_HEADER}: {node}"]
    if user := proxy.netloc.rpartition("@")[0]:
        lines.append(
            f"Proxy-Authorization: Basic {base64.b64encode(unquote(user).encode()).decode()}"
        )
    sock = socket.create_connection((proxy.hostname, proxy.port or _HTTP_PORT), timeout_s)
    with contextlib.ExitStack() as on_error:
        on_error.callback(sock.close)
        sock.sendall("\r\n".join([*lines, "", ""]).encode())
        head = b""
        while not head.endswith(b"\r\n\r\n"):  # nothing follows it: a node never sends first
            data = sock.recv(_HEAD_BYTES_MAX - len(head))
            if not data:
                raise ConnectionError("the proxy sent no complete response")
            head += data
        if not head.partition(b" ")[2].startswith(b"2"):
            raise ConnectionError(f"the proxy responded with {head.splitlines()[0][:80]!r}")
        on_error.pop_all()
    return sock
