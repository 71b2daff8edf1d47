"""Large strong-tier stores on real nodes, whose data processes move the payload."""

import os
import random
import time
from contextlib import contextmanager
from dataclasses import replace

import psutil
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.core.errors import KvorumError, QuotaError
from kvorum.tools.bench.certificates import Certificates
from tests.integration.support.release import extract_release
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

MIB = 1 << 20
SIZES = [3 * MIB + 1, 2 * MIB - 7, 16 * MIB, 5 * MIB, 70_000, 9 * MIB]


def prompt(seed):
    draw = random.Random(seed)
    return [seed] * OPAQUE.block_tokens * len(SIZES), [draw.randbytes(size) for size in SIZES]


def cluster_in(directory, **settings):
    return LocalCluster(
        LocalSettings(memory_bytes=64 * MIB, directory=directory / "nodes", drain_s=0, **settings)
    )


@contextmanager
def connected(cluster, zone="a", transport="tcp", fingerprint=OPAQUE, quota_bytes=0, **options):
    """Yield a client after some small stores, during which the bulk sessions open."""
    with Client(
        cluster.endpoints,
        namespace=options.pop("namespace", "strong"),
        fingerprint=fingerprint,
        policy=NamespacePolicy(tier="strong", quota_bytes=quota_bytes),
        zone=zone,
        settings=ClientSettings(transport=transport, lookup_budget_s=20, stall_s=10),
        **options,
    ) as client:
        client.connect(60)
        for _ in range(5):
            eventually(lambda: client.store([0] * OPAQUE.block_tokens, [b"x"], overwrite=True))
        yield client


def read(client, tokens):
    return [bytes(block) for block in client.fetch(client.lookup(tokens), deadline_s=60).blocks]


def wait_replicated(client):
    def is_replicated():
        counters = [node.counters for node in client.status()]
        lacking = [one.get("strong_under_replicated") for one in counters]
        return lacking == [0, 0, 0] and len({one["strong_blocks"] for one in counters}) == 1

    eventually(is_replicated, tolerate=KvorumError)


def control_io(cluster):
    """Return the bytes that the control processes have passed to `read` and `write` calls."""
    counters = [psutil.Process(cluster.process(m.name).pid).io_counters() for m in cluster.members]
    return sum(one.read_chars + one.write_chars for one in counters)


@pytest.mark.parametrize("transport", ["tls", "auto"])
def test_payload_bypasses_the_control_processes_and_survives_a_kill(tmp_path, transport):
    certificates = Certificates(tmp_path) if transport == "tls" else None
    options = {"tls": certificates.tls} if certificates else {"transport": transport}
    with cluster_in(tmp_path, node_flags=certificates.flags if certificates else {}) as cluster:
        with connected(cluster, **options) as client:
            for seed in range(1, 20):  # the first may precede the bulk sessions
                (tokens, blocks), before = prompt(seed), control_io(cluster)
                assert client.store(tokens[: OPAQUE.block_tokens], blocks[:1]).stored == 1
                assert client.store(tokens, blocks).stored == len(blocks) - 1
                wait_replicated(client)
                if control_io(cluster) - before < MIB:
                    break
            else:
                pytest.fail("the control processes moved the payload of every store")
            assert client.store(tokens, blocks).already_stored == len(blocks)
        for member in cluster.members:
            cluster.kill(member.name)
        for member in cluster.members:
            cluster.process(member.name).start()
        for member in cluster.members:  # until its store is open, a node reads from other zones
            cluster.process(member.name).wait_ready(time.monotonic() + 60)
        for zone in "abc":
            with connected(cluster, zone, **options) as client:
                assert read(client, tokens) == blocks
                assert not any(node.counters.get("strong_remote_bytes") for node in client.status())


def test_repair_pulls_large_payloads_and_skips_a_corrupt_copy(tmp_path):
    tokens, blocks = prompt(1)
    with cluster_in(tmp_path) as cluster, connected(cluster) as client:
        cluster.kill("kvorum-c-0")
        assert client.store(tokens, blocks).zones == ("a", "b")
        (segment,) = tmp_path.glob("**/kvorum-a-0/payload/*.seg")
        with segment.open("r+b") as file:
            os.pwrite(file.fileno(), bytes(64), file.read().index(blocks[1][:64]))
        cluster.restart("kvorum-c-0")
        wait_replicated(client)
        written = psutil.Process(cluster.process("kvorum-c-0").pid).io_counters().write_chars
        assert written < sum(SIZES) / 4
        content = max(tmp_path.glob("**/kvorum-c-0/payload/*.seg")).read_bytes()
        assert all(block in content for block in blocks)


def test_a_node_with_a_full_store_still_coordinates(tmp_path):
    def wrap(name, command):
        return [*command, f"--payload-max={MIB}"] if name == "kvorum-a-0" else command

    tokens, blocks = prompt(1)
    with cluster_in(tmp_path, wrap=wrap) as cluster, connected(cluster) as client:
        failovers = client.stats.failovers
        assert client.store(tokens, blocks).stored == len(blocks)
        assert client.stats.failovers == failovers
        assert read(client, tokens) == blocks


def test_a_peer_without_a_bulk_plane_gets_the_payload_in_messages(tmp_path):
    def wrap(name, command):
        return [*command, "--bulk=false"] if name == "kvorum-b-0" else command

    with cluster_in(tmp_path, wrap=wrap) as cluster:
        cluster.kill("kvorum-c-0")
        tokens, blocks = prompt(1)
        with connected(cluster) as client:
            assert client.store(tokens, blocks).zones == ("a", "b")
        with connected(cluster, "b") as client:
            assert read(client, tokens) == blocks


def test_a_peer_of_the_last_release_completes_the_quorum_and_serves_a_repair(tmp_path):
    path = extract_release(tmp_path)

    def wrap(name, command):
        return ["env", f"PYTHONPATH={path}", *command] if name == "kvorum-a-0" else command

    tokens, blocks = prompt(1)
    with cluster_in(tmp_path, wrap=wrap) as cluster:
        cluster.kill("kvorum-c-0")
        with connected(cluster, "b") as client:
            assert client.store(tokens, blocks).zones == ("a", "b")
        cluster.kill("kvorum-b-0")
        cluster.restart("kvorum-c-0")
        with connected(cluster, "c") as client:
            eventually(lambda: client.status()[2].counters["strong_payloads_fetched"] >= len(SIZES))
            assert read(client, tokens) == blocks


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """For the tests without faults. They come last, so that it does not run beside the others."""
    with cluster_in(tmp_path_factory.mktemp("shared")) as cluster:
        yield cluster


def test_a_quota_keeps_the_beginning_of_a_prompt(shared):
    tokens, blocks = [1] * OPAQUE.block_tokens * 10, [bytes(16 * MIB)] * 10
    with connected(shared, quota_bytes=100 * MIB) as client:
        errors = [
            block.error and type(block.error) for block in client.store(tokens, blocks).blocks
        ]
        assert errors == [None] * 6 + [QuotaError] * 4


def test_the_parts_of_two_ranks_form_one_block(shared):
    (tokens, first), (_, second) = prompt(1), prompt(2)
    options = {"fingerprint": replace(OPAQUE, tp_size=2), "writer": "engine", "namespace": "ranks"}
    with (
        connected(shared, part=0, **options) as rank_0,
        connected(shared, part=1, **options) as rank_1,
    ):
        assert rank_0.store(tokens, first).staged == len(SIZES)
        assert rank_1.store(tokens, second).stored == len(SIZES)
        assert (read(rank_0, tokens), read(rank_1, tokens)) == (first, second)
