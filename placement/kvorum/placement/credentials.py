"""The bearer tokens that a cluster accepts.

The cluster file provides the initial tokens. A `Credential` that the control group holds replaces
the file's for the same principal: a tenant, the operator, the members, or the hosts and edges.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.core.status.tenants import CLOSE_DEFAULT_HINT
from kvorum.core.validation import check_name
from kvorum.placement.cluster_file import DEFAULT_TENANT, ClusterFile

ADMIN: Final = "@admin"
PEER: Final = "@peer"
HOST: Final = "@host"
"""Principals that are not tenants. No tenant name starts with `@`."""

ANONYMOUS: Final = ""
"""The digest of a request without a token. Only the tenant "default" can accept it."""

TOKENS_MAX: Final = 8
"""Tokens of one principal that can be valid at the same time."""

DIGEST_SCHEME: Final = "Digest "

_SHA256_HEX: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)


class Token(msgspec.Struct, frozen=True):
    """The SHA-256 of a bearer token in hex, and its expiry in Unix milliseconds; 0 for never."""

    sha256: str
    expires_ms: int = 0

    def is_valid(self, now_ms: int) -> bool:
        """Return whether the token has not expired."""
        return not self.expires_ms or now_ms < self.expires_ms


class Credential(msgspec.Struct, frozen=True):
    """The tokens of one principal. A tenant without tokens has been removed."""

    principal: str
    tokens: tuple[Token, ...] = ()

    @property
    def is_tenant(self) -> bool:
        """Whether the principal is a tenant."""
        return self.principal not in (ADMIN, PEER, HOST)

    @property
    def is_open(self) -> bool:
        """Whether it lists callers without a token, expired or not."""
        return any(token.sha256 == ANONYMOUS for token in self.tokens)

    def rotated(self, sha256: str, overlap_ms: int, now_ms: int) -> Credential:
        """Return a copy with a new current token. All others expire within `overlap_ms`."""
        ends_ms = now_ms + overlap_ms
        old = (Token(one.sha256, min(one.expires_ms or ends_ms, ends_ms)) for one in self.tokens)
        kept = (one for one in old if one.sha256 != sha256 and one.is_valid(now_ms))
        return Credential(self.principal, (*kept, Token(sha256)))

    def check(self, others: Iterable[Credential]) -> None:
        """Check that this credential can replace its principal's entry in `others`.

        Raises:
            InvalidArgumentError: it is malformed, or a token belongs to another principal.
            TooLargeError: there would be too many tokens or tenants.
        """
        if self.is_tenant:
            check_name(self.principal, "tenant")
        if (self.tokens or not self.is_tenant) and all(one.expires_ms for one in self.tokens):
            raise InvalidArgumentError(
                f"{self.principal} needs a token that does not expire", field="tokens"
            )
        if len(self.tokens) > TOKENS_MAX:
            raise TooLargeError(
                f"{self.principal} would have {len(self.tokens)} valid tokens",
                field="tokens",
                limit=f"{TOKENS_MAX} tokens",
                hint="finish the earlier rotations first",
            )
        rest = [one for one in others if one.principal != self.principal]
        if self.is_tenant and self.tokens and sum(x.is_tenant for x in rest) >= limits.TENANTS_MAX:
            raise TooLargeError(
                "too many tenants", field="tenant", limit=f"{limits.TENANTS_MAX} tenants"
            )
        taken = {token.sha256 for one in rest for token in one.tokens}
        for token in self.tokens:
            is_open = token.sha256 == ANONYMOUS and self.principal == DEFAULT_TENANT
            if not is_open and not _SHA256_HEX.fullmatch(token.sha256):
                raise InvalidArgumentError(
                    "invalid token digest", field="tokens", limit="64 lower-case hex digits"
                )
            if token.sha256 in taken:
                raise InvalidArgumentError("the token is already in use", field="tokens")
            taken.add(token.sha256)


def is_exposed(credentials: Iterable[Credential], now_ms: int) -> bool:
    """Return whether one tenant can act as another, `default`, by leaving out its token."""
    tenants = [one for one in credentials if one.is_tenant and one.tokens]
    tokens = (token for one in tenants if one.principal == DEFAULT_TENANT for token in one.tokens)
    return len(tenants) > 1 and any(t.sha256 == ANONYMOUS and t.is_valid(now_ms) for t in tokens)


def check_isolation(wanted: Credential, current: Mapping[str, Credential], now_ms: int) -> None:
    """Refuse a change that lets a further tenant act as `default`. Rotations are always allowed.

    Raises:
        InvalidArgumentError: it adds a tenant beside an open `default`, or opens that.
    """
    if not (wanted.is_tenant and wanted.tokens):
        return
    is_new = wanted.principal not in current
    after = {**current, wanted.principal: wanted}.values()
    if is_exposed(after, now_ms) and (is_new or not is_exposed(current.values(), now_ms)):
        raise InvalidArgumentError(
            f"callers without a token would act as the tenant {DEFAULT_TENANT}, so any other "
            "tenant could read its data",
            field="tenant",
            hint=CLOSE_DEFAULT_HINT,
        )


class RedactedFile(msgspec.Struct, frozen=True):
    """What a host or an edge knows of the cluster file: its digest and those of its tokens."""

    file_digest: bytes
    credentials: tuple[Credential, ...]

    def digest(self) -> bytes:
        """Return `ClusterFile.digest`."""
        return self.file_digest


def initial_host_token(file: ClusterFile) -> str:
    """Return the host token that is valid until the control group holds one.

    It is derived, so that every cluster file implies one.
    """
    return hmac.new(file.peer_token.encode(), b"kvorum.host-token.v1", "sha256").hexdigest()


def token_digest(token: str) -> str:
    """Return the SHA-256 of a bearer token in hex."""
    return hashlib.sha256(token.encode()).hexdigest()


def concealed(metadata: Iterable[tuple[str, str]]) -> tuple[tuple[str, str], ...]:
    """Return gRPC metadata with digests in place of its bearer token.

    A host or an edge knows the digests anyway, and accepts them for reading its status.
    """
    headers = dict(metadata)
    if token := headers.get("authorization", "").removeprefix("Bearer "):
        tokens = filter(None, (token, token.partition("@")[2]))  # it may be TENANT@ADMIN_TOKEN
        headers["authorization"] = DIGEST_SCHEME + " ".join(map(token_digest, tokens))
    return tuple(headers.items())


def acting_tenant(metadata: Iterable[tuple[str, str]]) -> str | None:
    """Return TENANT if the bearer token of gRPC metadata may be `TENANT@ADMIN_TOKEN`."""
    token = dict(metadata).get("authorization", "").removeprefix("Bearer ")
    return token.partition("@")[0] if "@" in token else None


def effective(
    file: ClusterFile | RedactedFile, changed: Iterable[Credential] = ()
) -> dict[str, Credential]:
    """Return the credentials by principal: those of `file`, replaced by those in `changed`."""
    initial = {one.principal: one for one in _initial(file)}
    found = initial | {one.principal: one for one in changed}
    if found[HOST] is initial[HOST]:
        # It ends with the peer token that it is derived from, which may have leaked.
        (host,), (peer,) = initial[HOST].tokens, initial[PEER].tokens
        sources = (one for one in found[PEER].tokens if one.sha256 == peer.sha256)
        found[HOST] = Credential(HOST, tuple(Token(host.sha256, one.expires_ms) for one in sources))
    return {name: one for name, one in sorted(found.items()) if one.tokens}


def _initial(file: ClusterFile | RedactedFile) -> Iterable[Credential]:
    if isinstance(file, RedactedFile):
        return file.credentials
    digests = {tenant.name: tenant.token_sha256 for tenant in file.tenants}
    digests = digests or {DEFAULT_TENANT: ANONYMOUS}
    roles = {ADMIN: file.admin_token, PEER: file.peer_token, HOST: initial_host_token(file)}
    digests |= {name: token_digest(token) for name, token in roles.items()}
    return (Credential(name, (Token(digest),)) for name, digest in digests.items())
