"""Which callers may use which HTTP routes."""

from __future__ import annotations

import base64

import pytest

from kvorum.core.errors import InvalidArgumentError, UnauthenticatedError
from kvorum.node.control.auth import credentials
from kvorum.node.http.access import AccessPolicy
from kvorum.node.http.routes import Access, Request

REMOTE, LOCAL = "192.0.2.7", "127.0.0.1"
BASIC = "Basic " + base64.b64encode(b"anyone:admin").decode()


def require_admin(metadata):
    if metadata != credentials("admin"):
        raise UnauthenticatedError("invalid bearer token")


@pytest.fixture
def token_file(tmp_path):
    (tmp_path / "token").write_text("scraper\n")
    return tmp_path / "token"


def status(policy, access, peer, tls, headers):
    refusal = policy.refusal(access, Request("/", headers=headers), peer, tls=tls)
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
    policy = AccessPolicy(require_admin, str(token_file))
    assert status(policy, access, peer, tls, headers) == expected


def test_the_metrics_token_follows_its_file(token_file):
    policy = AccessPolicy(require_admin, str(token_file))
    for content, token, expected in (("new", "new", 200), ("new", "scraper", 401), ("", "", 401)):
        token_file.write_text(content)
        headers = {"authorization": f"Bearer {token}"}
        assert status(policy, Access.METRICS, REMOTE, True, headers) == expected
    with pytest.raises(InvalidArgumentError, match="metrics_token_file"):
        AccessPolicy(require_admin, str(token_file))
