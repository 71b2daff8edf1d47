"""Choice of a node's bulk endpoints, which must never expose the session token."""

from __future__ import annotations

import socket
from typing import Any

import pytest

from kvorum.client import Tls
from kvorum.client.config.settings import Transport
from kvorum.core.errors import UnavailableError
from kvorum.placement.topology import Member
from kvorum.v1 import bulk_pb2
from kvorum.wire.connections.endpoints import Endpoint, boot_id, choose_endpoints, connect, resolved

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
