"""Token rotation and the rules for a valid credential."""

import json

import pytest

from kvorum.consensus.machines.control.credentials import PREFIX, policy_name
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.node.control.cluster.state import ClusterState
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import (
    ADMIN,
    ANONYMOUS,
    HOST,
    PEER,
    TOKENS_MAX,
    Credential,
    Token,
    check_isolation,
    effective,
    initial_host_token,
    token_digest,
)

FILE = ClusterFile.local(1, 1, (7001,), bytes(32), "p" * 16, "a" * 16)
ONE, TWO, THREE = (digit * 64 for digit in "123")


def test_a_rotation_never_extends_an_older_token():
    first = Credential("red", (Token(ONE),)).rotated(TWO, overlap_ms=10, now_ms=100)
    assert first.tokens == (Token(ONE, 110), Token(TWO))
    assert first.rotated(THREE, 50, 105).tokens == (Token(ONE, 110), Token(TWO, 155), Token(THREE))
    assert first.rotated(THREE, 0, 105).tokens == (Token(THREE),)
    assert first.rotated(TWO, 10, 101) == first


def test_changes_replace_the_tokens_of_the_file():
    assert effective(FILE)["default"].tokens == (Token(ANONYMOUS),)
    changed = [Credential("default"), Credential("red", (Token(ONE),))]
    assert list(effective(FILE, changed)) == [ADMIN, HOST, PEER, "red"]


def test_the_initial_host_token_ends_with_the_peer_token_that_it_is_derived_from():
    peer, digest = effective(FILE)[PEER], token_digest(initial_host_token(FILE))
    assert effective(FILE)[HOST].tokens == (Token(digest),)
    assert effective(FILE, [peer.rotated(ONE, 10, 100)])[HOST].tokens == (Token(digest, 110),)
    assert HOST not in effective(FILE, [peer.rotated(ONE, 0, 100)])
    stored = Credential(HOST, (Token(digest),))
    assert effective(FILE, [peer.rotated(ONE, 0, 100), stored])[HOST] == stored


def test_the_host_credential_is_not_stored_among_those_that_old_releases_read():
    state = ClusterState(FILE, FILE.map, (Credential(HOST, (Token(ONE),)),))
    assert json.loads(state.encode())["credentials"] == []
    assert ClusterState.decode(state.encode()) == state
    assert not policy_name(HOST).startswith(PREFIX)


@pytest.mark.parametrize(
    ("credential", "error"),
    [
        (Credential("Red", (Token(ONE),)), InvalidArgumentError),
        (Credential("red", (Token("xyz"),)), InvalidArgumentError),
        (Credential("red", (Token(ANONYMOUS),)), InvalidArgumentError),
        (Credential("red", (Token(token_digest(FILE.admin_token)),)), InvalidArgumentError),
        (Credential("red", (Token(ONE, 5),)), InvalidArgumentError),
        (Credential(ADMIN), InvalidArgumentError),
        (
            Credential("red", tuple(Token(f"{n:064}") for n in range(TOKENS_MAX + 1))),
            TooLargeError,
        ),
    ],
)
def test_invalid_credentials_are_refused(credential, error):
    with pytest.raises(error):
        credential.check(effective(FILE).values())


def test_no_tenant_is_added_until_default_requires_a_token():
    red, is_open = Credential("red", (Token(TWO),)), effective(FILE)["default"]
    rotating = is_open.rotated(ONE, overlap_ms=10, now_ms=100)
    check_isolation(rotating, effective(FILE), 100)
    for default in (is_open, rotating):
        with pytest.raises(InvalidArgumentError, match="tenant rotate default"):
            check_isolation(red, effective(FILE, [default]), 109)
    check_isolation(red, effective(FILE, [rotating]), 110)
    with pytest.raises(InvalidArgumentError):
        check_isolation(is_open, effective(FILE, [rotating, red]), 110)


def test_tenants_beside_an_open_default_can_still_be_rotated_and_removed():
    current = effective(FILE, [Credential("red", (Token(TWO),))])
    for name in ("default", "red"):
        check_isolation(current[name].rotated(ONE, 10, 100), current, 100)
        check_isolation(Credential(name), current, 100)
    with pytest.raises(InvalidArgumentError):
        check_isolation(Credential("blue", (Token(ONE),)), current, 100)
