"""Compares the cross-zone byte count with the kernel's, using a network namespace per zone."""

import json
import os
import shutil
import subprocess

import pytest

from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.v1.zone_traffic import cross_zone_bytes
from tests.chaos.network import Network
from tests.chaos.zones import ZONES, ChaosCluster
from tests.integration.node.rig import OPAQUE
from tests.integration.support.settling import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() or not shutil.which("ip"), reason="needs root and iproute2"),
]
BLOCK_BYTES = 1 << 20


def sent_bytes(command=(), prefix="kv"):
    """Return the bytes that a host has sent on its links whose name starts with `prefix`."""
    text = subprocess.check_output([*command, "ip", "-json", "-stats", "link"])
    links = (link for link in json.loads(text) if link["ifname"].startswith(prefix))
    return sum(link["stats64"]["tx"]["bytes"] for link in links)


@pytest.mark.parametrize(
    ("tier", "transport"), [("eventual", "tcp"), ("strong", "tcp"), ("eventual", "grpc")]
)
@pytest.mark.release
def test_cross_zone_byte_count_agrees_with_the_kernel(tmp_path, tier, transport):
    """The client has a host and a zone of its own, so all that any host sends crosses zones."""
    settings = ClientSettings(transport=transport, lookup_budget_s=5.0)
    options = {"namespace": "n", "fingerprint": OPAQUE, "policy": NamespacePolicy(tier=tier)}
    with (
        Network(ZONES) as network,
        ChaosCluster(tmp_path, network) as cluster,
        Client(
            cluster.endpoints, zone="d", tls=cluster.tls, settings=settings, **options
        ) as client,
    ):

        def totals():
            kernel = sum(sent_bytes(network.command(zone)) for zone in ZONES)
            kernel += sent_bytes(prefix=f"kv{os.getpid()}h")
            return kernel, sum(cross_zone_bytes(node.counters) for node in client.status())

        def copies():
            return sum(len(stat.zones) for n in range(6) for stat in client.stat([n] * 128))

        eventually(lambda: all(node.counters.get("ready") for node in client.status()), "ready")
        client.connect(30)
        before = totals()
        for number in range(6):
            blocks = [os.urandom(BLOCK_BYTES) for _ in range(8)]
            assert client.store([number] * 128, blocks, deadline_s=30).stored == 8
            assert client.fetch(client.lookup([number] * 128), deadline_s=30).tokens == 128
        eventually(lambda: copies() == 48 * (3 if tier == "strong" else 2), "replication")
        kernel, counted = (now - then for now, then in zip(totals(), before, strict=True))
    assert kernel >= 3 * 48 * BLOCK_BYTES
    assert counted == pytest.approx(kernel, rel=0.05)
