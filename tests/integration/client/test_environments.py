"""Entering a client, several tenants on one host, proxy variables and reduced Python builds."""

import ctypes
import itertools
import os
import select
import socket
import ssl
from collections import Counter
from dataclasses import replace

import pytest
import trustme

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient, Client, ClientSettings, NamespacePolicy, Tier, Tls
from kvorum.node.bulk.connections import listeners
from kvorum.node.runtime.arena import Arena
from kvorum.system.tls_files import TlsMaterial
from kvorum.wire.connections import endpoints
from kvorum.wire.stream import PythonStream, open_stream, tls_context
from tests.integration.support.reduced_python import remove_missing_names
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, draw_bytes, draw_tokens

pytestmark = pytest.mark.slow

SMALL = LocalSettings(zones=1, memory_bytes=16 << 20, drain_s=1)
OPTIONS = {"namespace": "n", "fingerprint": OPAQUE}
TOKENS = {"alpha": "alpha-token-0123456789", "beta": "beta-token-0123456789"}


def store_and_view(client):
    """Return whether the block came back in shared memory."""
    client.connect(30)
    assert client.store(range(16), [b"block"])
    with client.view(client.lookup(range(16), budget_s=30)) as view:
        assert bytes(view.blocks[0]) == b"block"
        return view.shared


@pytest.fixture
def tls(tmp_path):
    """Write `ca`, `cert` and `key`; the CA bundle has a non-ASCII comment."""
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1", "kvorum-a-0", "kvorum-b-0")
    files = {
        "ca": "# Zürich\n".encode() + authority.cert_pem.bytes(),
        "cert": issued.cert_chain_pems[0].bytes(),
        "key": issued.private_key_pem.bytes(),
    }
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    return Tls(**files)


async def test_entering_waits_for_the_connection(cluster):
    settings = ClientSettings(connect_wait_s=60)
    async with AsyncClient(cluster.endpoints, settings=settings, **OPTIONS) as client:
        assert client.operations.meta is not None


@pytest.mark.parametrize("silent", [False, True])
def test_entering_does_not_raise_for_a_dead_cluster(silent):
    with socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))
        if silent:
            dead.listen()
        with Client(f"127.0.0.1:{dead.getsockname()[1]}", **OPTIONS) as client:
            assert not client.lookup(range(16))


@pytest.mark.parametrize(
    ("tenants", "flags", "shared"),
    [
        (TOKENS, {}, False),
        (TOKENS, {"share-arena-across-tenants": "true"}, True),
        ({"alpha": TOKENS["alpha"]}, {}, True),
    ],
)
def test_an_arena_of_several_tenants_is_shared_only_by_opt_in(tenants, flags, shared):
    with (
        LocalCluster(replace(SMALL, tenants=tenants, node_flags=flags)) as cluster,
        Client(cluster.endpoints, token=TOKENS["alpha"], **OPTIONS) as client,
    ):
        assert store_and_view(client) == shared


def test_strong_stores_work_without_shared_memory():
    policy = NamespacePolicy(tier=Tier.STRONG)
    with (
        LocalCluster(replace(SMALL, zones=3, tenants=TOKENS)) as cluster,
        Client(cluster.endpoints, token=TOKENS["alpha"], policy=policy, **OPTIONS) as client,
    ):
        assert not store_and_view(client)


def test_proxy_variables_are_ignored(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        for name in "https_proxy", "http_proxy", "grpc_proxy":
            monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.getsockname()[1]}")
        monkeypatch.setenv("no_grpc_proxy", "")
        with (
            LocalCluster(replace(SMALL, zones=3)) as cluster,
            Client(cluster.endpoints, **OPTIONS) as client,
        ):
            store_and_view(client)
        assert not select.select([proxy], [], [], 0)[0]


@pytest.mark.parametrize(
    "encrypted", [False, pytest.param(True, marks=pytest.mark.smoke)], ids=["plain", "tls"]
)
def test_payload_takes_each_bulk_transport_on_a_reduced_python(
    monkeypatch, tmp_path, tls, encrypted
):
    """A broken transport falls back to gRPC, so the right bytes alone would not show it."""
    remove_missing_names(monkeypatch, tmp_path)
    flags = {f"tls-{name}": str(tmp_path / name) for name in ("ca", "cert", "key") if encrypted}
    options = {"zone": "a", "tls": tls if encrypted else None, **OPTIONS}
    block = draw_bytes(5 << 20, 1)
    seeds = itertools.count()

    def transports_of_a_new_block(client):
        tokens = draw_tokens(16, next(seeds))
        before = Counter(client.stats.stored_bytes_by_transport)
        assert client.store(tokens, [block])
        stored = Counter(client.stats.stored_bytes_by_transport) - before
        fetched = client.fetch(client.lookup(tokens, budget_s=30))
        assert bytes(fetched.blocks[0]) == block
        return {*stored, *fetched.bytes_by_transport}

    def check(client, transport):
        def peer_has_pulled():
            transports_of_a_new_block(client)
            return client.status()[0].counters["bulk_call_bytes_out"] >= len(block)

        client.connect(30)
        # Clients and peers use gRPC until their bulk connections are open.
        eventually(
            lambda: transports_of_a_new_block(client),
            transport,
            holds=lambda used: used == {transport},
        )
        eventually(peer_has_pulled, "a second copy over the bulk plane")

    with LocalCluster(replace(SMALL, zones=2, memory_bytes=128 << 20, node_flags=flags)) as cluster:
        # TLS covers only TCP.
        for transport in ["tcp"] if encrypted else ["tcp", "unix", "shm"]:
            settings = ClientSettings(transport=transport)
            with Client(cluster.endpoints, settings=settings, **options) as client:
                check(client, transport)


def test_the_limit_on_unsent_bytes_is_set_or_skipped(monkeypatch):
    linux_option, unknown_option = 25, 9_999
    with socket.socket() as sock:
        listeners.limit_unsent_bytes(sock, 4_096)
        monkeypatch.setattr(listeners, "_TCP_NOTSENT_LOWAT", unknown_option)
        listeners.limit_unsent_bytes(sock, 8_192)
        assert sock.getsockopt(socket.IPPROTO_TCP, linux_option) == 4_096


def test_an_arena_is_sealed_without_os_memfd_create(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    arena = Arena(4096)
    assert arena.seal()
    assert not os.get_inheritable(arena.file)
    with pytest.raises(PermissionError):
        os.write(arena.file, b"x")
    arena.close()


def test_tls_needs_no_memory_file_strict_ca_or_openssl_3(monkeypatch, tls):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: object())
    monkeypatch.delattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", raising=False)
    context = tls.current().context()
    assert context.check_hostname
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    tls_context(tls.current(), server_side=True)
    PythonStream(socket.socket(), context, "localhost").close()


def test_a_failed_bulk_handshake_is_logged_once(monkeypatch, tmp_path, tls, caplog):
    stranger = TlsMaterial(ca=trustme.CA().cert_pem.bytes())
    monkeypatch.setattr(
        endpoints, "open_stream", lambda sock, _, name: open_stream(sock, stranger, name)
    )
    flags = {f"tls-{name}": str(tmp_path / name) for name in ("ca", "cert", "key")}
    settings = ClientSettings(transport="tcp")
    with (
        LocalCluster(replace(SMALL, node_flags=flags)) as cluster,
        Client(cluster.endpoints, tls=tls, settings=settings, **OPTIONS) as client,
    ):
        store_and_view(client)
    assert caplog.text.count("certificate verify failed") == 1
