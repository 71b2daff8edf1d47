"""Every kind of credential against every method of `Authenticator`."""

from dataclasses import replace

import pytest

from kvorum.core.errors import KvorumError, PermissionDeniedError, UnauthenticatedError
from kvorum.node.control.auth import Authenticator, Caller, credentials
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import (
    ADMIN,
    HOST,
    PEER,
    Credential,
    Token,
    concealed,
    token_digest,
)
from kvorum.placement.tenancy import Tenant

CALLERS = {
    "acme": Caller("acme"),
    PEER: Caller(is_peer=True),
    ADMIN: Caller(is_admin=True),
    HOST: Caller(is_host=True),
}
NOW_MS = 1_000
OWN_EXPIRED = "peer-token-of-the-cluster-file"
ACTING = f"acme@current-{ADMIN}"
VALID = {f"current-{principal}": caller for principal, caller in CALLERS.items()}
INVALID = ["unknown", *(f"expired-{principal}" for principal in CALLERS)]
METHODS = (
    "caller", "digest", "current_caller", "observer",
    "tenant", "require_peer", "require_host", "require_admin",
)  # fmt: skip
UNAUTHENTICATED = dict.fromkeys(METHODS, UnauthenticatedError)


@pytest.fixture
def auth():
    file = ClusterFile.local(1, 1, [7000], bytes(32), OWN_EXPIRED, "replaced-admin-token")
    file = replace(file, tenants=(Tenant("acme", token_digest("replaced")),))
    auth = Authenticator(file, lambda: NOW_MS)
    auth.update(
        Credential(
            name,
            (
                Token(token_digest(f"expired-{name}"), NOW_MS),
                Token(token_digest(f"current-{name}")),
            ),
        )
        for name in CALLERS
    )
    return auth


def outcomes(auth, metadata):
    """Return each method's result, or the class of its error."""
    found = {}
    for name in METHODS:
        try:
            found[name] = getattr(auth, name)(metadata)
        except KvorumError as error:
            found[name] = type(error)
    return found


def accepted(caller, token, **allowed):
    """Return the outcomes for a caller that passes only the `allowed` checks of its kind."""
    identified = dict.fromkeys(("caller", "current_caller", "observer"), caller)
    denied = dict.fromkeys(METHODS, PermissionDeniedError)
    return denied | identified | {"digest": token_digest(token)} | allowed


def test_the_matrix_has_every_public_method():
    public = {name for name in vars(Authenticator) if not name.startswith("_")}
    others = {"owner", "is_peer_token", "expires_ms", "update", "counters", "check_tenant"}
    assert public == {*METHODS, *others}


@pytest.mark.parametrize(
    ("principal", "allowed"),
    [
        ("acme", {"tenant": "acme"}),
        (PEER, {"require_peer": None, "require_host": None}),
        (HOST, {"require_host": None}),
        (ADMIN, {"require_admin": None}),
    ],
)
def test_a_token_passes_only_the_checks_of_its_kind(auth, principal, allowed):
    token, caller = f"current-{principal}", CALLERS[principal]
    assert outcomes(auth, credentials(token)) == accepted(caller, token, **allowed)
    assert (auth.owner(token), auth.is_peer_token(token)) == (caller, principal == PEER)


def test_an_operator_that_acts_as_a_tenant_is_only_that_tenant(auth):
    expected = accepted(Caller("acme"), f"current-{ADMIN}", tenant="acme")
    assert outcomes(auth, credentials(ACTING)) == expected
    assert (auth.owner(ACTING), auth.is_peer_token(ACTING)) == (None, False)


def test_the_nodes_own_expired_token_passes_only_between_nodes(auth):
    caller = Caller(is_peer=True, is_revoked=True)
    expected = accepted(caller, OWN_EXPIRED, require_peer=None, require_host=None)
    expected |= dict.fromkeys(("current_caller", "observer"), UnauthenticatedError)
    assert outcomes(auth, credentials(OWN_EXPIRED)) == expected
    assert (auth.owner(OWN_EXPIRED), auth.is_peer_token(OWN_EXPIRED)) == (None, True)


@pytest.mark.parametrize("token", [*VALID, ACTING, OWN_EXPIRED, *INVALID])
def test_the_digest_scheme_passes_only_as_an_observer(auth, token):
    observer = {**VALID, ACTING: CALLERS[ADMIN]}.get(token, UnauthenticatedError)
    assert outcomes(auth, concealed(credentials(token))) == UNAUTHENTICATED | {"observer": observer}


@pytest.mark.parametrize("prefix", ["", "acme@"])
@pytest.mark.parametrize("token", [*INVALID, *map(token_digest, [*VALID, OWN_EXPIRED])])
def test_a_digest_or_an_invalid_token_passes_nowhere_as_a_bearer_token(auth, prefix, token):
    assert outcomes(auth, credentials(prefix + token)) == UNAUTHENTICATED
    assert (auth.owner(prefix + token), auth.is_peer_token(prefix + token)) == (None, False)


def test_a_request_without_a_token_passes_nowhere(auth):
    assert outcomes(auth, ()) == UNAUTHENTICATED


@pytest.mark.parametrize(
    ("principal", "sessions"), [("acme", ["acme"]), (ADMIN, ["acme"]), (HOST, [HOST]), (PEER, [])]
)
def test_a_token_sustains_only_the_sessions_of_its_kind(auth, principal, sessions):
    for name in ("acme", "other", HOST):
        found = [
            auth.expires_ms(token_digest(f"{age}-{principal}"), name, 2 * NOW_MS)
            for age in ("current", "expired", "unknown")
        ]
        assert found == ([2 * NOW_MS, NOW_MS, 0] if name in sessions else [0, 0, 0])
