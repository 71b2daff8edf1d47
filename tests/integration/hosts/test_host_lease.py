"""A namespace chooses for how long its hosts serve without the members."""

import asyncio
import json
import secrets
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client import AsyncAdmin, Client, NamespacePolicy
from kvorum.core.errors import InvalidArgumentError
from tests.integration.hosts.fleet import MIB, MODEL
from tests.integration.support.prompts import TIMEOUT_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    flags = {"auto-host-lease-s": "1h"}
    with LocalCluster(LocalSettings(hosts=1, memory_bytes=16 * MIB, node_flags=flags)) as cluster:
        yield cluster


@pytest.fixture
def admin(cluster):
    async def call(method, *arguments):
        async with AsyncAdmin(cluster.endpoints) as admin:
            return await getattr(admin, method)(*arguments)

    return lambda *words: asyncio.run(call(*words))


def create(cluster, **policy):
    name, chosen = secrets.token_hex(4), NamespacePolicy(**policy)
    with Client(cluster.endpoints, namespace=name, fingerprint=MODEL, policy=chosen) as client:
        client.connect(TIMEOUT_S)
    return name


def kvorum(cluster, *words):
    return run([*words, "--endpoint", cluster.endpoints[0]])


@pytest.mark.parametrize(
    ("locality", "chosen_s", "lease_s"),
    [("auto", 0, 3_600), ("host", 0, 3_600), ("host", 10, 10), ("auto", 60, 60), ("spread", 60, 0)],
)
def test_a_new_namespace_has_its_own_lease_or_that_of_the_members(
    cluster, admin, locality, chosen_s, lease_s
):
    name = create(cluster, locality=locality, host_lease_s=chosen_s)
    assert admin("namespace", name).policy.host_lease_s == lease_s


@pytest.mark.parametrize("lease_s", [10, 60])
def test_an_update_without_the_field_keeps_the_lease(cluster, admin, lease_s):
    name = create(cluster, locality="host", host_lease_s=lease_s)
    policy = replace(admin("namespace", name).policy, ttl_s=5)
    assert admin("update", name, replace(policy, host_lease_s=0)).policy == policy


def test_the_command_changes_and_lists_the_lease(cluster, capsys):
    name = create(cluster, locality="spread")
    assert kvorum(cluster, "namespace", "update", name, "--host-lease=1h") == 2
    for flag, lease_s in (
        ("--locality=host", 3_600),
        ("--host-lease=10s", 10),
        ("--host-lease=2h", 7_200),
    ):
        capsys.readouterr()
        assert kvorum(cluster, "namespace", "update", name, flag, "--json") == 0
        assert json.loads(capsys.readouterr().out)["policy"]["host_lease_s"] == lease_s
    assert kvorum(cluster, "namespace", "list") == 0
    assert "host, lease 7200 s" in capsys.readouterr().out


def test_a_restore_keeps_the_lease(cluster, admin, tmp_path):
    names = {s: create(cluster, locality="host", host_lease_s=s) for s in (10, 60)}
    flags = (str(tmp_path / "backup"), f"--cluster={cluster.cluster_file}")
    assert kvorum(cluster, "backup", *flags) == 0
    for name in names.values():
        admin("delete", name)
    assert kvorum(cluster, "restore", *flags) == 0
    for lease_s, name in names.items():
        assert admin("namespace", name).policy.host_lease_s == lease_s


@pytest.mark.parametrize("lease_s", [9.9, 86_401])
def test_a_lease_out_of_range_is_refused(lease_s):
    with pytest.raises(InvalidArgumentError, match="host_lease_s"):
        NamespacePolicy(host_lease_s=lease_s)
