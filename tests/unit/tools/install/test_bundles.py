"""Each bundle has the secrets of its role and no others, and clients take one from a variable."""

import time
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.cli.main import run
from kvorum.client.config import environment
from kvorum.core.config.bundle import Bundle
from kvorum.core.errors import InvalidArgumentError
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import token_digest
from kvorum.tools.errors import UsageError
from kvorum.tools.install.bundles import Bundles, find_directory
from kvorum.wire.options import call_metadata

HOSTS = "--gpu-host gpu-1.example.com,GPU-2.example.com. --gpu-host 10.0.0.3,gpu-1.example.org"


@pytest.fixture(autouse=True)
def _in_scratch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def kvorum(line):
    return run(line.split())


def read(name):
    return Bundle.parse(Path(f"c/{name}.bundle").read_bytes(), "bundle")


def text(name):
    return Path("c", name).read_text().strip()


def secrets_in(name):
    """Return the files of the directory whose secret a bundle has."""
    content = text(f"{name}.bundle")
    paths = [path for path in Path("c").rglob("*") if path.suffix in (".key", ".token")]
    lines = {path: path.read_text().splitlines() for path in paths}
    found = {str(x.relative_to("c")) for x in paths if lines[x][len(lines[x]) // 2] in content}
    key_secret = ClusterFile.parse(text("cluster.toml")).key_secret.hex()
    return found | ({"key_secret"} if key_secret in content else set())


def test_a_bundle_has_only_the_secrets_of_its_roles():
    assert kvorum(f"init c {HOSTS} --tenant alpha") == 0
    assert kvorum("certs issue c --member extra,a,1,extra.example.com:7411") == 0
    name = "host-gpu-1-example-org"
    of_hosts = {"metrics.token", "host.token", "tenants/alpha.token"}
    assert secrets_in(f"bundles/{name}") == {*of_hosts, f"nodes/{name}.key", f"clients/{name}.key"}
    assert secrets_in("bundles/gpu-2") == {
        *of_hosts,
        *("nodes/gpu-2.key", "clients/gpu-2.key", "nodes/kvorum-b-0.key"),
        *("key_secret", "admin.token", "peer.token"),
    }
    assert secrets_in("bundles/extra") == {"metrics.token", "peer.token", "nodes/extra.key"}
    assert secrets_in("clients/alpha") == {"clients/alpha.key", "tenants/alpha.token"}
    assert secrets_in("clients/admin") == {
        "clients/admin.key",
        "admin.token",
        "tenants/alpha.token",
    }
    Path("c/engine.bundle").write_text(read("bundles/gpu-2").for_client().render())
    assert secrets_in("engine") == {"clients/gpu-2.key", "tenants/alpha.token"}
    assert "PRIVATE" not in repr([read("bundles/gpu-2"), read("bundles/gpu-2").member])


def test_with_several_tenants_a_host_gets_no_tenants_token():
    assert kvorum("init c --address {name}.x:7411 --gpu-host gpu-1.x --tenant alpha,beta") == 0
    assert secrets_in("bundles/gpu-1") == {"metrics.token", "host.token", "nodes/gpu-1.key"}
    assert read("bundles/kvorum-a-0").has_hosts


def test_a_misspelled_key_of_a_machine_is_refused(capsys):
    assert kvorum("init c --address {name}.x:7411 --gpu-host gpu-1.x") == 0
    Path("c/machines.toml").write_text('hosts = [{name = "a", address = "a.x:7421", zome = "b"}]')
    assert kvorum("certs issue c --gpu-host gpu-2.x") != 0
    assert "zome" in capsys.readouterr().err
    assert not Path("c/bundles/gpu-2.bundle").exists()


def test_a_members_machine_can_get_a_host_node_later():
    assert kvorum("init c --address {name}.x:7411") == 0
    assert kvorum("certs issue c --gpu-host kvorum-a-0.x") == 0
    first = text("bundles/host-kvorum-a-0-x.bundle")
    assert read("bundles/host-kvorum-a-0-x").member.name == "kvorum-a-0"
    assert not Path("c/bundles/kvorum-a-0.bundle").exists()
    assert kvorum("certs issue c --gpu-host kvorum-a-0.x") == 0
    assert text("bundles/host-kvorum-a-0-x.bundle") == first


def test_a_recovery_keeps_the_hosts_and_gives_them_the_new_token():
    assert kvorum(f"init old {HOSTS} --cross-zone-price 0.02") == 0
    assert kvorum("init c --recover-from old") == 0
    host = read("bundles/gpu-2").host
    assert (host.token, host.zone) == (text("host.token"), "b")
    assert host.token != Path("old/host.token").read_text().strip()


@pytest.mark.parametrize(
    "line",
    [
        "init other --gpu-host one,two",
        "init other --gpu-host one:7411,two,three",
        "certs issue c --gpu-host kvorum-a-0",
        "certs issue c --gpu-host new.example.com --node gpu-2",
        "certs issue c --gpu-host one,two --node name",
        "certs issue c --member gpu-2,a,1,new:7411",
        "certs issue c --member new,z,1,new:7411",
    ],
)
def test_conflicting_machines_are_refused(line):
    assert kvorum(f"init c {HOSTS}") == 0
    before = sorted(Path().rglob("*"))
    assert kvorum(line) == 2
    assert sorted(Path().rglob("*")) == before


def test_any_damage_is_detected_but_another_encoding_is_accepted():
    assert kvorum(f"init c {HOSTS}") == 0
    data = Path("c/bundles/gpu-2.bundle").read_bytes()
    original = Bundle.parse(data, "bundle")
    for at in range(data.index(b"\n") + 1, len(data) - 1, 37):
        for damaged in (data[:at], data[:at] + b"?" + data[at + 1 :]):
            with pytest.raises(InvalidArgumentError, match=r"damaged|not a bundle"):
                Bundle.parse(damaged, "bundle")
    for encoding in ("utf-8-sig", "utf-16"):
        assert Bundle.parse(data.decode().replace("\n", "\r\n").encode(encoding), "") == original


def test_a_client_follows_a_bundle_that_is_replaced(monkeypatch):
    assert kvorum(f"init c {HOSTS} --tenant alpha") == 0
    monkeypatch.setenv("KVORUM_BUNDLE", "c/clients/alpha.bundle")
    endpoints, token, tls = environment.complete(None, None, None)
    assert endpoints == ("gpu-1.example.com:7411", "gpu-2.example.com:7411", "10.0.0.3:7411")
    Path("c/tenants/alpha.token").write_text("a-rotated-token\n")
    assert kvorum("certs renew c") == 0
    assert call_metadata(token) == (("authorization", "Bearer a-rotated-token"),)
    assert tls.current().cert == Path("c/clients/alpha.pem").read_bytes()
    token.write_text(token.read_text()[:900])
    assert tls.current().cert == Path("c/clients/alpha.pem").read_bytes()


def test_other_variables_override_a_bundle_and_arguments_ignore_it(monkeypatch):
    assert kvorum(f"init c {HOSTS} --tenant alpha") == 0
    monkeypatch.setenv("KVORUM_BUNDLE", "c/clients/alpha.bundle")
    monkeypatch.setenv("KVORUM_ENDPOINTS", "other:1")
    monkeypatch.setenv("KVORUM_TOKEN", "another-token")
    assert environment.complete(None, None, None)[:2] == (("other:1",), "another-token")
    assert environment.complete("given:1", None, None) == ("given:1", None, None)


def test_an_expired_bundle_fails_a_command_but_not_an_engine(monkeypatch, capsys, caplog):
    assert kvorum("init c") == 0
    monkeypatch.setenv("KVORUM_BUNDLE", "c/clients/admin.bundle")
    later_s = time.time() + 366 * 86_400
    monkeypatch.setattr(environment.time, "time", lambda: later_s)
    assert kvorum("status") == 2
    assert "expired" in capsys.readouterr().err
    assert environment.complete(None, None, None)[2] is not None
    assert "expired" in caplog.text


def drop_tenants():
    """Make the cluster file that of a release whose first tenant had no token."""
    file = ClusterFile.parse(text("cluster.toml"))
    Path("c/cluster.toml").write_text(replace(file, tenants=()).render())


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_the_first_teams_bundles_keep_its_token_and_no_other_gets_it(is_upgraded):
    assert kvorum("init c --zones 1 --gpu-host gpu") == 0
    (tenant,) = ClusterFile.parse(text("cluster.toml")).tenants
    assert tenant.token_sha256 == token_digest(text("tenants/default.token"))
    if is_upgraded:
        drop_tenants()
    assert kvorum("certs issue c --client beta") == 2
    assert not list(Path("c/clients").glob("beta.*"))
    Path("c/tenants/beta.token").write_text("the-token-of-beta\n")
    assert [kvorum("certs issue c --client beta") for _ in range(2)] == [0, 0]
    assert kvorum("certs renew c") == 0
    for name in ("bundles/gpu", "clients/admin", "clients/default"):
        assert read(name).client.token == text("tenants/default.token")
    assert read("clients/beta").client.token == text("tenants/beta.token")
    assert kvorum("init recovered --recover-from c") == 0
    assert ClusterFile.parse(Path("recovered/cluster.toml").read_text()).tenants == (tenant,)


def test_a_tenant_cannot_take_the_bundle_of_the_operator_or_of_a_host():
    assert kvorum("init c --zones 1 --gpu-host gpu") == 0
    for name in ("admin", "gpu"):
        with pytest.raises(UsageError, match="belongs to"):
            Bundles(Path("c")).check_tenant(name)


def test_only_the_directory_of_the_operators_own_cluster_is_updated():
    assert kvorum("init c --zones 1") == 0
    for name in ("ca.pem", "clients/admin.bundle", "tenants/new.token"):
        assert find_directory([Path("c", name)], text("admin.token")) == Path("c").absolute()
    assert find_directory([Path("c/ca.pem")], "the-token-of-another-cluster") is None
