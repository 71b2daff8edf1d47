"""Choice of a node's bulk endpoints, which must never expose the session token."""

from __future__ import annotations

import os
import socket
from contextlib import nullcontext
from typing import Any

import pytest

from kvorum.client import Tls
from kvorum.client.config.settings import Transport
from kvorum.core.errors import UnavailableError
from kvorum.placement.topology import Member
from kvorum.v1 import bulk_pb2
from kvorum.wire.connections.endpoints import Endpoint, boot_id, choose_endpoints, connect, resolved
from tests.integration.support.local_users import STRANGER, as_user, needs_root

MEMBER = Member("n-a-0", "a", 0, "127.0.0.1:7411")
TCP, UNIX = bulk_pb2.BULK_TRANSPORT_TCP, bulk_pb2.BULK_TRANSPORT_UNIX
CERTIFICATES = Tls()


def offer(*, boot: str | None = None, **changes: Any) -> bulk_pb2.BulkServiceHelloResponse:
    tcp: dict[str, Any] = {"transport": TCP, "address": "127.0.0.1:9", "tls": False} | changes
    return bulk_pb2.BulkServiceHelloResponse(
        boot_id=boot_id() if boot is None else boot,
        endpoints=[
            bulk_pb2.BulkEndpoint(**tcp),
            bulk_pb2.BulkEndpoint(transport=UNIX, address="/run/s"),
        ],
    )


def endpoints(
    answer: bulk_pb2.BulkServiceHelloResponse,
    transport: str,
    tls: Tls | None = None,
    *,
    loopback_only: bool = False,
) -> list[tuple[str, str]]:
    found = choose_endpoints(answer, MEMBER, Transport(transport), tls, loopback_only=loopback_only)
    return [(endpoint.transport.value, endpoint.address) for endpoint in found]


@pytest.mark.parametrize(
    ("transport", "taken"),
    [
        ("auto", [("shm", "/run/s"), ("tcp", "127.0.0.1:9")]),
        ("shm", [("shm", "/run/s")]),
        ("unix", [("unix", "/run/s")]),
        ("tcp", [("tcp", "127.0.0.1:9")]),
        ("grpc", []),
    ],
)
def test_transport_setting_selects_the_endpoints(
    transport: str, taken: list[tuple[str, str]]
) -> None:
    assert endpoints(offer(), transport) == taken


@pytest.mark.parametrize("boot", ["", "another machine"])
def test_unix_socket_of_another_machine_is_skipped(boot: str) -> None:
    assert endpoints(offer(boot=boot), "auto") == [("tcp", "127.0.0.1:9")]
    assert endpoints(offer(boot=boot), "shm") == []


def test_endpoint_must_match_the_clients_tls_setting() -> None:
    assert endpoints(offer(), "tcp", CERTIFICATES) == []
    assert endpoints(offer(tls=True), "tcp") == []
    assert endpoints(offer(tls=True), "tcp", CERTIFICATES) == [("tcp", "127.0.0.1:9")]


def test_loopback_only_excludes_remote_plaintext_endpoints() -> None:
    far = offer(address="10.0.0.1:9")
    assert endpoints(far, "tcp") == [("tcp", "10.0.0.1:9")]
    assert endpoints(far, "tcp", loopback_only=True) == []
    assert endpoints(offer(), "tcp", loopback_only=True) == [("tcp", "127.0.0.1:9")]


@pytest.mark.parametrize(
    ("offered", "taken"),
    [
        ("0.0.0.0:9", [("tcp", "127.0.0.1:9")]),
        ("[::]:9", [("tcp", "127.0.0.1:9")]),
        ("[::1]:9", [("tcp", "[::1]:9")]),
        ("nonsense", []),
        ("host:0", []),
        ("", []),
    ],
)
def test_wildcard_address_is_replaced_and_invalid_address_is_skipped(
    offered: str, taken: list[tuple[str, str]]
) -> None:
    assert endpoints(offer(address=offered), "tcp") == taken


@pytest.mark.parametrize(
    "endpoint",
    [
        Endpoint(Transport.TCP, "127.0.0.1:1"),
        Endpoint(Transport.SHM, "/nowhere/s"),
        Endpoint(Transport.UNIX, "/" + "x" * 200),
        Endpoint(Transport.TCP, "127.0.0.1:1", Tls(ca=b"no certificate")),
    ],
)
def test_unreachable_endpoint_raises_unavailable(endpoint: Endpoint) -> None:
    with pytest.raises(UnavailableError):
        connect(endpoint, 0.5, "n-a-0")


def test_a_resolved_endpoint_connects_without_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    records, lookup = {"pod.test": "127.0.0.1", "127.0.0.1": "127.0.0.1"}, socket.getaddrinfo

    def getaddrinfo(host: str, *args: Any, **options: Any) -> Any:
        if host not in records:
            raise socket.gaierror(socket.EAI_NONAME, host)
        return lookup(records[host], *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with socket.create_server(("127.0.0.1", 0)) as server:
        named = Endpoint(Transport.TCP, f"pod.test:{server.getsockname()[1]}")
        local = Endpoint(Transport.SHM, "/run/s")
        _, found = resolved([local, named])
        del records["pod.test"]
        connect(found, 30, "n-a-0").close()
        assert resolved([local, named]) == [local]


@needs_root
def test_another_users_port_gets_no_connection(monkeypatch):
    with as_user(STRANGER):
        listener = socket.create_server(("127.0.0.1", 0))
    with listener:
        endpoint = Endpoint(Transport.TCP, f"localhost:{listener.getsockname()[1]}")
        with pytest.raises(UnavailableError, match=f"belongs to the user {STRANGER}"):
            connect(endpoint, 5, "n")
        monkeypatch.setenv("KVORUM_OWNER", str(STRANGER))
        connect(endpoint, 5, "n").close()


@needs_root
def test_a_port_that_changes_hands_while_connecting_is_not_used(monkeypatch):
    listeners, create_connection = (
        [socket.create_server(("127.0.0.1", 0))],
        socket.create_connection,
    )

    def change_hands(address, timeout):
        listeners.pop().close()
        with as_user(STRANGER):
            listeners.append(socket.create_server(address))
        return create_connection(address, timeout)

    monkeypatch.setattr(socket, "create_connection", change_hands)
    with pytest.raises(UnavailableError):
        connect(Endpoint(Transport.TCP, f"127.0.0.1:{listeners[0].getsockname()[1]}"), 5, "n")
    listeners.pop().close()


@needs_root
@pytest.mark.parametrize(
    ("tls", "is_shared", "is_used"),
    [(None, False, False), (CERTIFICATES, True, False), (CERTIFICATES, False, True)],
)
def test_another_users_socket_needs_tls_and_a_protected_directory(
    tmp_path, monkeypatch, tls, is_shared, is_used
):
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    tmp_path.chmod(0o1777 if is_shared else 0o755)
    offered = offer()
    offered.endpoints[1].address = "node.sock"
    (endpoint,) = choose_endpoints(offered, MEMBER, Transport.SHM, tls, loopback_only=False)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(endpoint.address)
        os.chown(endpoint.address, STRANGER, -1)
        with as_user(STRANGER):
            listener.listen()
        with nullcontext() if is_used else pytest.raises(UnavailableError, match="belongs to"):
            connect(endpoint, 5, "n").close()
