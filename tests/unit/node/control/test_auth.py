"""Authenticator: tokens identify tenants, members and operators."""

from __future__ import annotations

import hashlib
from dataclasses import replace

import pytest

from kvorum.core.errors import InvalidArgumentError, PermissionDeniedError, UnauthenticatedError
from kvorum.core.status.tenants import ANONYMOUS_AGE, DEFAULT_EXPOSED
from kvorum.node.control.auth import Audience, Authenticator, Caller, credentials
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import Credential, Token
from kvorum.placement.tenancy import Tenant

PEER, ADMIN, TENANT = "peer-token-" * 3, "admin-token-" * 3, "tenant-token-" * 3
OPEN = ClusterFile.local(1, 1, [7000], bytes(32), PEER, ADMIN)
CLOSED = replace(OPEN, tenants=(Tenant("acme", hashlib.sha256(TENANT.encode()).hexdigest()),))


def test_each_token_identifies_one_caller() -> None:
    auth = Authenticator(CLOSED)
    assert auth.caller(credentials(PEER)) == Caller(is_peer=True)
    assert auth.caller(credentials(ADMIN)) == Caller(is_admin=True)
    assert auth.caller(credentials(TENANT)) == Caller("acme")
    assert auth.tenant(credentials(TENANT)) == "acme"
    auth.require_peer(credentials(PEER))
    auth.require_admin(credentials(ADMIN))


def test_open_cluster_treats_a_caller_without_a_token_as_the_default_tenant() -> None:
    auth = Authenticator(OPEN)
    assert auth.tenant(None) == auth.tenant(()) == auth.tenant([("user-agent", "x")]) == "default"


@pytest.mark.parametrize("cluster", [OPEN, CLOSED])
@pytest.mark.parametrize(
    "metadata",
    [
        credentials("nobody's token"),
        credentials(""),
        credentials(TENANT + "x"),
        [("authorization", f"Basic {PEER}")],
        [("authorization", PEER)],
        [("authorization", b"Bearer \xff")],
    ],
)
def test_unknown_or_malformed_token_is_refused(
    cluster: ClusterFile, metadata: list[tuple[str, str | bytes]]
) -> None:
    with pytest.raises(UnauthenticatedError) as caught:
        Authenticator(cluster).caller(metadata)
    assert caught.value.field == "authorization"
    assert PEER not in str(caught.value)


def test_missing_token_is_refused_when_tenants_are_configured() -> None:
    with pytest.raises(UnauthenticatedError):
        Authenticator(CLOSED).tenant(None)


@pytest.mark.parametrize("token", [PEER, ADMIN])
def test_peer_and_admin_tokens_are_refused_as_tenant_tokens(token: str) -> None:
    with pytest.raises(PermissionDeniedError):
        Authenticator(CLOSED).tenant(credentials(token))


@pytest.mark.parametrize("token", [TENANT, ADMIN])
def test_require_peer_refuses_tenant_and_admin_tokens(token: str) -> None:
    with pytest.raises(PermissionDeniedError):
        Authenticator(CLOSED).require_peer(credentials(token))


@pytest.mark.parametrize("metadata", [credentials(TENANT), credentials(PEER)])
def test_require_admin_refuses_tenant_and_peer_tokens(
    metadata: tuple[tuple[str, str], ...],
) -> None:
    with pytest.raises(PermissionDeniedError):
        Authenticator(CLOSED).require_admin(metadata)


def test_open_cluster_still_requires_peer_and_admin_tokens() -> None:
    auth = Authenticator(OPEN)
    with pytest.raises(PermissionDeniedError):
        auth.require_peer(None)
    with pytest.raises(PermissionDeniedError):
        auth.require_admin(None)


def test_only_the_admin_token_acts_as_a_tenant() -> None:
    auth, acting = Authenticator(CLOSED), credentials(f"acme@{ADMIN}")
    assert auth.caller(acting) == Caller("acme")
    assert auth.expires_ms(auth.digest(acting), "acme", 5) == 5
    with pytest.raises(PermissionDeniedError):
        auth.require_admin(acting)
    for token in (TENANT, PEER, "", "wrong"):
        with pytest.raises(UnauthenticatedError):
            auth.caller(credentials(f"acme@{token}"))
    for principal in ("other", "", "(peer)"):
        with pytest.raises(InvalidArgumentError, match="unknown tenant"):
            auth.caller(credentials(f"{principal}@{ADMIN}"))


def with_second_tenant(**settings) -> Authenticator:
    auth = Authenticator(OPEN, audience=Audience.of(**settings))
    assert auth.tenant(None) == "default"
    auth.update([Credential("red", (Token("1" * 64),))])
    return auth


def test_admitted_users_cannot_leave_out_the_token_among_several_tenants() -> None:
    with pytest.raises(UnauthenticatedError, match="tenant rotate default"):
        with_second_tenant(tls=False, allow_users="guest").caller(None)


@pytest.mark.parametrize("tls", [False, True])
def test_an_open_default_keeps_serving_and_is_reported_with_tls(tls: bool) -> None:
    auth = with_second_tenant(tls=tls, allow_users="")
    assert auth.tenant(None) == "default"
    assert (DEFAULT_EXPOSED in auth.counters()) is tls


def test_the_last_call_without_a_token_is_reported() -> None:
    now_ms = 100
    auth = Authenticator(OPEN, lambda: now_ms)
    assert auth.counters() == {}
    auth.caller(None)
    now_ms = 130
    auth.caller(credentials(ADMIN))
    assert auth.counters() == {ANONYMOUS_AGE: 30}
