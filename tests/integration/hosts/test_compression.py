"""Nodes compress an engine's opaque blocks, and every kind of reader gets the original bytes."""

from contextlib import closing

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.commands.status import command
from kvorum.client import NamespacePolicy
from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.fingerprint import opaque_fingerprint
from tests.integration.hosts.fleet import MIB, new_fleet
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

BLOCK_BYTES = 256 << 10
ENGINE = {
    "fingerprint": opaque_fingerprint("engine"),
    "policy": NamespacePolicy(codec="lossless", locality="auto"),
}


def bfloat16_blocks(seed, count):
    values = np.random.default_rng(seed).standard_normal((count, BLOCK_BYTES // 2), np.float32)
    return [block.tobytes() for block in (values.view(np.uint32) >> 16).astype("<u2")]


def tokens_of(seed, blocks):
    return np.random.default_rng(seed).integers(8, 50_000, 128 * blocks)


def fetch(client, seed, blocks):
    hit = client.lookup(tokens_of(seed, blocks), budget_s=TIMEOUT_S, lease_s=1)
    return list(map(bytes, client.fetch(hit).blocks))


def store_compressed(fleet, client, seed, blocks):
    before = fleet.counter(0, "warm_recoded_blocks")
    assert client.store(tokens_of(seed, blocks), bfloat16_blocks(seed, blocks))
    eventually(lambda: fleet.counter(0, "warm_recoded_blocks") >= before + blocks)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with new_fleet(tmp_path_factory.mktemp("fleet"), hosts=2, zones=1) as running:
        yield running


@pytest.mark.smoke
@pytest.mark.parametrize("transport", ["shm", "tcp", "grpc"])
@pytest.mark.parametrize("host", [0, 1])
def test_local_and_remote_hits_are_decoded_by_the_node(fleet, transport, host):
    with fleet.engines(0, host, transport=transport, **ENGINE) as (writer, reader):
        store_compressed(fleet, writer, 1, 20)
        sizes = [block.size_bytes for block in writer.stat(tokens_of(1, 20))]
        assert max(sizes) < BLOCK_BYTES / 1.45
        decoded = fleet.counter(0, "warm_decoded_blocks")
        eventually(lambda: reader.lookup(tokens_of(1, 20), lease_s=0).tokens == 20 * 128)
        assert fetch(reader, 1, 20) == bfloat16_blocks(1, 20)
        assert fleet.counter(0, "warm_decoded_blocks") == decoded + 20


def test_status_shows_the_saving_of_hosts(fleet):
    with fleet.engines(0, **ENGINE) as (client,):
        store_compressed(fleet, client, 2, 16)
        topology = client.topology()

        async def report(admin):
            return command.report(topology, await admin.status(), hosts=await admin.hosts())

        shown = eventually(lambda: fleet.admin(report), holds=lambda one: one["compression"])
    assert shown["compression"]["memory"]["ratio"] > 1
    assert any(table.title.startswith("Compression") for table in command.tables(shown))


def test_full_host_holds_more_and_loses_nothing_to_reads(tmp_path):
    arena_blocks, seeds = 64 * MIB // BLOCK_BYTES, range(110)
    with new_fleet(tmp_path, hosts=1, zones=1) as fleet, fleet.engines(0, **ENGINE) as (client,):
        for seed in seeds:
            store_compressed(fleet, client, seed, 4)
        held = fleet.status(0).blocks
        assert 1.35 * arena_blocks <= held < 4 * len(seeds)
        fetched = {seed: fetch(client, seed, 4) for seed in seeds}
    assert sum(map(len, fetched.values())) == held
    for seed, blocks in fetched.items():
        assert blocks == bfloat16_blocks(seed, 4)[: len(blocks)]


@pytest.mark.parametrize("dtype", ["torch.bfloat16", "torch.float8_e4m3fn"])
def test_members_compress_keyed_values_by_their_type_and_refill_each_other(dtype):
    blocks = bfloat16_blocks(3, 8)
    values = [Value(bytes([at]), [memoryview(block)]) for at, block in enumerate(blocks)]
    read = [value._replace(runs=[memoryview(bytearray(BLOCK_BYTES))]) for value in values]
    is_compressed = dtype == "torch.bfloat16"
    with LocalCluster(LocalSettings(zones=3 if is_compressed else 1, drain_s=0)) as cluster:
        options = {"endpoints": cluster.endpoints, "codec": "lossless"}
        lossless = ConnectorSettings.parse(options).with_dtype("torch.bfloat16")
        # An engine with KV of 8 bits cannot state the codec, but its namespace may have it.
        KeyedStore(lossless, keyed_fingerprint("engine", "pages"), 128).close()
        settings = ConnectorSettings.parse({"endpoints": cluster.endpoints}).with_dtype(dtype)
        with closing(KeyedStore(settings, keyed_fingerprint("engine", "pages"), 128)) as store:

            def counts(name):
                async def read_status():
                    async with settings.open_admin() as admin:
                        return await admin.status()

                nodes = store.client.run(read_status())
                return sum(
                    node.blocks if name == "blocks" else node.counters.get(name, 0)
                    for node in nodes
                )

            assert all(store.put(values))
            if is_compressed:
                eventually(lambda: counts("warm_recoded_blocks") == 2 * len(values))
                cluster.kill(name := cluster.members[0].name)
                cluster.restart(name)
                eventually(lambda: counts("blocks") == 2 * len(values))
            else:  # a block of another namespace shows that the encoder has had its turn
                other = keyed_fingerprint("other", "pages")
                with closing(KeyedStore(lossless, other, 128)) as second:
                    assert all(second.put(values[:1]))
                eventually(lambda: counts("warm_recoded_blocks"))
                assert counts("warm_recoded_blocks") == 1
            assert store.sizes([value.key for value in values]) == [BLOCK_BYTES] * len(values)
            eventually(lambda: all(store.get(read)))
    assert [bytes(value.runs[0]) for value in read] == blocks
