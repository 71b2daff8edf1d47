"""Every command that removes data or access fails while a node may still serve it."""

import json
import math
from datetime import UTC, datetime
from unittest import mock

import pytest

from kvorum.cli.main import run
from kvorum.client import Invalidation, NamespaceInfo, NamespacePolicy, UnconfirmedNode
from kvorum.client.admin.credentials import TokenChange
from kvorum.core.errors import InvalidArgumentError, UnauthenticatedError, UnavailableError
from kvorum.placement.credentials import Credential
from kvorum.tools import connection
from kvorum.tools.files.block_format import FINGERPRINT

OPERATOR = ("--admin-token", "a" * 32)
REMOVALS = [
    ("namespace", "delete", "kv", "--yes"),
    ("namespace", "invalidate", "kv"),
    ("namespace", "update", "kv", "--ttl", "1h"),
    ("namespace", "update", "kv", "--host-lease", "10s"),
    ("tenant", "remove", "beta", *OPERATOR),
    ("tenant", "rotate", "beta", "--overlap", "0", *OPERATOR),
    ("tenant", "rotate", "beta", "--finish", *OPERATOR),
    ("token", "rotate", "host", "--overlap", "0", *OPERATOR),
    ("token", "rotate", "admin", "--finish", *OPERATOR),
]


def info(policy):
    return NamespaceInfo("kv", "default", FINGERPRINT, policy, 1, 1)


@pytest.fixture
def admin(monkeypatch):
    admin = mock.AsyncMock()
    admin.__aenter__.return_value = admin
    admin.__aexit__.return_value = False
    admin.namespace.return_value = info(NamespacePolicy(locality="host", host_lease_s=3_600))
    admin.update.side_effect = lambda _, policy, **__: info(policy)
    admin.invalidate.return_value = Invalidation(2, ())
    admin.credentials.rotate.return_value = TokenChange("", ())
    admin.credentials.finish_rotation.return_value = ()
    admin.credentials.all.return_value = [Credential("beta")]
    admin.confirm_removal.return_value = [UnconfirmedNode("gpu-1", "host", 3_600.0)]
    admin.opened = mock.Mock(return_value=admin)
    monkeypatch.setattr(connection, "AsyncAdmin", admin.opened)
    return admin


@pytest.mark.parametrize("words", REMOVALS, ids=lambda words: " ".join(words[:4]))
def test_a_removal_fails_until_the_lease_of_an_unconfirmed_host_has_ended(admin, capsys, words):
    assert run(words) == 4
    assert "gpu-1 (its lease ends in 1 h, at " in capsys.readouterr().err
    admin.confirm_removal.return_value = [UnconfirmedNode("gpu-1", "host", 0.0)]
    assert run(words) == 0
    admin.confirm_removal.side_effect = UnavailableError("no quorum")
    assert run(words) == 4


def test_json_has_the_nodes_and_the_ends_of_their_leases(admin, capsys):
    admin.confirm_removal.return_value.append(UnconfirmedNode("kvorum-b-0", "member", math.inf))
    before = datetime.now(UTC)
    assert run([*REMOVALS[0], "--json"]) == 4
    error = json.loads(capsys.readouterr().out)["error"]
    member, host = error["nodes"]
    assert (error["code"], error["retryable"]) == ("UNCONFIRMED", True)
    assert member == {"name": "kvorum-b-0", "role": "member", "lease_ends": None}
    assert (datetime.fromisoformat(host["lease_ends"]) - before).total_seconds() >= 3_600


def test_a_repeated_delete_still_names_the_host(admin, capsys):
    admin.delete.return_value = False
    assert run(REMOVALS[0]) == 4
    assert "gpu-1" in capsys.readouterr().err
    admin.confirm_removal.return_value = []
    assert run(REMOVALS[0]) == 3


def test_a_repeated_removal_of_a_tenant_still_names_the_host(admin, capsys):
    admin.credentials.all.return_value = []
    admin.credentials.remove_tenant.side_effect = InvalidArgumentError("unknown tenant")
    assert run(REMOVALS[4]) == 4
    assert "gpu-1" in capsys.readouterr().err
    admin.confirm_removal.return_value = []
    assert run(REMOVALS[4]) == 2


def test_a_change_that_removes_nothing_does_not_wait(admin):
    assert run(["namespace", "update", "kv", "--host-lease", "2h"]) == 0
    assert run(["tenant", "rotate", "beta", *OPERATOR]) == 0
    admin.confirm_removal.assert_not_called()


def test_a_new_admin_token_is_printed_although_the_old_one_is_still_accepted(admin, capsys):
    assert run(["token", "rotate", "admin", "--overlap", "0", *OPERATOR]) == 4
    assert admin.opened.call_args.kwargs["token"] == capsys.readouterr().out.strip()


def test_an_operator_can_revoke_the_token_in_use(admin):
    admin.confirm_removal.side_effect = UnauthenticatedError("invalid bearer token")
    assert run(REMOVALS[-1]) == 0
    admin.credentials.finish_rotation.return_value = ("gpu-1",)
    assert run(REMOVALS[-1]) == 4
