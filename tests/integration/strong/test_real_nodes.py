"""The strong tier on real nodes: three processes with their disks, and the public API alone."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import (
    AsyncAdmin,
    AsyncClient,
    Client,
    ClientSettings,
    NamedValues,
    NamespacePolicy,
    StoreResult,
)
from kvorum.client.history.check import check
from kvorum.client.history.files import read_histories
from kvorum.core.errors import KvorumError
from tests.integration.operations.test_membership import administer
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

POLICY: Final = NamespacePolicy(tier="strong")
TIMEOUT_S: Final = 60.0
TOKENS: Final = OPAQUE.block_tokens
SIZE: Final = 200_000

# A group may be without a leader for a while.
retry = partial(eventually, tolerate=KvorumError, poll_s=0.1)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Three zones of one node each."""
    settings = LocalSettings(memory_bytes=64 << 20, directory=tmp_path, drain_s=1.0)
    with LocalCluster(settings) as running:
        yield running


def client_of(cluster: LocalCluster, zone: str = "", **options: object) -> Client:
    settings = ClientSettings(**options)  # type: ignore[arg-type]
    made = Client(
        cluster.endpoints,
        namespace="strong",
        fingerprint=OPAQUE,
        policy=POLICY,
        zone=zone or cluster.members[0].zone,
        settings=settings,
    )
    made.connect(TIMEOUT_S)
    return made


def prompt(number: int) -> list[int]:
    return [number] * TOKENS


def block(number: int, size: int = SIZE) -> bytes:
    return random.Random(number).randbytes(size)


def stored(client: Client, number: int, data: bytes, *, overwrite: bool = False) -> StoreResult:
    results: list[StoreResult] = []

    def attempt() -> bool:
        result = client.store(prompt(number), [data], overwrite=overwrite)
        results.append(result)
        return bool(result)

    retry(attempt, "stored")
    return results[-1]


def holds(client: Client, number: int, data: bytes) -> bool:
    hit = client.lookup(prompt(number))
    return bool(hit) and [bytes(one) for one in client.fetch(hit).blocks] == [data]


def test_every_acknowledged_block_outlives_the_kill_of_all_nodes(cluster: LocalCluster) -> None:
    with client_of(cluster) as client:
        for number in range(20):
            (result,) = stored(client, number, block(number)).blocks
            assert result.version
            assert len(result.zones) >= 2
    for member in cluster.members:
        cluster.process(member.name).kill()
    for member in cluster.members:
        process = cluster.process(member.name)
        assert process.wait(time.monotonic() + TIMEOUT_S)
        process.start()
    for member in cluster.members:
        cluster.process(member.name).wait_ready(time.monotonic() + TIMEOUT_S)
    for member in cluster.members:
        with client_of(cluster, member.zone) as client:
            for number in range(20):
                data = block(number)
                retry(lambda: holds(client, number, data), f"{number} in {member.zone}")  # noqa: B023


def test_zone_loss_loses_no_acknowledged_block(cluster: LocalCluster) -> None:
    with client_of(cluster) as client:
        stored(client, 1, block(1))
        cluster.process(cluster.members[0].name).kill()
        retry(lambda: holds(client, 1, block(1)), "read without a zone")
        result = stored(client, 2, block(2))
        assert cluster.members[0].zone not in result.zones
        cluster.process(cluster.members[0].name).start()
        cluster.process(cluster.members[0].name).wait_ready(time.monotonic() + TIMEOUT_S)

        def whole() -> bool:
            nodes = [node for node in client.status() if node.reachable]
            counts = [node.counters.get("strong_under_replicated") for node in nodes]
            return counts == [0, 0, 0] and all(n.counters["strong_payloads"] == 2 for n in nodes)

        retry(whole, "the zone that came back has everything")


def test_minority_refuses_linearizable_calls_and_reports_replica_staleness(
    cluster: LocalCluster,
) -> None:
    with client_of(cluster, stall_s=2.0) as client:
        stored(client, 1, block(1))
        assert holds(client, 1, block(1))
        zone = cluster.members[0].zone
        retry(lambda: bool(client.lookup(prompt(1), consistency="replica")), "applied here")
        for member in cluster.members[1:]:
            cluster.process(member.name).kill()
        result = client.store(prompt(2), [block(2)], deadline_s=3.0)
        assert result.refused == 1
        assert not client.lookup(prompt(1), budget_s=2.0)
        hit = client.lookup(prompt(1), budget_s=TIMEOUT_S, consistency="replica")
        assert hit.staleness_s > 0
        assert hit.blocks[0].nodes == (f"kvorum-{zone}-0",)
        assert [bytes(one) for one in client.fetch(hit).blocks] == [block(1)]


def test_deletions_and_versions_reach_every_zone(cluster: LocalCluster) -> None:
    with client_of(cluster) as client, client_of(cluster, cluster.members[2].zone) as other:
        first = stored(client, 1, block(1)).blocks[0]
        again = stored(other, 1, block(2)).blocks[0]
        assert (again.outcome.name, again.version) == ("ALREADY_STORED", first.version)
        newer = stored(other, 1, block(2), overwrite=True).blocks[0]
        assert newer.version > first.version
        assert holds(client, 1, block(2))
        (stat,) = client.stat(prompt(1))
        assert (stat.version, set(stat.zones) >= set(newer.zones)) == (newer.version, True)
        assert client.delete(prompt(1)) == 1
        assert client.delete(prompt(1)) == 0
        assert not other.lookup(prompt(1))

        def through_memory() -> int:
            stored(client, 2, block(2), overwrite=True)
            return client.stats.stored_bytes_by_transport["shm"]

        retry(through_memory, "stored through memory that the node shares")
        assert holds(other, 2, block(2))


def test_history_of_clients_in_all_zones_is_linearizable(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    path = tmp_path / "history.jsonl"

    async def work(zone: str, seed: int) -> None:
        draw = random.Random(seed)
        settings = ClientSettings(history=str(path))
        async with AsyncClient(
            cluster.endpoints, namespace="h", fingerprint=OPAQUE, policy=POLICY, zone=zone,
            settings=settings,
        ) as client:  # fmt: skip
            await client.connect(TIMEOUT_S)
            for _ in range(40):
                key = prompt(draw.randrange(3))
                if draw.random() < 0.5:
                    data = draw.randbytes(1_000)
                    await client.store(key, [data], overwrite=draw.random() < 0.7)
                else:
                    await client.fetch(await client.lookup(key))

    async def all_of_them() -> None:
        zones = [member.zone for member in cluster.members]
        await asyncio.gather(*(work(zone, seed) for seed, zone in enumerate(zones * 2)))

    asyncio.run(all_of_them())
    report = check(read_histories([path]).by_key)
    assert report.operations > 100
    assert not report.violations
    assert not report.gave_up


def test_reads_and_writes_continue_while_a_zone_hangs(cluster: LocalCluster) -> None:
    """A hung node delays writers and readers only until they fail over."""
    with client_of(cluster) as client:
        stored(client, 1, block(1))
        cluster.process(cluster.members[0].name).pause()
        try:
            retry(lambda: holds(client, 1, block(1)), "read beside a zone that hangs")
            assert len(stored(client, 2, block(2)).zones) == 2
        finally:
            cluster.process(cluster.members[0].name).resume()
        retry(lambda: holds(client, 2, block(2)), "read after it woke up")


def test_parts_of_two_ranks_become_visible_together(cluster: LocalCluster) -> None:
    fingerprint = replace(OPAQUE, tp_size=2)
    clients = [
        Client(
            cluster.endpoints,
            namespace="ranks",
            fingerprint=fingerprint,
            policy=POLICY,
            zone=cluster.members[part].zone,
            part=part,
            writer="engine",
        )
        for part in (0, 1)
    ]
    for client in clients:
        client.connect(TIMEOUT_S)
    try:
        retry(lambda: clients[0].store(prompt(1), [block(1)]), "the first part")
        assert not clients[0].lookup(prompt(1))
        retry(lambda: clients[1].store(prompt(1), [block(2)]), "the second part")
        for client, number in zip(clients, (1, 2), strict=True):
            data = block(number)
            retry(lambda: holds(client, 1, data), f"part of {number}")  # noqa: B023
    finally:
        for client in clients:
            client.close()


@pytest.mark.timeout(300)
def test_deleted_values_and_namespaces_leave_the_files(cluster: LocalCluster) -> None:
    def stored() -> int:
        files = [path for path in cluster.directory.glob("state/**/*") if path.is_file()]
        return sum(path.read_bytes().count(b"private-value") for path in files)

    async def delete_namespace() -> None:
        async with AsyncAdmin(cluster.endpoints) as admin:
            await admin.delete("strong")

    def unerased() -> list[int]:
        nodes = administer(cluster, lambda admin: admin.status())
        return [node.counters["strong_unerased"] for node in nodes]

    with client_of(cluster) as client:
        values = NamedValues(client)
        for number in range(20):
            values.put(f"name-{number}", b"private-value" + bytes(number % 2 * SIZE))
        assert not any(unerased())
        values.delete("name-0")
        eventually(unerased, "a pending delete", holds=lambda counts: counts == [1, 1, 1])
    assert stored()
    asyncio.run(delete_namespace())
    eventually(unerased, "erasure", holds=lambda counts: not any(counts), deadline_s=200, poll_s=1)
    assert not stored()
