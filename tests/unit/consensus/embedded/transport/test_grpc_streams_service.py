"""Peer authentication checks that need no connection; `test_backend_start.py` has the rest."""

from __future__ import annotations

import random

import pytest

from kvorum.consensus.embedded.transport.grpc_streams import (
    PeerConfig,
    RaftService,
    StreamLinks,
    certificate_names,
    is_local,
)
from kvorum.core.errors import InvalidArgumentError


@pytest.mark.parametrize(
    "address",
    ["ipv4:127.0.0.1:50", "ipv4:127.9.9.9:50", "ipv6:[::1]:50", "ipv6:%5B::1%5D:50", "unix:/x"],
)
def test_loopback_addresses_are_local(address: str) -> None:
    assert is_local(address)


@pytest.mark.parametrize(
    "address",
    [
        "ipv4:10.0.0.1:50",
        "ipv6:[2001:db8::1]:50",
        "ipv4:name:50",
        "",
        "127.0.0.1:50",
        "fd:7",
        "ipv6:[::]:50",
    ],
)
def test_possibly_remote_addresses_are_not_local(address: str) -> None:
    assert not is_local(address)


def test_certificate_common_name_is_used_only_without_alternative_names() -> None:
    both = {"x509_subject_alternative_name": [b"n1", b"n1.local"], "x509_common_name": [b"n2"]}
    assert certificate_names(both) == {"n1", "n1.local"}
    assert certificate_names({"x509_common_name": [b"n2"]}) == {"n2"}
    assert certificate_names({}) == set()


def test_empty_token_is_refused() -> None:
    with pytest.raises(InvalidArgumentError):
        RaftService("")


def test_service_refuses_a_second_replica_of_a_group() -> None:
    service = RaftService(None)
    links = StreamLinks("g", "n0", PeerConfig({}, None, ()), random.Random(1))
    service.add(links)
    with pytest.raises(InvalidArgumentError, match="already has a replica"):
        service.add(StreamLinks("g", "n1", PeerConfig({}, None, ()), random.Random(1)))
    service.remove(links)
    service.add(links)
