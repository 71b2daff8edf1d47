"""Distinguishes members that refuse a host or an edge from members that it cannot reach.

Members that are down delete nothing, so a host serves until its lease ends. Members that refuse it
go on deleting without it, and may be another cluster that does not know it.
"""

from __future__ import annotations

import asyncio
import functools
import re
import socket
import ssl
from collections.abc import Collection
from typing import Final

from kvorum.core.errors import (
    IncarnationError,
    InvalidArgumentError,
    KvorumError,
    MapMismatchError,
    PermissionDeniedError,
    ProtocolVersionError,
    UnauthenticatedError,
    UnavailableError,
)
from kvorum.core.parsing.values import dial_address, split_address
from kvorum.placement.topology import Member
from kvorum.system.proxy import open_tunnel, peer_proxy
from kvorum.system.tls_files import TlsFiles, TlsMaterial

_MAY_BE_TLS: Final = re.compile(
    r"handshake|socket closed|connection reset|broken pipe|end of tcp stream", re.IGNORECASE
)
_HANDSHAKE_S: Final = 1.0
_OUT_OF_DATE: Final = (9, 10)  # OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and _HAS_EXPIRED


class Refusals:
    """The outcome of a node's last request for a lease at each member of the control group."""

    def __init__(self) -> None:
        self._granting: set[Member] = set()
        self._reasons: dict[Member, str] = {}

    def on_granted(self, member: Member) -> None:
        """Record a success, for which the member needs a quorum."""
        self._granting.add(member)
        self._reasons.pop(member, None)

    def on_failed(self, member: Member, refusal: str) -> None:
        """Record a failure, with the result of `refusal_of`."""
        self._granting.discard(member)
        self._reasons[member] = refusal

    def is_granted(self, group: Collection[Member]) -> bool:
        """Return whether some member of the control group renews the lease."""
        return not self._granting.isdisjoint(group)

    def reason(self, group: Collection[Member]) -> str:
        """Return why the control group refuses the node; empty if it does not.

        That takes a majority, because one member may be misconfigured. And no other member may
        renew the lease, because even a majority may be slow to learn of a new token.
        """
        reasons = [reason for member in group if (reason := self._reasons.get(member))]
        if 2 * len(reasons) <= len(group) or self.is_granted(group):
            return ""
        return "; ".join(sorted(set(reasons)))


async def refusal_of(error: Exception, member: Member, tls: TlsFiles | None) -> str:
    """Return how a member has refused a request for a lease; empty for any other failure."""
    match error:
        case UnauthenticatedError() | PermissionDeniedError():
            return "its token is not valid there; put the cluster's current one in its file"
        case MapMismatchError() | IncarnationError():
            return "they belong to another cluster"
        case ProtocolVersionError():
            return "their release does not support it"
        case InvalidArgumentError(field="name"):  # another node confirms deletes under that name
            return error.message
        case UnavailableError() if tls is not None and _MAY_BE_TLS.search(error.message):
            return await asyncio.to_thread(_tls_refusal, member, tls)
    return ""


def _tls_refusal(member: Member, tls: TlsFiles) -> str:
    """Connect to a member, and return why TLS fails; empty if it works or the member is down.

    gRPC reports a rejected client certificate just like a proxy without a backend, or a member
    with too many connections. But only in the first case does this side's handshake succeed.
    """
    try:
        with _connect(member) as plain, _context(tls.current()).wrap_socket(plain) as secured:
            if _is_closed(secured):
                return "they reject its certificate, which may have expired or be of another CA"
    except ssl.SSLCertVerificationError as error:
        if error.verify_code not in _OUT_OF_DATE:  # no client could reach that member either
            return f"their certificates do not verify against its tls_ca: {error.verify_message}"
    except (OSError, ValueError, KvorumError):
        return ""
    return ""


def _connect(member: Member) -> socket.socket:
    address = dial_address(member.address)
    if proxy := peer_proxy():
        return open_tunnel(proxy, address, member.name, _HANDSHAKE_S)
    return socket.create_connection(split_address(address), _HANDSHAKE_S)


@functools.lru_cache(maxsize=1)
def _context(material: TlsMaterial) -> ssl.SSLContext:
    context = material.context(any_strength=True)
    context.check_hostname = False  # another node at a member's former address refuses nothing
    context.set_alpn_protocols(["h2"])
    return context


def _is_closed(secured: ssl.SSLSocket) -> bool:
    """Return whether a gRPC server closes a new connection instead of sending its settings."""
    try:
        return not secured.recv(1)
    except (ssl.SSLError, ConnectionError):
        return True
