"""Bearer-token authentication of tenants, cluster members, hosts and operators.

Tokens are looked up by SHA-256 and never compared byte by byte, so response time does not leak how
close a guess was. With TLS, the server has already verified the client certificate.

The token `TENANT@ADMIN_TOKEN` lets an operator act as a tenant.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from kvorum.core.errors import (
    InvalidArgumentError,
    PermissionDeniedError,
    UnauthenticatedError,
    shown,
)
from kvorum.core.status.tenants import ANONYMOUS_AGE, CLOSE_DEFAULT_HINT, DEFAULT_EXPOSED
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import (
    ADMIN,
    ANONYMOUS,
    DIGEST_SCHEME,
    HOST,
    PEER,
    Credential,
    RedactedFile,
    Token,
    effective,
    is_exposed,
    token_digest,
)

Metadata: TypeAlias = "Iterable[tuple[str, str | bytes]] | None"

_HEADER: Final = "authorization"
_SCHEME: Final = "Bearer "


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated caller: exactly one of a tenant, a member, an operator or a host."""

    tenant: str | None = None
    is_peer: bool = False
    is_admin: bool = False
    is_revoked: bool = False
    """A member whose token counts only because this node still uses it too."""
    is_host: bool = False
    """A host node or an edge."""


class Audience(enum.Enum):
    """Who gets as far as authentication. It decides whether `default` may do without a token."""

    OWNER = enum.auto()
    """The node's own user and root, who can read the admin token anyway. It always may."""
    LOCAL_USERS = enum.auto()
    """Also admitted users. It may while it is the only tenant."""
    CERTIFIED = enum.auto()
    """Every holder of a certificate. The same, but if an earlier release has added other tenants,
    it is only reported, so that an upgrade stops no engine."""

    @classmethod
    def of(cls, *, tls: bool, allow_users: str) -> Audience:
        """Return it for a node's settings."""
        if tls:
            return cls.CERTIFIED
        return cls.LOCAL_USERS if allow_users else cls.OWNER


_PEER: Final = Caller(is_peer=True)
_REVOKED_PEER: Final = Caller(is_peer=True, is_revoked=True)
_ROLES: Final = {PEER: _PEER, ADMIN: Caller(is_admin=True), HOST: Caller(is_host=True)}


class Authenticator:
    """Maps token digests to callers, starting with those of the cluster file.

    A missing, unknown or expired token raises `UnauthenticatedError`, and a token of the wrong kind
    `PermissionDeniedError`. `now_ms` returns the Unix time.

    Attributes:
        tenants: the names of all tenants.
        own_peer_token: the token that this node sends. It is always accepted, so that members whose
            files still have an expired token can reach each other. Empty if it sends a host token.
    """

    def __init__(
        self,
        cluster: ClusterFile | RedactedFile,
        now_ms: Callable[[], int] = lambda: 0,
        audience: Audience = Audience.CERTIFIED,
    ) -> None:
        self.audience = audience
        self.tenants: tuple[str, ...] = ()
        self.own_peer_token = cluster.peer_token if isinstance(cluster, ClusterFile) else ""
        self._cluster = cluster
        self._now_ms = now_ms
        self._callers: Mapping[str, tuple[Caller, Token]] = {}
        self._credentials: tuple[Credential, ...] = ()
        self._anonymous_ms: int | None = None
        self.update(())

    def update(self, changed: Iterable[Credential]) -> None:
        """Apply the credentials that have changed since bootstrap."""
        found = effective(self._cluster, changed).values()
        self.tenants = tuple(one.principal for one in found if one.is_tenant)
        self._credentials = tuple(found)
        accepts_anonymous = self.audience is not Audience.LOCAL_USERS or len(self.tenants) == 1
        self._callers = {
            token.sha256: (_caller_of(one.principal), token)
            for one in found
            for token in one.tokens
            if token.sha256 != ANONYMOUS or accepts_anonymous
        }

    def counters(self) -> dict[str, int]:
        """Return the status counters about callers without a token."""
        counters = {DEFAULT_EXPOSED: 1} if self._is_exposed() else {}
        if self._anonymous_ms is not None:
            counters[ANONYMOUS_AGE] = max(self._now_ms() - self._anonymous_ms, 0)
        return counters

    def _is_exposed(self) -> bool:
        return self.audience is not Audience.OWNER and is_exposed(self._credentials, self._now_ms())

    def expires_ms(self, digest: str, tenant: str, latest_ms: int) -> int:
        """Return when a tenant's or `HOST`'s token expires, at most `latest_ms`; 0 if revoked."""
        caller, token = self._callers.get(digest, (None, None))
        is_acting = caller == _ROLES[ADMIN] and tenant in self.tenants
        if token is None or not (is_acting or caller == _caller_of(tenant)):
            return 0
        return min(token.expires_ms or latest_ms, latest_ms)

    def is_peer_token(self, token: str) -> bool:
        """Return whether a token belongs to the members."""
        return self._find(token_digest(token)) in (_PEER, _REVOKED_PEER)

    def owner(self, token: str) -> Caller | None:
        """Return the caller that a token authenticates; None if it is unknown or has expired."""
        caller = self._find(token_digest(token))
        return None if caller == _REVOKED_PEER else caller

    def _find(self, digest: str) -> Caller | None:
        caller, token = self._callers.get(digest, (None, None))
        if token is not None and token.is_valid(self._now_ms()):
            return caller
        is_own = self.own_peer_token and digest == token_digest(self.own_peer_token)
        return _REVOKED_PEER if is_own else None

    def caller(self, metadata: Metadata) -> Caller:
        """Authenticate a request."""
        return self._authenticate(metadata)[0]

    def digest(self, metadata: Metadata) -> str:
        """Return the digest of the credential that authenticates a request."""
        return self._authenticate(metadata)[1]

    def _authenticate(self, metadata: Metadata) -> tuple[Caller, str]:
        token = presented_token(metadata)
        digest = ANONYMOUS if token is None else token_digest(token)
        found = self._find(digest)
        if found is None and token is not None and "@" in token:
            tenant, _, admin_token = token.partition("@")
            if self._find(digest := token_digest(admin_token)) == _ROLES[ADMIN]:
                self.check_tenant(tenant)
                found = Caller(tenant)
        if found is None and token is None and self._is_exposed():
            raise UnauthenticatedError(
                "missing bearer token, which a node with several tenants and users requires; "
                + CLOSE_DEFAULT_HINT,
                field=_HEADER,
            )
        if found is None:
            raise UnauthenticatedError(
                "missing bearer token" if digest == ANONYMOUS else "invalid bearer token",
                field=_HEADER,
                hint="send 'Bearer <token>' with a tenant, host, peer or admin token",
            )
        if token is None:
            self._anonymous_ms = self._now_ms()
        return found, digest

    def current_caller(self, metadata: Metadata) -> Caller:
        """Like `caller`, but without the exception for this node's own peer token."""
        caller = self.caller(metadata)
        if caller.is_revoked:
            raise UnauthenticatedError("the peer token has expired", field=_HEADER)
        return caller

    def observer(self, metadata: Metadata) -> Caller:
        """Like `current_caller`, but also accept `concealed` metadata, which any node can forge."""
        for key, value in metadata or ():
            if key == _HEADER and isinstance(value, str) and value.startswith(DIGEST_SCHEME):
                for caller in map(self._find, value.split()[1:3]):
                    if caller is not None and not caller.is_revoked:
                        return caller
                raise UnauthenticatedError("invalid bearer token", field=_HEADER)
        return self.current_caller(metadata)

    def tenant(self, metadata: Metadata) -> str:
        """Return the calling tenant's name."""
        caller = self.caller(metadata)
        if caller.tenant is None:
            raise wrong_token("a tenant token")
        return caller.tenant

    def check_tenant(self, name: str, field: str = "tenant") -> None:
        """Check that a tenant exists. Only for operators, because the error lists all tenants."""
        if name not in self.tenants:
            limit = f"one of {', '.join(self.tenants)}"
            raise InvalidArgumentError(f"unknown tenant {shown(name)}", field=field, limit=limit)

    def require_peer(self, metadata: Metadata) -> None:
        """Check that the caller is a cluster member."""
        if not self.caller(metadata).is_peer:
            raise wrong_token("the peer token")

    def require_host(self, metadata: Metadata) -> None:
        """Check that the caller is a node of any kind: a host, an edge or a member."""
        caller = self.caller(metadata)
        if not (caller.is_host or caller.is_peer):
            raise wrong_token("the host token")

    def require_admin(self, metadata: Metadata) -> None:
        """Check that the caller is an operator."""
        if not self.caller(metadata).is_admin:
            raise wrong_token("the admin token")


def wrong_token(needed: str) -> PermissionDeniedError:
    """Return the error for a valid token of the wrong kind."""
    return PermissionDeniedError(
        "the bearer token is not valid for this RPC", field=_HEADER, hint=f"use {needed}"
    )


def _caller_of(principal: str) -> Caller:
    return _ROLES.get(principal) or Caller(principal)


def credentials(token: str) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that carries `token`."""
    return ((_HEADER, _SCHEME + token),)


def presented_token(metadata: Metadata) -> str | None:
    """Return a request's bearer token."""
    for key, value in metadata or ():
        if key == _HEADER:
            if not isinstance(value, str) or not value.startswith(_SCHEME):
                raise UnauthenticatedError(
                    "unsupported authorization scheme", field=_HEADER, hint="send 'Bearer <token>'"
                )
            return value[len(_SCHEME) :]
    return None
