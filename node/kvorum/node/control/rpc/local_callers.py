"""Checks the local user of a gRPC call, whose socket gRPC does not show."""

from __future__ import annotations

import functools
from collections.abc import Callable
from urllib.parse import unquote

from kvorum.core.parsing.values import split_address
from kvorum.system.local_peers import EVERYONE, Address, Gate


class LocalCallers:
    """Checks calls to the server at `address` against the users that the node serves."""

    def __init__(self, served_users: str, address: str) -> None:
        self._gate = None if served_users == EVERYONE else Gate(served_users)
        self._address = address

    def check(self, peer_name: Callable[[], str]) -> None:
        """Check a caller, named like "ipv4:127.0.0.1:5000"; raises like `Gate.check`."""
        if self._gate is not None:
            self._gate.check_addresses(peer_address(peer_name()), self._listening)

    @functools.cached_property
    def _listening(self) -> list[Address]:
        host, port = split_address(self._address)
        # gRPC binds both addresses of "localhost", whatever /etc/hosts has.
        ips = ("127.0.0.1", "::1") if host == "localhost" else (host,)
        return [(ip, port) for ip in ips]


def peer_address(name: str) -> Address:
    """Return the IP address and the port in gRPC's name of a TCP peer."""
    host, _, port = unquote(name).partition(":")[2].rpartition(":")
    return host.strip("[]"), int(port)
