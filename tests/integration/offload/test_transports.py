"""One-sided reads from a real node over mutual TLS: with a tiny plug-in, its faults, and NIXL."""

from __future__ import annotations

import asyncio
import importlib
import importlib.util
import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import psutil
import pytest
import trustme

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin, Client, NamespacePolicy, Tls
from kvorum.client.transport.bulk import get
from kvorum.offload.transports import GROUP, Region
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.support.clusters import pid_of
from tests.integration.support.plugins import install
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, TENSORS, draw_bytes, draw_tokens

pytestmark = pytest.mark.slow

PROMPT = Prompt.draw(5, 1)
ONE_NODE = LocalSettings(zones=1, memory_bytes=64 << 20, drain_s=0)
TENANTS = {"red": "r" * 32, "blue": "b" * 32}


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    """The plug-in's module, installed as `tiny`."""
    points, source = {"tiny": "tiny_transport:TinyTransport"}, Path(__file__).with_name("plugin")
    with pytest.MonkeyPatch.context() as patch:
        install({GROUP: points}, tmp_path_factory.mktemp("site"), patch, source)
        yield importlib.import_module("tiny_transport")


class Node:
    """A running node, and clients of it that do not use shared memory."""

    def __init__(self, cluster, tls):
        self.cluster, self.tls = cluster, tls

    def client(self, transport, *, stall_s=TIMEOUT_S, **more):
        settings = replace(
            NO_HEDGING, transport="tcp", one_sided_transport=transport, stall_s=stall_s
        )
        arguments = {"namespace": "n", "fingerprint": TENSORS, "zone": "a", **more}
        return Client(self.cluster.endpoints, tls=self.tls, settings=settings, **arguments)


@contextmanager
def running(directory, transport, tenants=(), **flags):
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1", "kvorum-a-0")
    pems = {
        "ca": authority.cert_pem,
        "cert": issued.cert_chain_pems[0],
        "key": issued.private_key_pem,
    }
    for name, pem in pems.items():
        pem.write_to_path(directory / name)
        flags[f"tls-{name}"] = str(directory / name)
    flags["one-sided-transport"] = transport
    with LocalCluster(replace(ONE_NODE, node_flags=flags, tenants=dict(tenants))) as cluster:
        yield Node(cluster, Tls(**{name: pem.bytes() for name, pem in pems.items()}))


@pytest.fixture(scope="module")
def node(tiny, tmp_path_factory):
    del tiny
    with running(tmp_path_factory.mktemp("node"), "tiny") as node:
        yield node


def carriers(client, prompt=PROMPT):
    """Fetch the whole prompt, compare it, and return the transports that carried bytes."""
    before = Counter(client.stats.fetched_bytes_by_transport)
    fetched = load(client, prompt.tokens)
    assert fetched.tokens == len(prompt.tokens)
    assert same_kv(fetched, prompt)
    return set(client.stats.fetched_bytes_by_transport - before)


def connect(client, transport):
    """Store the prompt and wait until the transport delivers it."""
    store(client, PROMPT)
    eventually(lambda: carriers(client) == {transport}, f"a fetch uses {transport}")


def check_reads(node, transport):
    """Read layers, encoded blocks, and blocks that are larger than the transport's buffer."""
    with node.client(transport) as client:
        connect(client, transport)
        hit = client.lookup(PROMPT.tokens, budget_s=TIMEOUT_S)
        assert client.fetch(hit, layers=(1, 2)).kv.tobytes() == PROMPT.kv[1:].tobytes()
    with node.client(transport, namespace="coded", policy=NamespacePolicy(codec="lossless")) as one:
        connect(one, transport)
    with node.client(transport, namespace="large", fingerprint=OPAQUE) as client:
        tokens, blocks = draw_tokens(48, 2), [draw_bytes(size, 3) for size in (9, 5 << 20, 70_001)]
        assert client.store(tokens, blocks, deadline_s=TIMEOUT_S).stored == 3

        def is_read():
            assert list(map(bytes, load(client, tokens).blocks)) == blocks
            return client.stats.fetched_bytes_by_transport[transport] >= sum(map(len, blocks))

        eventually(is_read, "the large blocks are read one-sidedly")
        eventually(lambda: not client.status()[0].counters["bulk_views"], "views are released")


def test_a_plugin_carries_fetches(node):
    check_reads(node, "tiny")


@pytest.mark.parametrize("transport", ["", "nixl"])
def test_a_client_without_the_nodes_transport_uses_get(node, transport):
    with node.client(transport) as client:
        connect(client, "tcp")
        assert carriers(client) == {"tcp"}


def fail(_):
    raise OSError("link down")


def truncate(data):
    return data[1:]


def flip(data):
    data[len(data) // 2] ^= 1
    return data


@pytest.mark.parametrize("fault", [fail, flip, truncate, lambda _: None])
def test_a_faulty_plugin_is_replaced_by_get(node, tiny, monkeypatch, caplog, fault):
    faults = []

    def after_read(region, data):
        faults.append(region)
        return fault(data) if region is Region.ARENA else data

    with node.client("tiny") as client:
        connect(client, "tiny")
        monkeypatch.setattr(tiny, "after_read", after_read)
        assert "tcp" in carriers(client)
        seen = len(faults)
        assert carriers(client) == {"tcp"}
        assert len(faults) == seen > 0
        assert client.stats.corrupt_blocks == client.stats.failovers == 0
        assert ("wrong bytes" in caplog.text) == (fault is flip)


def test_a_hung_read_is_abandoned_and_its_late_write_reaches_no_caller(node, tiny, monkeypatch):
    resume, written = threading.Event(), threading.Event()

    def hang(_, data):
        resume.wait(60)
        data[:] = bytes(len(data))
        written.set()
        return data

    with node.client("tiny", stall_s=4.0) as client:
        connect(client, "tiny")
        monkeypatch.setattr(tiny, "after_read", hang)
        into, hit = np.empty_like(PROMPT.kv), client.lookup(PROMPT.tokens, budget_s=TIMEOUT_S)
        assert client.fetch(hit, into=into, deadline_s=TIMEOUT_S).tokens == len(PROMPT.tokens)
        resume.set()
        assert written.wait(TIMEOUT_S)
        assert into.tobytes() == PROMPT.kv.tobytes()


def test_bytes_read_under_an_expired_lease_are_fetched_again(node, tiny, monkeypatch):
    with node.client("tiny") as client:
        connect(client, "tiny")

        def expiries():
            return client.status()[0].counters["bulk_lease_expiries"]

        def wait_for_expiry(region, data):
            if region is Region.ARENA:
                eventually(lambda: expiries() > before, "the lease expires")
            return data

        eventually(lambda: not client.status()[0].counters["bulk_views"], "views are released")
        before = expiries()
        with monkeypatch.context() as patch:
            patch.setattr(get, "VIEW_MS", 1)
            patch.setattr(tiny, "after_read", wait_for_expiry)
            assert carriers(client) == {"tcp"}
        assert carriers(client) == {"tiny"}


@pytest.mark.usefixtures("tiny")
def test_a_second_tenant_ends_one_sided_reads(tmp_path):
    async def add_tenant(node):
        token = ClusterFile.parse(node.cluster.cluster_file.read_text()).admin_token
        async with AsyncAdmin(node.cluster.endpoints, token=token, tls=node.tls) as admin:
            await admin.credentials.add_tenant("blue")

    with (
        running(tmp_path, "tiny", {"red": TENANTS["red"]}) as node,
        node.client("tiny", token=TENANTS["red"]) as client,
    ):
        connect(client, "tiny")
        asyncio.run(add_tenant(node))
        eventually(lambda: not client.status()[0].counters["bulk_one_sided"], "the offer ends")
        assert carriers(client) == {"tcp"}


@pytest.mark.usefixtures("tiny")
@pytest.mark.parametrize(
    ("transport", "shares", "carrier"),
    [("tiny", "false", "tcp"), ("tiny", "true", "tiny"), ("not-installed", "true", "tcp")],
)
def test_a_node_offers_only_a_working_and_permitted_transport(tmp_path, transport, shares, carrier):
    flags = {"share-arena-across-tenants": shares}
    with (
        running(tmp_path, transport, TENANTS, **flags) as node,
        node.client(transport, token=TENANTS["red"]) as client,
    ):
        connect(client, carrier)
        assert client.status()[0].counters["bulk_one_sided"] == (carrier == "tiny")
        log = node.cluster.process("kvorum-a-0").log.read_text()
        assert ("one-sided reads are on" in log) == (carrier == "tiny")


@pytest.mark.smoke
@pytest.mark.skipif(not importlib.util.find_spec("nixl_cu12"), reason="needs the extra nixl")
def test_nixl_carries_fetches_over_tcp_on_loopback(tmp_path, monkeypatch):
    for name in ("UCX_TLS", "UCX_NET_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    with running(tmp_path, "nixl") as node:
        check_reads(node, "nixl")
        (data_process,) = psutil.Process(pid_of(node.cluster, "kvorum-a-0")).children()
        listeners = [one.laddr for one in data_process.net_connections() if one.status == "LISTEN"]
        assert [address.ip for address in listeners] == ["127.0.0.1"] * 2  # bulk and UCX

        # The node pauses during a read. It must survive that, and the fetch must end with GET.
        reader = importlib.import_module("kvorum.offload.transports.nixl").NixlReader
        read, close, closed = reader.read, reader.close, threading.Event()

        def read_from_paused_node(self, region, ranges, _):
            data_process.suspend()
            eventually(lambda: data_process.status() == psutil.STATUS_STOPPED, "the node pauses")
            threading.Timer(0.3, data_process.resume).start()
            return read(self, region, ranges, 0.0)

        with node.client("nixl", namespace="large", fingerprint=OPAQUE) as client:
            tokens = draw_tokens(48, 2)
            eventually(
                lambda: load(client, tokens) and client.stats.fetched_bytes_by_transport["nixl"],
                "a fetch uses nixl",
            )
            monkeypatch.setattr(reader, "read", read_from_paused_node)
            monkeypatch.setattr(reader, "close", lambda self: (close(self), closed.set()))
            assert load(client, tokens).tokens == 48
            assert closed.wait(TIMEOUT_S)
            assert load(client, tokens).tokens == 48
