"""A node checks its certificate at startup, and adopts only usable replacements."""

import logging
from datetime import UTC, datetime, timedelta
from pathlib import Path

import grpc
import pytest
import trustme
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from kvorum.client import Tls
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.config import NodeConfig
from kvorum.node.control.certificates import NodeCertificates
from kvorum.placement.cluster_file import ClusterFile
from kvorum.system.channels import open_channel

NAMES = ("kvorum-a-0", "127.0.0.1")
CA, OTHER_CA = trustme.CA(), trustme.CA()


def write(folder: Path, leaf: trustme.LeafCert, *trusted: trustme.CA) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "ca").write_bytes(b"".join(ca.cert_pem.bytes() for ca in trusted or (CA,)))
    (folder / "cert").write_bytes(b"".join(pem.bytes() for pem in leaf.cert_chain_pems))
    (folder / "key").write_bytes(leaf.private_key_pem.bytes())


def start(folder: Path, zones: int = 3, *, edge: bool = False) -> NodeCertificates:
    paths = {f"tls_{name}": str(folder / name) for name in ("ca", "cert", "key")}
    cluster = ClusterFile.local(zones, 1, range(1, zones + 1), b"k" * 32, "p" * 16, "a" * 16)
    return NodeCertificates(NodeConfig(name=NAMES[0], **paths), cluster.map, edge=edge)


def expiring(days: float) -> trustme.LeafCert:
    return CA.issue_cert(*NAMES, not_after=datetime.now(UTC) + timedelta(days=days))


@pytest.mark.parametrize(
    ("leaf", "message"),
    [
        (CA.issue_cert("127.0.0.1"), "lacks the name kvorum-a-0"),
        (CA.issue_cert("kvorum-a-0"), "lacks the name 127.0.0.1"),
        (expiring(-1), "expired at"),
    ],
)
def test_a_certificate_that_peers_must_reject_is_refused(tmp_path, leaf, message) -> None:
    write(tmp_path, leaf)
    with pytest.raises(InvalidArgumentError, match=message):
        start(tmp_path)


@pytest.mark.parametrize(
    ("leaf", "zones", "message"),
    [
        (CA.issue_cert("elsewhere"), 1, "lacks the name"),
        (OTHER_CA.issue_cert(*NAMES), 3, "does not verify against the CA bundle"),
    ],
)
def test_a_certificate_that_may_work_is_only_logged(tmp_path, caplog, leaf, zones, message) -> None:
    write(tmp_path, leaf)
    start(tmp_path, zones)
    assert message in caplog.text


def test_the_certificate_of_an_edge_needs_only_its_host(tmp_path, caplog) -> None:
    write(tmp_path, CA.issue_cert(NAMES[1]))
    start(tmp_path, 1, edge=True)
    assert not caplog.text


def test_an_intermediate_ca_is_accepted(tmp_path, caplog) -> None:
    write(tmp_path, CA.create_child_ca().issue_cert(*NAMES))
    assert set(start(tmp_path).expiry_s()) == {"certificate", "ca"}
    assert not caplog.text


def test_expiry_is_reported_and_follows_renewal(tmp_path, caplog) -> None:
    write(tmp_path, expiring(2))
    certificates = start(tmp_path)
    before = certificates.expiry_s()["certificate"]
    certificates.reload()
    certificates.reload()
    assert caplog.text.count("TLS certificate expires soon") == 1
    write(tmp_path, expiring(100))
    certificates.reload()
    assert round((certificates.expiry_s()["certificate"] - before) / 86_400) == 98
    assert caplog.text.count("expires soon") == 1


DAMAGE = {
    "No such file": lambda at: (at / "key").unlink(),
    "incomplete": lambda at: (at / "ca").write_bytes(CA.cert_pem.bytes() * 2 + b"-----BEGIN C"),
    "not in PEM": lambda at: (at / "cert").write_bytes(b""),
    "does not belong": lambda at: expiring(9).private_key_pem.write_to_path(at / "key"),
    "lacks the name": lambda at: write(at, CA.issue_cert("kvorum-b-0", "127.0.0.1")),
    "local issuer": lambda at: write(at, OTHER_CA.issue_cert(*NAMES)),
    "has expired": lambda at: write(at, expiring(-1)),
}


@pytest.mark.parametrize("reason", DAMAGE)
def test_unusable_files_are_logged_once_and_not_adopted(tmp_path, caplog, reason) -> None:
    write(tmp_path, CA.issue_cert(*NAMES))
    files = start(tmp_path).files
    before = files.current()
    DAMAGE[reason](tmp_path)
    assert files.current() is files.current() is before
    assert [r.levelno for r in caplog.records if reason in r.getMessage()] == [logging.WARNING]
    write(tmp_path, OTHER_CA.issue_cert(*NAMES), CA, OTHER_CA)
    assert files.current().cert == (tmp_path / "cert").read_bytes()


def mount(folder: Path, version: str, ca: trustme.CA) -> None:
    """Replace a directory the way Kubernetes updates a mounted secret."""
    write(folder / version, ca.issue_cert(*NAMES), ca)
    (folder / "next").symlink_to(version)
    (folder / "next").replace(folder / "data")


async def test_grpc_reconnects_with_a_new_ca_and_running_calls_continue(tmp_path) -> None:
    mount(tmp_path, "1", CA)
    data = tmp_path / "data"
    servicer, server = health.aio.HealthServicer(), grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    port = server.add_secure_port("127.0.0.1:0", start(data).server_credentials())
    await server.start()
    tls = Tls.from_files(ca=data / "ca", cert=data / "cert", key=data / "key")
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    sources = (tls.source(), tls.source(), tls.current())
    busy, idle, fixed = (open_channel(f"127.0.0.1:{port}", one, options) for one in sources)
    stubs = {one: health_pb2_grpc.HealthStub(one) for one in (busy, idle, fixed)}
    request = health_pb2.HealthCheckRequest()
    try:
        watch = stubs[busy].Watch(request)
        await watch.read()
        mount(tmp_path, "2", OTHER_CA)
        await stubs[idle].Check(request)
        with pytest.raises(grpc.aio.AioRpcError):
            await stubs[fixed].Check(request)
        busy.reopen(f"127.0.0.1:{port}")
        await stubs[busy].Check(request)
        await servicer.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
        assert (await watch.read()).status == health_pb2.HealthCheckResponse.NOT_SERVING
    finally:
        for channel in stubs:
            await channel.close()
        await server.stop(None)
