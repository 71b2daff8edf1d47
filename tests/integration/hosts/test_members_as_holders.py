"""Blocks and pins of host namespaces on the members, and plain gRPC clients in such namespaces."""

import secrets
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial

import grpc
import pytest

from kvorum.client import NamespacePolicy
from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.transport.rpc import namespace_ref
from kvorum.core.errors import KvorumError
from kvorum.core.keys import slot_of
from kvorum.node.control.auth import credentials
from kvorum.placement.cluster_file import ClusterFile
from kvorum.v1 import cache_pb2, cache_pb2_grpc, host_pb2, host_pb2_grpc
from kvorum.v1.context import request_context
from tests.integration.edge.test_edges import TOKENS
from tests.integration.hosts.fleet import (
    BLOCK_BYTES,
    MODEL,
    holders,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.support.prompts import TIMEOUT_S, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def two_shards(tmp_path_factory):
    directory = tmp_path_factory.mktemp("holders")
    with new_fleet(directory, ["--pinned-max=8MiB"], zones=2, shards=2, hosts=2) as fleet:
        yield fleet


@pytest.fixture
def fleet(two_shards):
    yield two_shards

    async def delete_all(admin):
        for namespace in await admin.namespaces():
            await admin.delete(namespace.name)

    two_shards.admin(delete_all, "alpha")
    eventually(lambda: not total(two_shards, "blocks"))


def total(fleet, field):
    return sum(getattr(one, field) for one in fleet.admin(lambda admin: admin.status()))


def pinned_copies(fleet):
    return total(fleet, "pinned_bytes") // BLOCK_BYTES


def stored_on_members(fleet, *prompts):
    """Return a host namespace whose blocks only the members have."""
    with fleet.client(fingerprint=MODEL, policy=NamespacePolicy(locality="spread")) as client:
        for prompt in prompts:
            store(client, prompt)
    fleet.admin(lambda x: x.update(client.namespace, NamespacePolicy(locality="host")), "alpha")
    return client.namespace


@contextmanager
def channel_to(fleet, member):
    pems = (fleet.tls_files[name].read_bytes() for name in ("ca", "key", "cert"))
    with grpc.secure_channel(member.address, grpc.ssl_channel_credentials(*pems)) as channel:
        yield channel


def plain_reads(fleet, namespace, prompt, *, pin=False):
    """Read from every member what it reports; return how many of them had each block."""
    common = {
        "context": request_context(b""),
        "namespace": namespace_ref(namespace, MODEL.digest()),
    }
    call = {"metadata": credentials(TOKENS["alpha"]), "timeout": TIMEOUT_S}
    counts = [0] * (len(prompt.tokens) // 128)
    for member in fleet.cluster.members:
        with channel_to(fleet, member) as channel:
            stub = cache_pb2_grpc.CacheServiceStub(channel)
            lookup = cache_pb2.LookupRequest(**common, token_ids=prompt.tokens, describe=True)
            found = {at: x for at, x in enumerate(stub.Lookup(lookup, **call).blocks) if not x.miss}
            if not found:
                continue
            blocks = [state.block for state in found.values()]
            stats = stub.Stat(cache_pb2.StatRequest(**common, blocks=blocks), **call).stats
            assert [stat.group for stat in stats] == [state.group for state in found.values()]
            if pin:
                stub.Pin(cache_pb2.PinRequest(**common, blocks=blocks), **call)
            for at, state in reversed(found.items()):
                items = [{"block": state.block, "group": state.group}]
                frames = stub.Get(cache_pb2.GetRequest(**common, items=items), **call)
                expected = prompt.kv[:, :, :, 128 * at : 128 * (at + 1)].tobytes()
                assert b"".join(frame.payload for frame in frames) == expected
                counts[at] += 1
    return counts


@pytest.mark.smoke
def test_a_host_pulls_from_the_members_and_the_next_one_from_that_host(fleet):
    prompt = prompt_of(256, 1)
    with fleet.engines(0, 1, namespace=stored_on_members(fleet, prompt)) as (first, second):
        assert {name[-1] for name in wait_found(first, prompt) if "kvorum" in name} == {"0", "1"}
        before = sum(fleet.member_counters("host_fill_bytes"))
        eventually(lambda: is_restored(first, prompt))
        eventually(lambda: set(holders(second, prompt)), holds={"host-0"}.__eq__)
        assert is_restored(second, prompt)
        assert sum(fleet.member_counters("host_fill_bytes")) - before == 256 * BLOCK_BYTES


@pytest.mark.parametrize("pin", [False, True])
def test_a_plain_grpc_client_reads_and_pins_an_engines_blocks(fleet, pin):
    prompt = prompt_of(50, 2)
    with fleet.engines(0, 1) as (writer, reader):
        store(writer, prompt)
        wait_found(reader, prompt)
        assert not total(fleet, "blocks")
        eventually(lambda: plain_reads(fleet, writer.namespace, prompt, pin=pin) == [2] * 50)
        assert pinned_copies(fleet) == 100 * pin
        assert writer.delete(prompt.tokens) == 50
        assert not any(plain_reads(fleet, writer.namespace, prompt))


@pytest.mark.parametrize("action", [host_pb2.HOST_ACTION_DELETE, host_pb2.HOST_ACTION_OVERWRITE])
def test_members_that_missed_a_change_do_not_offer_its_blocks_to_a_host(fleet, action):
    prompts = [prompt_of(1, 3, number) for number in range(12)]
    file, name = (
        ClusterFile.parse(fleet.cluster.cluster_file.read_text()),
        stored_on_members(fleet, *prompts),
    )
    with (
        fleet.engines(0, namespace=name) as (engine,),
        channel_to(fleet, fleet.cluster.members[0]) as channel,
    ):
        for prompt in prompts:
            wait_found(engine, prompt)
            key, clock = engine.stat(prompt.tokens)[0].key, int(time.time() * 1000) << 16
            change = {"action": action, "keys": key, "slot": slot_of(key), "clock": clock}
            request = host_pb2.LogChangesRequest(
                context=request_context(file.digest()),
                changes=[{"tenant": "alpha", "namespace": name, **change}],
                wait=True,
            )
            log_changes = host_pb2_grpc.DirectoryServiceStub(channel).LogChanges
            assert not log_changes(request, metadata=credentials(file.peer_token)).unconfirmed
            assert holders(engine, prompt) == []
    eventually(lambda: not total(fleet, "blocks"))


def test_a_pin_reaches_the_members_follows_an_overwrite_and_ends_from_any_host(fleet):
    prompt = prompt_of(40, 4)
    newer = prompt.other_kv(5, fingerprint=MODEL)
    with fleet.engines(0, 1) as (writer, other):
        store(writer, prompt)
        pinned = writer.pin(prompt.tokens)
        assert (pinned, pinned.single_copy) == (40, 0)
        assert (pinned_copies(fleet), fleet.status(0).pinned_bytes) == (80, 0)
        assert all(stat.pinned for one in (writer, other) for stat in one.stat(prompt.tokens))
        store(writer, newer, overwrite=True)

        def versions(client):
            return [(stat.group, stat.pinned) for stat in client.stat(prompt.tokens)]

        wanted = [(group, True) for group, _ in versions(writer)]
        eventually(lambda: versions(other) == wanted and pinned_copies(fleet) == 80)
        assert other.unpin(prompt.tokens) == 40
        assert (pinned_copies(fleet), fleet.status(0).pinned_bytes) == (0, 0)


def test_a_pin_outlasts_an_overwrite_of_its_start_on_another_host(fleet):
    prompt = prompt_of(8, 12)
    start = replace(prompt_of(2, 13), tokens=prompt.tokens[:256])
    with fleet.engines(0, 1) as (writer, other):
        store(writer, prompt)
        assert writer.pin(prompt.tokens) == 8
        store(other, start, overwrite=True)
        expected = replace(prompt, kv=prompt.kv.copy())
        expected.kv[:, :, :, :256] = start.kv
        eventually(lambda: is_restored(writer, expected))
        eventually(lambda: pinned_copies(fleet) == 16)


def test_concurrent_pins_beyond_the_members_share_of_the_arena_are_all_written(fleet):
    prompts = [prompt_of(16, 7, number) for number in range(30)]
    with fleet.engines(0) as (engine,), ThreadPoolExecutor(15) as pool:

        def pin(prompt):
            store(engine, prompt)
            return engine.pin(prompt.tokens)

        assert list(pool.map(pin, prompts)) == [16] * 30
        assert all(stat.pinned for x in prompts for stat in engine.stat(x.tokens))
        eventually(lambda: sum(fleet.member_counters("cold_records")) == 2 * 30 * 16)


def test_an_edge_serves_hosts_in_place_of_the_members(fleet):
    prompt = prompt_of(40, 8)
    edge = fleet.cluster.add_edge()
    try:
        fleet.offload(1.0)
        with fleet.engines(0, 1, namespace=stored_on_members(fleet, prompt)) as (first, second):
            eventually(lambda: is_restored(first, prompt))
            assert first.pin(prompt.tokens) == 40
            eventually(lambda: fleet.edges()[0].status.blocks == 40)
            fleet.cluster.kill("host-0")
            before = fleet.member_counters("host_fill_bytes")
            eventually(lambda: is_restored(second, prompt))
            assert fleet.member_counters("host_fill_bytes") == before
            eventually(lambda: fleet.edges()[0].status.pinned_bytes == 40 * BLOCK_BYTES)
            fleet.cluster.restart("host-0")
    finally:
        fleet.offload(0.0)
        fleet.cluster.remove_edge(edge)


def test_pins_and_stores_without_a_host_survive_a_zone_and_the_loss_of_all_hosts(tmp_path):
    pinned, unpinned, hostless = (prompt_of(64, 9, number) for number in range(3))
    (tmp_path / "token").write_text(TOKENS["alpha"])
    value, buffer = secrets.token_bytes(BLOCK_BYTES), bytearray(BLOCK_BYTES)
    with new_fleet(tmp_path, hosts=1) as fleet:
        files = {f"tls_{name}": path for name, path in fleet.tls_files.items()}
        settings = ConnectorSettings(
            endpoints=fleet.cluster.endpoints, token_file=tmp_path / "token", **files
        )

        def keyed(host):
            model = keyed_fingerprint("model", "pages")
            return closing(KeyedStore(replace(settings, host=host), model, 256))

        with fleet.engines(0) as (engine,):
            store(engine, pinned)
            store(engine, unpinned)
            assert engine.pin(pinned.tokens) == 64
        fleet.cluster.kill("host-0")
        with fleet.engines(0, namespace=engine.namespace) as (engine,), keyed("host-0") as values:
            store(engine, hostless)
            assert values.put([Value(b"a", [memoryview(value)])]) == [True]
        eventually(lambda: total(fleet, "blocks") == 2 * 129)
        fleet.cluster.kill("kvorum-a-0")
        fleet.cluster.add_host("b")
        with fleet.engines(1, namespace=engine.namespace) as (engine,), keyed("host-1") as values:
            eventually(lambda: is_restored(engine, pinned) and is_restored(engine, hostless))
            assert holders(engine, pinned) == ["host-1"] * 64
            assert holders(engine, unpinned) == []
            eventually(lambda: values.exists([b"none", b"a"]) == [False, True])
            assert values.get([Value(b"a", [memoryview(buffer)])]) == [True]
            assert (buffer, fleet.status(1).blocks) == (value, 129)


def test_a_pin_is_refused_while_the_member_is_down_and_the_host_keeps_serving(tmp_path):
    prompt = prompt_of(16, 10)
    policy = NamespacePolicy(locality="host", host_lease_s=3_600)
    with (
        new_fleet(tmp_path, zones=1, hosts=1) as fleet,
        fleet.engines(0, policy=policy) as (engine,),
    ):
        store(engine, prompt)
        fleet.cluster.kill("kvorum-a-0")
        with pytest.raises(KvorumError):
            engine.pin(prompt.tokens)
        assert is_restored(engine, prompt)
        assert not fleet.status(0).pinned_bytes


def test_a_pinned_prefix_returns_from_the_members_drive_and_remote_store(tmp_path):
    prompt, drive, bucket = prompt_of(8, 11), tmp_path / "drive", tmp_path / "bucket"
    bucket.mkdir()
    flags = [f"--cold-dir={drive}", "--cold-max=256MiB", f"--cold-store=file://{bucket}"]
    with new_fleet(tmp_path, flags, zones=1, hosts=1) as fleet:
        with fleet.engines(0) as (engine,):
            store(engine, prompt)
            assert engine.pin(prompt.tokens) == 8
        eventually(lambda: not fleet.status(0).pinned_bytes)
        eventually(lambda: sum(path.is_file() for path in bucket.rglob("*")) >= 8)
        eventually((tmp_path / "state/kvorum-a-0/held.slots").exists)
        for has_drive in (True, False):
            fleet.cluster.kill("host-0")
            fleet.cluster.shut_down(["kvorum-a-0"])
            if not has_drive:
                shutil.rmtree(drive)
            fleet.cluster.restart("kvorum-a-0")
            fleet.cluster.restart("host-0")
            with fleet.engines(0, namespace=engine.namespace) as (engine,):
                eventually(partial(is_restored, engine, prompt))
                assert fleet.counter(0, "received_bytes") == 8 * BLOCK_BYTES
                assert pinned_copies(fleet) == 8 * has_drive
