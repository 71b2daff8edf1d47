"""`open_tunnel` against a scripted HTTP proxy on loopback."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum.system.proxy import open_tunnel


def tunnel(response, user=""):
    """Return the request that the proxy received."""
    with socket.create_server(("127.0.0.1", 0)) as proxy, ThreadPoolExecutor(1) as threads:

        def serve():
            with proxy.accept()[0] as caller:
                request = caller.recv(4_096)
                caller.sendall(response)
                return request

        served = threads.submit(serve)
        url = f"http://{user}127.0.0.1:{proxy.getsockname()[1]}"
        open_tunnel(url, "peer.invalid:7412", "b-0", 20.0).close()
        return served.result().decode().split("\r\n")


def test_the_request_has_the_target_and_the_credentials_of_the_url():
    lines = tunnel(b"HTTP/1.0 200 Connection established\r\nVia: x\r\n\r\n", user="me:p%40ss@")
    assert lines[0] == "CONNECT peer.invalid:7412 HTTP/1.1"
    assert "Proxy-Authorization: Basic bWU6cEBzcw==" in lines


@pytest.mark.parametrize(
    "response",
    [b"HTTP/1.1 403 Forbidden\r\n\r\n", b"HTTP/1.1 200 OK\r\n", b"", b"x" * 10_000],
    ids=["refused", "truncated", "closed", "too-long"],
)
def test_any_other_response_is_a_connection_error(response):
    with pytest.raises(ConnectionError, match="the proxy"):
        tunnel(response)


def test_an_invalid_url_is_not_repeated_in_the_error():
    with pytest.raises(ValueError, match="not of the form") as raised:
        open_tunnel("me:secret@proxy.invalid", "peer.invalid:7412", "b-0", 1.0)
    assert "secret" not in str(raised.value)
