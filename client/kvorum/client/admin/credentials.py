"""Administration of tenants and bearer tokens. Only digests of tokens are sent to the cluster."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.client.admin.failover import FailoverCaller
from kvorum.client.ops.calls import check_seconds
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import parse_token
from kvorum.core.validation import check_name
from kvorum.placement.credentials import HOST, Credential, Token, token_digest
from kvorum.v1 import membership_pb2

OVERLAP_S_DEFAULT: Final = 3_600.0
OVERLAP_S_MAX: Final = 366 * 86_400.0


@dataclass(frozen=True, slots=True)
class TokenChange:
    """The result of adding or rotating a token.

    Attributes:
        token: the new token. The cluster keeps only its digest.
        behind: unreachable nodes, which apply the change when they return.
    """

    token: str = field(repr=False)
    behind: tuple[str, ...]


class Credentials:
    """Tenants and tokens. Every method needs the admin token.

    A *principal* is a tenant's name, "@admin", "@peer" or "@host". Methods raise
    `InvalidArgumentError` if it is unknown, and `OutcomeUnknownError` if a change may have been
    applied.
    """

    def __init__(self, failover: FailoverCaller) -> None:
        self._failover = failover

    async def all(self) -> list[Credential]:
        """Return the valid tokens of every principal, as digests."""
        response = await self._list()
        found = (_credential(one, response.unix_ms) for one in response.credentials)
        return [one for one in found if one.tokens]

    async def add_tenant(self, name: str, token: str | None = None) -> TokenChange:
        """Add a tenant with `token`, by default a random one. Safe to retry with the same token."""
        check_name(name, "tenant")
        token = _checked(token)
        tokens = (Token(token_digest(token)),)

        def added(known: Credential, _now_ms: int) -> Sequence[Token]:
            if known.tokens not in ((), tokens):
                raise InvalidArgumentError(
                    f"tenant {name} already exists", field="tenant", hint="rotate its token instead"
                )
            return tokens

        return TokenChange(token, await self._change(name, added, must_exist=False))

    async def remove_tenant(self, name: str, *, delete_namespaces: bool = False) -> tuple[str, ...]:
        """Revoke a tenant's tokens, and return the nodes that have not applied it yet.

        The tenant must have no namespaces, unless `delete_namespaces` is set.
        """
        check_name(name, "tenant")
        return await self._change(name, lambda *_: (), delete_namespaces=delete_namespaces)

    async def rotate(
        self, principal: str, token: str | None = None, *, overlap_s: float = OVERLAP_S_DEFAULT
    ) -> TokenChange:
        """Add `token`, by default a random one, and let the others expire within `overlap_s`."""
        token = _checked(token)
        overlap_ms = round(1000 * check_seconds(overlap_s, 0.0, "overlap_s", OVERLAP_S_MAX))
        digest = token_digest(token)
        behind = await self._change(
            principal, lambda known, now_ms: known.rotated(digest, overlap_ms, now_ms).tokens
        )
        return TokenChange(token, behind)

    async def finish_rotation(self, principal: str) -> tuple[str, ...]:
        """Revoke all tokens but the newest, and return the nodes that have not applied it yet."""
        return await self._change(
            principal, lambda known, _: [one for one in known.tokens if not one.expires_ms]
        )

    async def put(self, credential: Credential) -> tuple[str, ...]:
        """Set a principal's token digests, and return the nodes that have not applied it yet."""
        principal, tokens = credential.principal, credential.tokens
        return await self._change(principal, lambda *_: tokens, must_exist=False)

    async def _list(self) -> membership_pb2.ListCredentialsResponse:
        return await self._failover.call(
            lambda link: link.membership.ListCredentials,
            membership_pb2.ListCredentialsRequest(with_host=True),
        )

    async def _change(
        self,
        principal: str,
        tokens: Callable[[Credential, int], Sequence[Token]],
        *,
        must_exist: bool = True,
        delete_namespaces: bool = False,
    ) -> tuple[str, ...]:
        """Replace a principal's tokens by compare-and-set."""
        listed = await self._list()
        absent = membership_pb2.Credential(principal=principal)
        known = next((one for one in listed.credentials if one.principal == principal), absent)
        if must_exist and not known.tokens and principal != HOST:
            tenants = (one for one in await self.all() if one.is_tenant)
            raise InvalidArgumentError(
                f"unknown tenant {principal!r:.140}",
                field="tenant",
                limit="one of " + ", ".join([one.principal for one in tenants][:16]),
            )
        wanted = membership_pb2.Credential(principal=principal, revision=known.revision)
        for one in tokens(_credential(known, listed.unix_ms), listed.unix_ms):
            wanted.tokens.add(sha256=one.sha256, expires_unix_ms=one.expires_ms)
        response = await self._failover.call(
            lambda link: link.membership.SetCredential,
            membership_pb2.SetCredentialRequest(
                credential=wanted, delete_namespaces=delete_namespaces
            ),
            writes=True,
        )
        return tuple(response.behind)


def _credential(message: membership_pb2.Credential, now_ms: int) -> Credential:
    tokens = (Token(one.sha256, one.expires_unix_ms) for one in message.tokens)
    return Credential(message.principal, tuple(one for one in tokens if one.is_valid(now_ms)))


def new_token() -> str:
    """Return a random bearer token, which is safe as a command-line argument."""
    return secrets.token_hex(32)


def _checked(token: str | None) -> str:
    token = new_token() if token is None else parse_token(token)
    if not limits.TOKEN_CHARS_MIN <= len(token) <= limits.TOKEN_CHARS_MAX or " " in token:
        raise InvalidArgumentError(
            f"invalid token of {len(token)} characters",
            field="token",
            limit=f"{limits.TOKEN_CHARS_MIN} to {limits.TOKEN_CHARS_MAX} visible ASCII characters",
        )
    return token
