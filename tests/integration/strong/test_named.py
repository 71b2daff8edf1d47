"""Named values on real nodes: versions, conditions, and durability across kills."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient, AsyncNamedValues, Client, ClientSettings, NamedValues
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    OutcomeUnknownError,
    UnavailableError,
)
from tests.integration.strong.test_real_nodes import POLICY, TIMEOUT_S, client_of, cluster, retry
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

__all__ = ["cluster"]

MIB = 1 << 20


@pytest.fixture(scope="module")
def shared() -> Iterator[LocalCluster]:
    """Three zones of two shards; no test in this file injects faults into it."""
    with LocalCluster(LocalSettings(shards=2, memory_bytes=64 << 20, drain_s=1.0)) as running:
        yield running


@pytest.fixture
def values(shared: LocalCluster) -> Iterator[NamedValues]:
    with client_of(shared, call_deadline_s=TIMEOUT_S) as client:
        made = NamedValues(client)
        retry(lambda: made.put("first", b"").applied, "a shard that serves")
        yield made


def test_puts_and_deletes_honour_version_conditions(values: NamedValues) -> None:
    assert values.get("conditional") is None
    first = values.put("conditional", b"one", if_absent=True)
    assert first.applied
    again = values.put("conditional", b"two", if_absent=True)
    assert (again.applied, again.version) == (False, first.version)
    second = values.put("conditional", b"two", if_version=first.version)
    assert second.applied
    assert second.version > first.version
    late = values.put("conditional", b"three", if_version=first.version)
    assert (late.applied, late.version) == (False, second.version)
    found = values.get("conditional")
    assert found is not None
    assert (found.value, found.version, found.staleness_s) == (b"two", second.version, 0.0)
    refused = values.delete("conditional", if_version=first.version)
    assert (refused.applied, refused.version) == (False, second.version)
    assert values.delete("conditional").applied
    assert not values.delete("conditional").applied
    assert values.get("conditional") is None
    assert values.put("conditional", b"four", if_absent=True).version > second.version


@pytest.mark.parametrize("size", [0, 1, 16 << 10, (16 << 10) + 1, 3 * MIB + 7, 64 * MIB])
def test_values_of_every_size_are_readable_in_every_zone(
    values: NamedValues, shared: LocalCluster, size: int
) -> None:
    value = random.Random(size).randbytes(size)
    assert values.put(f"size {size}", value).applied
    for zone in "abc":
        with client_of(shared, zone, call_deadline_s=TIMEOUT_S) as client:
            found = NamedValues(client).get(f"size {size}")
        assert found is not None
        assert found.value == value


def test_list_merges_all_shards_in_name_order(values: NamedValues) -> None:
    names = sorted(f"listed/{number:03}-ä" for number in range(40))
    versions = {name: values.put(name, name.encode()).version for name in names}
    found = values.list("listed/")
    assert [entry.name for entry in found] == names
    assert {entry.name: entry.version for entry in found} == versions
    assert {entry.size_bytes for entry in found} == {len(names[0].encode())}
    assert [entry.name for entry in values.list("listed/00")] == names[:10]
    assert values.list("no such prefix") == []


def test_value_expires_after_its_ttl(values: NamedValues) -> None:
    assert values.put("mortal", b"soon gone", ttl_s=0.2).applied
    assert values.put("immortal", b"stays", ttl_s=3_600).applied
    retry(lambda: values.get("mortal") is None, "the end of the value")
    assert values.get("immortal") is not None


def test_concurrent_compare_and_set_has_one_winner_per_version(
    values: NamedValues, shared: LocalCluster
) -> None:
    """Goal: a counter that four clients raise by compare-and-set counts every success, once."""
    values.put("counter", b"0")
    won: list[int] = []

    def work(zone: str) -> None:
        with client_of(shared, zone, call_deadline_s=TIMEOUT_S) as client:
            mine = NamedValues(client)
            for _ in range(10):
                while True:
                    found = mine.get("counter")
                    assert found is not None
                    number = int(found.value) + 1
                    if mine.put("counter", str(number).encode(), if_version=found.version).applied:
                        won.append(number)
                        break

    workers = [threading.Thread(target=work, args=(zone,)) for zone in "abca"]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(TIMEOUT_S)
    assert sorted(won) == list(range(1, 41))
    found = values.get("counter")
    assert found is not None
    assert found.value == b"40"


async def test_watch_reports_every_change_of_a_name_in_order(shared: LocalCluster) -> None:
    async with AsyncClient(
        shared.endpoints,
        namespace="strong",
        fingerprint=OPAQUE,
        policy=POLICY,
        settings=ClientSettings(call_deadline_s=TIMEOUT_S),
    ) as client:
        values = AsyncNamedValues(client)
        names = ("watched/0", "watched/1", "watched/2")
        seen: list[tuple[str, int]] = []
        wanted: dict[str, list[tuple[str, int]]] = {name: [] for name in names}

        async def watch() -> None:
            async for change in values.watch("watched/"):
                assert not change.missed
                seen.append((change.name, change.version))

        watching = asyncio.ensure_future(watch())
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while {name for name, _ in seen} != set(names):  # until all shards are watched
                    for name in names:
                        await values.put(name, b"")
                    await asyncio.sleep(0.05)
                for number in range(20):
                    name = names[number % 3]
                    done = await values.put(name, str(number).encode())
                    wanted[name].append((name, done.version))
                await values.put("elsewhere", b"")
                await values.delete("watched/0")
                wanted["watched/0"].append(("watched/0", 0))
                while any(made[-1] not in seen for made in wanted.values()):
                    await asyncio.sleep(0.02)
        finally:
            watching.cancel()
        for name, made in wanted.items():  # one name's changes are in order, not those of several
            reported = [one for one in seen if one[0] == name]
            assert reported[reported.index(made[0]) :] == made
        assert {name for name, _ in seen} == set(names)


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"name": ""}, "name"),
        ({"name": "x" * 513}, "name"),
        ({"name": "a\0b"}, "name"),
        ({"value": bytes(64 * MIB + 1)}, "value"),
        ({"if_absent": True, "if_version": 3}, "if_version"),
        ({"if_version": 0}, "if_version"),
        ({"ttl_s": -1.0}, "ttl_s"),
    ],
)
def test_bad_arguments_name_field_and_limit(
    values: NamedValues, arguments: dict[str, object], field: str
) -> None:
    given: dict[str, object] = {"name": "name", "value": b"", **arguments}
    with pytest.raises(InvalidArgumentError) as caught:
        values.put(**given)  # type: ignore[arg-type]
    assert caught.value.field == field
    assert caught.value.limit or caught.value.hint


def test_acknowledged_values_survive_kills(cluster: LocalCluster) -> None:
    """Goal: nothing acknowledged is lost to one kill, nor to a kill of all; minorities refuse."""
    with ExitStack() as stack:
        client = stack.enter_context(client_of(cluster, call_deadline_s=20.0))
        values = NamedValues(client)
        retry(lambda: values.put("first", b"").applied, "a shard that serves")
        kept: dict[str, bytes] = {}

        def write(name: str, value: bytes) -> None:
            try:
                if values.put(name, value).applied:
                    kept[name] = value
            except (OutcomeUnknownError, UnavailableError):
                return

        large = random.Random(7).randbytes(MIB)
        for number, member in enumerate(cluster.members):
            write(f"before {number}", b"small")
            cluster.kill(member.name)
            for more in range(3):
                write(f"while {number} is away, {more}", large if more else b"small")
            cluster.restart(member.name)
        assert len(kept) >= 6
        for member in cluster.members:
            cluster.kill(member.name)
        for member in cluster.members[:1]:
            cluster.restart(member.name)
        short = stack.enter_context(client_without_wait(cluster))
        with pytest.raises(KvorumError) as caught:
            NamedValues(short).get("before 0")
        assert caught.value.retryable
        for member in cluster.members[1:]:
            cluster.restart(member.name)
        retry(lambda: values.get("first") is not None, "the shard")
        for name, value in kept.items():
            found = values.get(name)
            assert found is not None, name
            assert found.value == value


def client_without_wait(cluster: LocalCluster) -> Client:
    return Client(
        cluster.endpoints,
        namespace="strong",
        fingerprint=OPAQUE,
        policy=POLICY,
        settings=ClientSettings(call_deadline_s=3.0),
    )
