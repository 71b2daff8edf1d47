"""Authenticator: tokens identify tenants, members and operators."""

from __future__ import annotations

import hashlib
from dataclasses import replace

import pytest

from kvorum.core.errors import InvalidArgumentError, PermissionDeniedError, UnauthenticatedError
from kvorum.node.control.auth import Authenticator, Caller, credentials
from kvorum.placement.cluster_file import ClusterFile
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
