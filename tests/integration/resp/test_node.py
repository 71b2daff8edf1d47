"""Nodes in this process: the setting, TLS, timeouts, damaged memory and a slow refill."""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import asynccontextmanager

import pytest
import trustme

from kvorum.client import AsyncAdmin
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.config import load_config
from kvorum.node.member.resp import buffers, session
from kvorum.tools.local.ports import LOOPBACK, free_ports, taken_ports
from tests.integration.node.rig import local_file, running
from tests.integration.resp.support import MIB, Wire, client, in_ci, port_of, request
from tests.integration.support.settling import eventually


@asynccontextmanager
async def serving(file=None, **settings):
    (port,) = free_ports(1)
    async with running(file or local_file(), resp_port=str(port), **settings) as [node]:
        yield node, f"{LOOPBACK}:{port}"


@pytest.mark.parametrize("toml", ["resp_port = 6379", 'resp_port = "6379"'])
def test_the_port_is_a_number_or_its_text(toml):
    assert load_config({"name": "n"}, {}, toml).resp_port == "6379"
    assert load_config({"name": "n"}).resp_port == "off"


@pytest.mark.parametrize("port", ["0", "65536", "on", "", "127.0.0.1:6379", True, -1])
def test_other_ports_are_refused(port):
    with pytest.raises(InvalidArgumentError, match="field: resp_port"):
        load_config({"name": "n", "resp_port": port})


@in_ci
async def test_the_automatic_port_follows_the_grpc_port_and_a_taken_one_is_an_error(monkeypatch):
    file, (port,) = local_file(), free_ports(1)
    # The real offset leads to a port that may belong to another test process.
    offset = port - port_of(file.map.members[0].address)
    monkeypatch.setattr("kvorum.node.member.resp.server.PORT_OFFSET", offset)
    async with running(file):
        assert not taken_ports([port])
    async with running(file, resp_port="auto", incarnation=2_000):
        assert taken_ports([port])
    with socket.create_server((LOOPBACK, port)), pytest.RaisesGroup(UnavailableError):
        async with running(file, resp_port=str(port), incarnation=3_000):
            pass


@in_ci
async def test_tls_needs_a_client_certificate_and_follows_a_renewal(tmp_path):
    ca, paths = trustme.CA(), {name: tmp_path / f"{name}.pem" for name in ("ca", "cert", "key")}
    ca.cert_pem.write_to_path(paths["ca"])

    def issue():
        leaf = ca.issue_cert(LOOPBACK, "kvorum-a-0")
        leaf.private_key_pem.write_to_path(paths["key"])
        leaf.cert_chain_pems[0].write_to_path(paths["cert"])
        return ssl.PEM_cert_to_DER_cert(paths["cert"].read_text())

    def context(issuer):
        made = ssl.create_default_context(cafile=paths["ca"])
        if issuer is not None:
            issuer.issue_cert("worker").configure_cert(made)
        return made

    def served_certificate():
        with Wire(endpoint, context(ca)) as wire:
            return wire.socket.getpeercert(binary_form=True)

    def use():
        files = {
            "ssl_ca_certs": paths["ca"],
            "ssl_certfile": paths["cert"],
            "ssl_keyfile": paths["key"],
        }
        with client(endpoint, ssl=True, **files) as secure:
            value = bytes(range(256)) * (12 << 10)
            assert secure.set("k", value)
            for refused in (None, context(None), context(trustme.CA())):
                with (
                    pytest.raises((ConnectionError, ssl.SSLError)),
                    Wire(endpoint, refused) as wire,
                ):
                    wire.call("PING")
            renewed = issue()
            eventually(lambda: served_certificate() == renewed, "the new certificate is served")
            assert secure.get("k") == value

    issue()
    async with serving(**{f"tls_{name}": str(path) for name, path in paths.items()}) as (
        _,
        endpoint,
    ):
        await asyncio.to_thread(use)


@in_ci
async def test_clients_that_stall_are_disconnected(monkeypatch):
    def use():
        with Wire(endpoint) as wire:
            assert wire.call("SET", "k", bytes(3 * MIB)) == "OK"
            monkeypatch.setattr(session, "RECEIVE_S_MAX", 0.1)
            wire.socket.sendall(request("SET", "k", bytes(MIB))[:-9])
            assert wire.is_closed()
        with Wire(endpoint) as wire:
            monkeypatch.setattr(buffers, "SEND_S_MAX", 1.0)
            wire.socket.sendall(request("GET", "k") * 1_000)
            eventually(lambda: stats.reads["hit"] > 0 and stats.connections == 0, "it is closed")
            assert stats.sent_bytes < buffers.UNSENT_BYTES_MAX + 32 * MIB
        budgets = node._workers["resp"]._shared.budgets
        assert budgets.requests.used_bytes == budgets.replies.used_bytes == 0
        monkeypatch.setattr(session, "AUTHENTICATION_S_MAX", 0.1)
        monkeypatch.setattr(node._authenticator, "_callers", {})  # no tenant without a token
        with Wire(endpoint) as wire:
            assert wire.is_closed()

    async with serving() as (node, endpoint):
        stats = node._admission.stats.resp
        await asyncio.to_thread(use)


@in_ci
async def test_a_damaged_key_or_value_is_a_miss():
    def damage(marker):
        arena = node._arena.view(0, node._config.capacity_bytes)
        arena[bytes(arena).index(marker) - 1] ^= 1

    def use():
        with Wire(endpoint) as wire:
            large = bytes(2 * MIB) + b"large value"
            assert wire.call("MSET", "a", "a small value", "b", large, "the key", "v") == "OK"
            for marker in (b"small value", b"large value", b"the key"):  # the last hits the expiry
                damage(marker)
            assert wire.call("EXPIRE", "a", 1_000) == 1
            assert wire.call("MGET", "a", "b", "the key") == [None] * 3
            assert wire.call("DBSIZE") == 0

    async with serving() as (node, endpoint):
        await asyncio.to_thread(use)


@in_ci
async def test_keys_in_the_cold_tier_are_found_although_they_do_not_fit_at_once(tmp_path):
    def use():
        with Wire(endpoint) as wire:
            values = {}

            def write_another():
                key = b"%04d" % len(values)
                values[key] = key * (MIB // 2)
                assert wire.call("SET", key, values[key]) == "OK"
                return wire.call("DBSIZE") >= 28

            eventually(write_another, "the cold tier has keys")
            keys = wire.scan()
            found = zip(keys, wire.call("MGET", *keys), strict=True)
            assert sum(value == values[key] for key, value in found) >= 20  # the arena holds 7

    async with serving(cold_dir=str(tmp_path), cold_max=256 * MIB) as (_, endpoint):
        await asyncio.to_thread(use)


@pytest.mark.slow
async def test_a_restarted_node_leaves_its_keys_to_the_next_replica_until_it_is_refilled():
    def call(*words):
        with Wire(endpoint) as wire:
            return wire.call(*words)

    def is_replicated():
        backlog = len(first._replicator.streams["kvorum-a-0"].queue)
        return not backlog and not node.health.refill.pending

    file, value, keys = local_file(zones=2), bytes(50_000), range(40)
    async with serving(file, repair_max=50_000) as (node, endpoint):
        async with running(file, ["kvorum-b-0"]) as [first]:
            await asyncio.to_thread(eventually, lambda: call("SET", 0, 0) == "OK", "a leader")
            pairs = (word for key in keys for word in (key, value))
            assert await asyncio.to_thread(call, "MSET", *pairs) == "OK"
            # The stop is not graceful, so the other node must have everything before it.
            await asyncio.to_thread(eventually, is_replicated, "replication has caught up")
        async with running(file, ["kvorum-b-0"], incarnation=2_000) as [restarted]:
            for _ in range(20):
                assert await asyncio.to_thread(call, "EXISTS", *keys) == len(keys)
                await asyncio.sleep(0.1)
            assert restarted._driver.records()


@in_ci
async def test_only_a_set_creates_a_deleted_database_again():
    async with serving() as (node, endpoint), AsyncAdmin(node.address) as admin:

        def call(*words):
            with Wire(endpoint) as wire:
                return wire.call(*words)

        missing = await asyncio.to_thread(call, "GET", "key")
        await asyncio.to_thread(call, "SET", "key", "value")
        assert await admin.delete("resp-0")
        assert await asyncio.to_thread(call, "GET", "key") == missing
        for command in ("DEL", "EXISTS", "TTL"):
            await asyncio.to_thread(call, command, "key")
        assert not await admin.namespaces()
        await asyncio.to_thread(call, "SET", "key", "value")
        assert await asyncio.to_thread(call, "GET", "key") != missing
