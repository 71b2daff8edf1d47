"""The Secrets that the controller maintains."""

import contextlib
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.autoscaler.kubernetes.credentials import ClusterCredentials
from kvorum.autoscaler.kubernetes.objects import Versioned
from kvorum.client.config import environment
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.runtime.tls_checks import problems
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import initial_host_token, token_digest
from kvorum.system.tls_files import TlsMaterial
from kvorum.tools.kubernetes import certificates
from kvorum.tools.kubernetes.certificates import issue, new_ca
from tests.unit.autoscaler.kubernetes.fake_api import FakeKubernetes


async def changed(api):
    """Run a new controller's first check, and return the names of the Secrets that it wrote."""
    before = dict(api.secrets)
    async with contextlib.aclosing(ClusterCredentials(api, new_ca, issue)) as secrets:
        assert await secrets.connect(api.current) is await secrets.connect(api.current)
    return {
        name.removeprefix("kvorum-") for name, s in api.secrets.items() if s != before.get(name)
    }


def rejections(api, shard):
    data, cluster = api.secrets["kvorum-node-tls"].data, api.current
    names = cluster.member("c", shard), cluster.address("c", shard).partition(":")[0]
    return problems(TlsMaterial(data["ca.crt"], data["tls.crt"], data["tls.key"]), names)


@pytest.mark.parametrize("namespace", ["ml", "svc"])
async def test_the_host_certificate_covers_hosts_and_edges_but_no_member(namespace):
    api = FakeKubernetes()
    api.edit(domain=f"kvorum-nodes.{namespace}.svc.cluster.local")
    await changed(api)
    data = api.secrets["kvorum-host-tls"].data
    material = TlsMaterial(data["ca.crt"], data["tls.crt"], data["tls.key"])
    assert not problems(material, [f"10-1-2-3.{namespace}.pod.cluster.local"])
    assert not problems(material, [f"kvorum-edge-63.{api.current.spec.domain}"])
    of_member = ["kvorum-a-0", f"kvorum-a-0.{api.current.spec.domain}"]
    assert list(problems(material, of_member)) == of_member


async def test_the_members_certificate_covers_no_host():
    api = FakeKubernetes()
    api.edit(domain="kvorum-nodes.ml.svc.cluster.local")
    await changed(api)
    data = api.secrets["kvorum-node-tls"].data
    material = TlsMaterial(data["ca.crt"], data["tls.crt"], data["tls.key"])
    assert problems(material, ["10-1-2-3.ml.pod.cluster.local"])


async def test_hosts_get_the_initial_host_token_and_a_rotated_one_stays():
    api = FakeKubernetes()
    await changed(api)
    file = ClusterFile.parse(api.secrets["kvorum-cluster"].data["cluster.toml"].decode())
    assert api.secrets["kvorum-host"].data == {"token": initial_host_token(file).encode()}
    api.secrets["kvorum-host"].data["token"] = b"rotated"
    assert await changed(api) == set()


async def test_secrets_are_created_once_and_follow_max_shards():
    api = FakeKubernetes()
    assert await changed(api) == {
        "cluster",
        "metrics",
        "ca",
        "node-tls",
        "host",
        "host-tls",
        "client",
    }
    file = ClusterFile.parse(api.secrets["kvorum-cluster"].data["cluster.toml"].decode())
    assert file.map.member("kvorum-b-0").address == api.current.address("b", 0)
    assert await changed(api) == set()
    assert not rejections(api, 3)
    assert list(rejections(api, 4)) == ["kvorum-c-4"]
    api.edit(maxShards=5)
    assert await changed(api) == {"node-tls"}
    assert not rejections(api, 4)


async def test_old_certificates_are_renewed(monkeypatch):
    api = FakeKubernetes()
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "CERTIFICATE_S", 60.0)  # and backdated by five minutes
        await changed(api)
    assert await changed(api) == {"node-tls", "host-tls", "client"}
    assert await changed(api) == set()


@pytest.mark.parametrize("name", ["kvorum-cluster", "kvorum-ca"])
async def test_a_deleted_secret_of_a_running_cluster_is_not_replaced(name):
    api = FakeKubernetes()
    await changed(api)
    api.resource["status"] = {"shards": 1}
    del api.secrets[name]
    with pytest.raises(InvalidArgumentError, match=f"{name} was deleted"):
        await changed(api)
    assert name not in api.secrets


async def test_external_certificates_are_only_read():
    api = FakeKubernetes(tls={"generate": False, "clientSecret": "own"})
    with pytest.raises(InvalidArgumentError, match="own does not exist"):
        await changed(api)
    assert set(api.secrets) == {"kvorum-cluster", "kvorum-host", "kvorum-metrics"}


def worker_token(api, directory, monkeypatch):
    """Return the token of a pod that has the chart's variables and mounts the client Secret."""
    for key, value in api.secrets["kvorum-client"].data.items():
        (directory / key).write_bytes(value)
    monkeypatch.setenv("KVORUM_ENDPOINTS", "kvorum-a-0:7411")
    for name, key in {"CA": "ca.crt", "CERT": "tls.crt", "KEY": "tls.key"}.items():
        monkeypatch.setenv(f"KVORUM_TLS_{name}", str(directory / key))
    _, token, _ = environment.complete(None, None, None)
    return token.read_text() if isinstance(token, Path) else token


@pytest.mark.parametrize("generate", [True, False])
async def test_workers_get_the_first_tenants_token(generate, tmp_path, monkeypatch):
    api = FakeKubernetes(tls={"generate": generate, "clientSecret": "kvorum-client"})
    if not generate:
        ca = new_ca("own")
        api.secrets["kvorum-client"] = Versioned(issue(ca["ca.crt"], ca["ca.key"], []), "0")
    await changed(api)
    data = api.secrets["kvorum-cluster"].data
    (tenant,) = ClusterFile.parse(data["cluster.toml"].decode()).tenants
    assert tenant.token_sha256 == token_digest(worker_token(api, tmp_path, monkeypatch))
    data["kvorum.token"] = b"rotated"
    assert await changed(api) == {"client"}
    assert worker_token(api, tmp_path, monkeypatch) == "rotated"
    monkeypatch.setenv("KVORUM_TOKEN", "of-another-team")
    assert worker_token(api, tmp_path, monkeypatch) == "of-another-team"


async def test_an_earlier_releases_workers_get_no_token_by_themselves(tmp_path, monkeypatch):
    api = FakeKubernetes()
    await changed(api)
    file = ClusterFile.parse(api.secrets["kvorum-cluster"].data["cluster.toml"].decode())
    text = replace(file, tenants=()).render()
    api.secrets["kvorum-cluster"] = Versioned({"cluster.toml": text.encode()}, "0")
    del api.secrets["kvorum-client"].data["kvorum.token"]
    assert await changed(api) == set()
    assert worker_token(api, tmp_path, monkeypatch) is None
