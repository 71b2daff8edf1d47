"""A three-zone cluster with mutual TLS and one tenant, for the tests of monitoring."""

from __future__ import annotations

import contextlib
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import trustme

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, NamespacePolicy, Tls
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S
from tests.integration.support.values import TENSORS

TOKEN = "the-tenant-token-of-the-monitoring-tests"  # noqa: S105  # of a throwaway cluster
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def http_get(url: str) -> bytes:
    try:
        with _DIRECT.open(url, timeout=TIMEOUT_S) as response:
            return response.read()
    except urllib.error.HTTPError as error:
        error.close()  # it is also the response
        raise


@dataclass(frozen=True)
class Observed:
    cluster: LocalCluster
    directory: Path

    @property
    def environment(self) -> dict[str, str]:
        """The variables with which `kvorum` acts as the tenant."""
        files = {"CA": "ca.pem", "CERT": "node.pem", "KEY": "node.pem"}
        return {
            "KVORUM_ENDPOINTS": ",".join(self.cluster.endpoints),
            "KVORUM_TOKEN": TOKEN,
            **{f"KVORUM_TLS_{kind}": str(self.directory / name) for kind, name in files.items()},
        }

    def client(self, namespace: str, host: str = "", **policy: object) -> Client:
        pem = self.directory / "node.pem"
        client = Client(
            self.cluster.endpoints,
            namespace=namespace,
            fingerprint=TENSORS,
            zone="a",
            token=TOKEN,
            tls=Tls.from_files(ca=self.directory / "ca.pem", cert=pem, key=pem),
            policy=NamespacePolicy(**policy),
            settings=replace(NO_HEDGING, host=host),
        )
        client.connect(TIMEOUT_S)
        return client

    def urls(self) -> list[str]:
        with self.client("urls") as client:
            return [node.http_url for node in client.status()]


@contextlib.contextmanager
def observed_cluster(
    directory: Path, disk_bytes: int = 0, hosts: int = 0, **node_flags: str
) -> Iterator[Observed]:
    authority, pem = trustme.CA(), directory / "node.pem"
    issued = authority.issue_cert("127.0.0.1", *(f"kvorum-{zone}-0" for zone in "abc"))
    issued.private_key_and_cert_chain_pem.write_to_path(pem)
    authority.cert_pem.write_to_path(directory / "ca.pem")
    (directory / "metrics-token").write_text("the-metrics-token\n")
    flags = {
        "tls-ca": str(directory / "ca.pem"),
        "tls-cert": str(pem),
        "tls-key": str(pem),
        "metrics-token-file": str(directory / "metrics-token"),
    }
    settings = LocalSettings(
        memory_bytes=16 << 20,
        disk_bytes=disk_bytes,
        hosts=hosts,
        drain_s=1,
        directory=directory,
        tenants={"acme": TOKEN},
        node_flags=flags | node_flags,
    )
    with LocalCluster(settings) as cluster:
        yield Observed(cluster, directory)
