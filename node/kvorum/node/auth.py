"""Bearer-token authentication of tenants, cluster members and operators.

Tokens are looked up by SHA-256 and never compared byte by byte, so response time does not leak how
close a guess was. With TLS, the server has already verified the client certificate.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from kvorum.core.errors import PermissionDeniedError, UnauthenticatedError
from kvorum.placement import DEFAULT_TENANT, ClusterFile

Metadata: TypeAlias = "Iterable[tuple[str, str | bytes]] | None"

_HEADER: Final = "authorization"
_SCHEME: Final = "Bearer "


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated caller: exactly one of a tenant, a cluster member or an operator."""

    tenant: str | None = None
    is_peer: bool = False
    is_admin: bool = False


_PEER: Final = Caller(is_peer=True)
_ADMIN: Final = Caller(is_admin=True)


class Authenticator:
    """Maps the token digests of a cluster file to callers.

    A missing or unknown token raises `UnauthenticatedError`, and a token of the wrong kind
    `PermissionDeniedError`.
    """

    def __init__(self, cluster: ClusterFile) -> None:
        callers = {_digest(cluster.peer_token): _PEER, _digest(cluster.admin_token): _ADMIN}
        callers |= {tenant.token_sha256: Caller(tenant.name) for tenant in cluster.tenants}
        self._callers: Mapping[str, Caller] = callers
        self._anonymous = Caller(DEFAULT_TENANT) if cluster.is_open else None

    def caller(self, metadata: Metadata) -> Caller:
        """Authenticate a request."""
        token = _bearer(metadata)
        found = self._anonymous if token is None else self._callers.get(_digest(token))
        if found is None:
            raise UnauthenticatedError(
                "missing bearer token" if token is None else "invalid bearer token",
                field=_HEADER,
                hint="send 'Bearer <token>' with a tenant, peer or admin token",
            )
        return found

    def tenant(self, metadata: Metadata) -> str:
        """Return the calling tenant's name."""
        caller = self.caller(metadata)
        if caller.tenant is None:
            raise PermissionDeniedError(
                "the bearer token is not valid for this RPC",
                field=_HEADER,
                hint="use a tenant token",
            )
        return caller.tenant

    def require_peer(self, metadata: Metadata) -> None:
        """Check that the caller is a cluster member."""
        if not self.caller(metadata).is_peer:
            raise PermissionDeniedError(
                "the bearer token is not valid for this RPC",
                field=_HEADER,
                hint="use the peer token",
            )

    def require_admin(self, metadata: Metadata) -> None:
        """Check that the caller is an operator."""
        if not self.caller(metadata).is_admin:
            raise PermissionDeniedError(
                "the bearer token is not valid for this RPC",
                field=_HEADER,
                hint="use the admin token",
            )


def credentials(token: str) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that carries `token`."""
    return ((_HEADER, _SCHEME + token),)


def _bearer(metadata: Metadata) -> str | None:
    for key, value in metadata or ():
        if key == _HEADER:
            if not isinstance(value, str) or not value.startswith(_SCHEME):
                raise UnauthenticatedError(
                    "unsupported authorization scheme", field=_HEADER, hint="send 'Bearer <token>'"
                )
            return value[len(_SCHEME) :]
    return None


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
