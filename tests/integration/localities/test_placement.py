"""Which locality a namespace gets, and what lists and warnings then say."""

import json
import socket
import urllib.request
from pathlib import Path

import grpc
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.types.metadata import fingerprint_message
from kvorum.v1 import host_pb2, host_pb2_grpc, namespace_pb2, namespace_pb2_grpc
from kvorum.v1.context import request_context
from kvorum.wire.connections.endpoints import boot_id
from tests.integration.localities.site import Site
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, store
from tests.integration.support.settling import eventually
from tests.integration.support.usage import admin_token, with_admin
from tests.integration.support.values import OPAQUE, TENSORS

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(cluster):
    with Site(cluster, "host") as site:
        yield site


@pytest.fixture
def kvorum(cluster, capsys):
    def call(*words):
        capsys.readouterr()
        code = run([*words, "--json", "--endpoint", cluster.endpoints[0]])
        return code or json.loads(capsys.readouterr().out)

    return call


def policy_of(cluster, name):
    return with_admin(cluster.endpoints, None, lambda admin: admin.namespace(name)).policy


def create(cluster, name="n", fingerprint=TENSORS, host="", **policy):
    """Open a namespace, and return its locality."""
    options = {"policy": NamespacePolicy(**policy), "settings": ClientSettings(host=host)}
    with Client(cluster.endpoints, namespace=name, fingerprint=fingerprint, **options) as client:
        client.connect(TIMEOUT_S)
    return policy_of(cluster, name).locality


@pytest.mark.parametrize(
    ("options", "locality"),
    [
        ({"ttl_s": 60, "codec": "lossless", "quota_bytes": 1 << 20}, "host"),
        ({"replicas": 3}, "host"),
        ({"locality": "spread", "host": "host-0"}, "spread"),
        ({"tier": "strong", "host": "host-0"}, "spread"),
        ({"fingerprint": OPAQUE, "host": "host-0"}, "spread"),
    ],
)
def test_kv_without_a_locality_goes_to_the_hosts(cluster, options, locality):
    assert create(cluster, **options) == locality


def test_a_connector_with_replicas_uses_the_hosts_and_warns(cluster, caplog):
    settings = ConnectorSettings(endpoints=cluster.endpoints, namespace="n", replicas=3)
    settings.open_client(OPAQUE).close()
    policy = policy_of(cluster, "n")
    assert (policy.locality, policy.replicas) == ("host", 3)
    assert "setting replicas does not apply to KV with the locality host" in caplog.text


def test_plain_grpc_gets_the_hosts_and_can_still_open_an_older_namespace(cluster):
    create(cluster, "old", locality="spread")
    with grpc.insecure_channel(cluster.endpoints[0]) as channel:
        stub = namespace_pb2_grpc.NamespaceServiceStub(channel)
        for name in ("old", "new", "new"):
            wanted = {"name": name, "fingerprint": fingerprint_message(TENSORS)}
            request = namespace_pb2.CreateNamespaceRequest(
                context=request_context(b""), namespace=wanted
            )
            response = stub.CreateNamespace(request, timeout=TIMEOUT_S)
            assert response.namespace.policy.on_hosts == (name == "new")


@pytest.mark.parametrize("locality", ["spread", "host"])
def test_an_update_without_a_locality_moves_nothing(cluster, locality):
    create(cluster, locality=locality)
    after = with_admin(cluster.endpoints, None, lambda x: x.update("n", NamespacePolicy(ttl_s=9)))
    assert (after.policy.locality, after.policy.ttl_s) == (locality, 9)


def test_a_cluster_uses_hosts_once_a_client_names_one_or_one_has_registered(caplog):
    def with_members_settings(_, command):
        return [*command, "--pipe-compression=on"]

    settings = LocalSettings(zones=1, memory_bytes=16 << 20, drain_s=0, wrap=with_members_settings)
    with LocalCluster(settings) as cluster:
        log = cluster.process(cluster.members[0].name).log
        assert create(cluster, "plain", ttl_s=60) == "spread"
        assert create(cluster, "spans-hosts", host=boot_id(), locality="auto") == "spread"
        assert not caplog.text
        assert create(cluster, "named", host="host-0", ttl_s=60) == "host"
        assert "pipe_compression" not in log.read_text()

        host = cluster.add_host()
        assert "pipe_compression is ignored on this host" in cluster.process(host).log.read_text()
        assert "pipe_compression does not apply to KV with the locality host" in log.read_text()
        cluster.remove_host(host)
        assert create(cluster, "at-zero") == "host"
        assert create(cluster, "plain") == "spread"
        assert "namespace=plain: it does not use host nodes" in caplog.text


def test_members_with_a_directory_use_hosts_before_the_first_starts():
    flags = {"directory-max": "1MiB"}
    with LocalCluster(LocalSettings(zones=1, memory_bytes=16 << 20, node_flags=flags)) as cluster:
        assert create(cluster) == "host"


def test_default_settings_give_no_warning(site, caplog):
    site.client()
    assert not caplog.text
    for node in (*site.cluster.members, *site.cluster.hosts):
        assert " setting " not in site.cluster.process(node.name).log.read_text()


def test_a_client_warns_once_about_what_its_locality_ignores(site, caplog):
    client = site.client(settings={"filter_age_s": 5}, policy={"host_lease_s": 60})
    client.run(client.core.operations._refresher.refresh(TIMEOUT_S))
    named = [text.split()[1] for text in caplog.messages if text.startswith("setting ")]
    assert named == ["filter_age_s" if site.locality == "host" else "host_lease_s"]


@pytest.mark.parametrize("cause", ["cannot connect to its socket", "is not visible here"])
def test_a_client_warns_about_the_transport_that_it_got(hosts, caplog, cause):
    with grpc.insecure_channel(hosts.endpoints[0]) as channel:
        request = host_pb2.ListHostsRequest(context=request_context(b""), near=hosts.host("a"))
        path = Path(
            host_pb2_grpc.DirectoryServiceStub(channel).ListHosts(request).hosts[0].report.unix_path
        )
    hosts.callback(path.rename(path.with_suffix(".moved")).replace, path)
    if "connect" in cause:
        with socket.socket(socket.AF_UNIX) as refusing:
            refusing.bind(str(path))
    hosts.client(settings={"transport": "tcp"})
    assert not caplog.text
    hosts.client()
    eventually(lambda: "host node host-1, so transfers are slower: transport=tcp" in caplog.text)
    assert cause in caplog.text


def test_commands_show_and_set_the_copies_of_a_host_namespace(cluster, kvorum):
    def update(*flags):
        shown = kvorum("namespace", "update", "n", *flags)
        assert shown["policy"]["replicas"] == shown["member_replicas"]
        return shown["copies"], shown["member_replicas"]

    create(cluster)
    assert update("--replicas=1") == (1, 2)
    assert update("--member-replicas=3") == update("--ttl=60") == update("--replicas=1") == (1, 3)
    assert kvorum("namespace", "update", "n", "--replicas=3", "--member-replicas=2") == 2
    assert update("--locality=auto", "--replicas=2") == (2, 2)
    assert update("--locality=host", "--replicas=3") == (1, 3)
    assert update("--locality=spread", "--replicas=3") == (3, 3)
    assert kvorum("namespace", "update", "n", "--member-replicas=2") == 2


def test_replicas_of_a_host_namespace_sets_the_members_copies_and_warns(cluster, capsys):
    create(cluster)
    command = ["namespace", "update", "n", "--ttl=1h", "--json", "--endpoint", cluster.endpoints[0]]
    assert run([*command, "--replicas=3"]) == 0
    output = capsys.readouterr()
    policy = json.loads(output.out)["policy"]
    assert (policy["locality"], policy["replicas"], policy["ttl_s"]) == ("host", 3, 3_600)
    assert "write --member-replicas" in output.err
    assert run([*command, "--member-replicas=2"]) == 0
    assert "warning" not in capsys.readouterr().err


def test_the_status_counts_the_blocks_and_hits_on_hosts(hosts, kvorum):
    writer, reader, prompt = hosts.client(), hosts.client(zone="b"), Prompt.draw(5, 1)
    store(writer, prompt)
    eventually(lambda: load(reader, prompt.tokens))
    headers = {"Authorization": f"Bearer {admin_token(hosts.cluster)}"}
    page = urllib.request.Request(f"{writer.status()[0].http_url}/status.json", headers=headers)  # noqa: S310  # loopback

    def figures():
        with urllib.request.urlopen(page, timeout=TIMEOUT_S) as response:  # noqa: S310  # loopback
            uses = json.load(response)["namespaces"] + kvorum("status")["namespaces"]
        return [(use["blocks"], use["host_blocks"], use["lookup_hits"]) for use in uses]

    eventually(figures, holds=lambda found: found == [(10, 10, 5)] * 2)
    with grpc.insecure_channel(hosts.endpoints[0]) as channel:
        request = host_pb2.ListHostsRequest(context=request_context(b""))
        listed = host_pb2_grpc.DirectoryServiceStub(channel).ListHosts(request)
    assert hosts.namespace not in str(listed)  # other tenants get the same list
