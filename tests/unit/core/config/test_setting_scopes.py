"""Every setting is classified, and one that does not apply is named in a warning."""

from dataclasses import fields

import pytest

from kvorum.client import ClientSettings, Locality, NamespacePolicy
from kvorum.core.config.setting_scopes import LOCALITIES, ROLES, SCOPES, role_warnings
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.config import NodeConfig
from kvorum.node.edge.server import EdgeNode
from kvorum.node.host.server import HostNode

DRIVES = {"cold_dir": "/d", "cold_max": 1 << 30}


@pytest.mark.parametrize("cls", [NodeConfig, ClientSettings, NamespacePolicy])
def test_every_setting_is_classified(cls):
    scopes = SCOPES[cls.__name__]
    assert set(scopes) == {field.name for field in fields(cls)}
    for scope in scopes.values():
        assert set(scope.localities) <= set(LOCALITIES)
        assert set(scope.roles) <= set(ROLES) - set(scope.rejected_by)


def test_every_locality_is_classified():
    assert {*LOCALITIES, "auto"} == {one.value for one in Locality}


@pytest.mark.parametrize(
    ("role", "names"),
    [
        ("member", {"host_token_file"}),
        ("host", {"repair_s"}),
        ("edge", {"repair_s", "drain_s"}),
    ],
)
def test_a_node_warns_once_about_each_changed_setting_that_it_ignores(role, names):
    given = {"host_token_file": "f", "repair_s": 1, "drain_s": 1, "one_sided_transport": "x"}
    config = NodeConfig(name="n", **given)
    assert sorted(text.split()[1] for text in role_warnings(config, role)) == sorted(names)


@pytest.mark.parametrize(
    ("kind", "settings", "field"),
    [
        (HostNode, {"shard": 1}, "shard"),
        (HostNode, {**DRIVES, "cold_store": "file:///s"}, "cold_store"),
        (EdgeNode, DRIVES, "cold_dir"),
    ],
)
def test_what_releases_rejected_is_still_rejected(kind, settings, field):
    with pytest.raises(InvalidArgumentError, match=f"have no {field}"):
        kind.member(NodeConfig(name="n", address="127.0.0.1:1", **settings))
