"""The bulk plane listens on every address that gRPC does."""

import socket

import pytest

from kvorum.node.bulk.connections.listeners import listen

pytestmark = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")


def test_a_name_is_bound_on_all_its_addresses(monkeypatch) -> None:
    addresses = {socket.AF_INET6: "::1", socket.AF_INET: "127.0.0.1"}
    resolved = [(family, 0, 0, "", (address, 0)) for family, address in addresses.items()]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: resolved)
    first, second = listen("member", 0, 1)
    with first, second:
        port = first.getsockname()[1]
        assert [one.getsockname()[:2] for one in (first, second)] == [
            ("127.0.0.1", port),
            ("::1", port),
        ]


@pytest.mark.parametrize("host", ["0.0.0.0", "::"])  # noqa: S104  # loopback is bound instead
def test_either_wildcard_means_both_families(monkeypatch, host) -> None:
    create, requested = socket.create_server, []

    def on_loopback(address, **options):
        requested.append((address, options["dualstack_ipv6"]))
        return create(("127.0.0.1", 0))

    monkeypatch.setattr(socket, "create_server", on_loopback)
    listen(host, 7, 1)[0].close()
    assert requested == [(("::", 7), True)]
