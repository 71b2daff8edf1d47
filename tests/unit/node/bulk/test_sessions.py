"""Sessions: a token is valid for its tenant until it expires or is closed."""

from __future__ import annotations

import hashlib

import pytest

from kvorum.core.errors import OverloadedError, UnauthenticatedError
from kvorum.node.bulk.sessions import Sessions


class Now:
    ms = 1_000

    def __call__(self) -> int:
        return self.ms


def digest(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()


def test_session_is_found_by_its_token_until_it_expires() -> None:
    now = Now()
    sessions = Sessions(now)
    sessions.open(digest(b"a"), "tenant", 2_000)
    found = sessions.find(b"a")
    assert found is not None
    assert found.tenant == "tenant"
    assert sessions.find(b"b") is None
    assert sessions.find(digest(b"a")) is None
    now.ms = 2_000
    assert sessions.find(b"a") is None
    with pytest.raises(UnauthenticatedError):
        found.check(now.ms)


def test_renewal_extends_a_session_that_is_in_use() -> None:
    now = Now()
    sessions = Sessions(now)
    sessions.open(digest(b"a"), "tenant", 2_000)
    found = sessions.find(b"a")
    sessions.open(digest(b"a"), "tenant", 3_000)
    assert found is not None
    found.check(2_500)
    sessions.open(digest(b"a"), "tenant", 0)  # a revocation
    with pytest.raises(UnauthenticatedError):
        found.check(2_500)
    assert sessions.find(b"a") is None


def test_another_tenant_cannot_renew_a_session() -> None:
    sessions = Sessions(Now())
    sessions.open(digest(b"a"), "tenant", 2_000)
    with pytest.raises(UnauthenticatedError):
        sessions.open(digest(b"a"), "other", 3_000)


def test_sessions_are_bounded_and_expired_ones_make_room() -> None:
    now = Now()
    sessions = Sessions(now, sessions_max=4)
    sessions.open(digest(b"a"), "tenant", 1_500)
    sessions.open(digest(b"b"), "tenant", 2_000)
    with pytest.raises(OverloadedError):
        sessions.open(digest(b"c"), "tenant", 2_000)
    now.ms = 1_500
    sessions.open(digest(b"c"), "tenant", 2_000)
    assert [sessions.find(token) is not None for token in (b"a", b"b", b"c")] == [False, True, True]


def test_expired_sessions_are_dropped_below_the_limit_and_behind_a_renewed_one() -> None:
    now = Now()
    sessions = Sessions(now)
    for token in (b"a", b"b", b"c"):
        sessions.open(digest(token), "tenant", 2_000)
    sessions.open(digest(b"a"), "tenant", 3_000)
    now.ms = 2_000
    sessions.open(digest(b"d"), "tenant", 3_000)
    assert len(sessions) == 2


def test_one_tenant_cannot_use_up_all_sessions() -> None:
    now = Now()
    sessions = Sessions(now, sessions_max=4)
    for token in (b"a", b"b"):
        sessions.open(digest(token), "greedy", 2_000)
    with pytest.raises(OverloadedError):
        sessions.open(digest(b"c"), "greedy", 2_000)
    sessions.open(digest(b"d"), "other", 2_000)
    sessions.open(digest(b"a"), "greedy", 3_000)
    sessions.open(digest(b"b"), "greedy", 0)
    sessions.open(digest(b"c"), "greedy", 2_000)
