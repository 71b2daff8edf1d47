"""Which callers may use which HTTP routes."""

from __future__ import annotations

import base64
import pwd
import socket
from types import SimpleNamespace

import pytest

from kvorum.core.errors import InvalidArgumentError, UnauthenticatedError
from kvorum.node.config import NodeConfig
from kvorum.node.control.auth import credentials
from kvorum.node.http.access import AccessPolicy
from kvorum.node.http.routes import Access, Request
from kvorum.system import local_peers
from tests.integration.support.local_users import STRANGER, as_user, needs_root

REMOTE, LOCAL = "192.0.2.7", "127.0.0.1"
TLS = {"tls_cert": "cert", "tls_key": "key", "tls_ca": "ca"}
BASIC = "Basic " + base64.b64encode(b"anyone:admin").decode()


def require_admin(metadata):
    if metadata != credentials("admin"):
        raise UnauthenticatedError("invalid bearer token")


@pytest.fixture
def token_file(tmp_path):
    (tmp_path / "token").write_text("scraper\n")
    return tmp_path / "token"


def policy_with(token_file="", **settings):
    config = NodeConfig(name="a", metrics_token_file=str(token_file), **settings)
    return AccessPolicy(require_admin, config)


def status(policy, access, peer, tls, headers, uid=None):
    with as_user(uid):
        caller, connection = socket.socketpair()
    with caller, connection:
        refusal = policy.refusal(access, Request("/", headers=headers), connection, peer, tls=tls)
    return 200 if refusal is None else refusal.status


@pytest.mark.parametrize(
    ("access", "peer", "tls", "headers", "expected"),
    [
        (Access.PUBLIC, REMOTE, False, {}, 200),
        (Access.ADMIN, LOCAL, False, {"host": "localhost:9411"}, 200),
        (Access.ADMIN, "::1", False, {"host": "[::1]:9411"}, 200),
        (Access.ADMIN, "::ffff:127.0.0.1", False, {"host": "127.0.0.1"}, 200),
        (Access.ADMIN, LOCAL, False, {"host": "127.0.0.1.example.com:9411"}, 401),
        (Access.ADMIN, LOCAL, False, {}, 401),
        (Access.ADMIN, LOCAL, False, {"host": "localhost", "x-forwarded-for": REMOTE}, 401),
        (Access.ADMIN, LOCAL, False, {"host": "proxy", "authorization": BASIC}, 200),
        (Access.ADMIN, REMOTE, True, {"host": "localhost"}, 401),
        (Access.ADMIN, REMOTE, True, {"authorization": "Bearer admin"}, 200),
        (Access.ADMIN, REMOTE, True, {"authorization": BASIC}, 200),
        (Access.ADMIN, REMOTE, True, {"authorization": "Basic \xff"}, 401),
        (Access.ADMIN, REMOTE, True, {"authorization": "Bearer scraper"}, 401),
        (Access.ADMIN, REMOTE, False, {"authorization": "Bearer admin"}, 403),
        (Access.METRICS, REMOTE, True, {"authorization": "Bearer scraper"}, 200),
        (Access.METRICS, REMOTE, True, {"authorization": "Bearer admin"}, 200),
        (Access.METRICS, REMOTE, True, {"authorization": "Bearer \xe9"}, 401),
        (Access.METRICS, REMOTE, True, {}, 401),
    ],
)
def test_access_depends_on_route_peer_tls_and_credentials(
    token_file, access, peer, tls, headers, expected
):
    assert status(policy_with(token_file), access, peer, tls, headers) == expected


@needs_root
@pytest.mark.parametrize("settings", [{}, TLS])
def test_another_local_user_needs_a_token_or_admission(token_file, settings):
    policy, headers = policy_with(token_file, **settings), {"host": "localhost"}
    admitting = policy_with(allow_users=str(STRANGER), **settings)
    for access in (Access.METRICS, Access.ADMIN):
        assert status(policy, access, LOCAL, False, headers, STRANGER) == 401
        assert status(admitting, access, LOCAL, False, headers, STRANGER) == 200
    assert status(policy, Access.PUBLIC, LOCAL, False, headers, STRANGER) == 200
    headers["authorization"] = "Bearer scraper"
    assert status(policy, Access.METRICS, LOCAL, False, headers, STRANGER) == 200


@needs_root
def test_the_prometheus_account_reads_only_metrics_and_only_without_tls(monkeypatch):
    uid, headers = STRANGER + 1, {"host": "localhost"}
    monkeypatch.setattr(pwd, "getpwuid", lambda _: SimpleNamespace(pw_name="prometheus"))
    try:
        assert status(policy_with(), Access.METRICS, LOCAL, False, headers, uid) == 200
        assert status(policy_with(), Access.ADMIN, LOCAL, False, headers, uid) == 401
        assert status(policy_with(**TLS), Access.METRICS, LOCAL, False, headers, uid) == 401
    finally:
        local_peers._names_of.cache_clear()


def test_the_metrics_token_follows_its_file(token_file):
    policy = policy_with(token_file)
    for content, token, expected in (("new", "new", 200), ("new", "scraper", 401), ("", "", 401)):
        token_file.write_text(content)
        headers = {"authorization": f"Bearer {token}"}
        assert status(policy, Access.METRICS, REMOTE, True, headers) == expected
    with pytest.raises(InvalidArgumentError, match="metrics_token_file"):
        policy_with(token_file)
