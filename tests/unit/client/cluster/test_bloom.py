"""Bloom filters answer a lookup only when absence is certain; otherwise nodes are queried.

Method: a fake RPC client serves the filters of two nodes under a fake clock. The tests cover
filters that are missing, expired, invalid or from another incarnation.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from kvorum.client import ClientSettings
from kvorum.client.cluster import bloom as subject
from kvorum.client.cluster.bloom import BloomFilterCache
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import chain_from, slot_of
from kvorum.core.structures.bloom import Bloom
from kvorum.placement.topology import Member
from kvorum.v1 import bulk_pb2, common_pb2
from tests.unit.client.samples import build, build_map

AGE_S = 4.0
NODES = ("n-a-0", "n-b-0")
FINGERPRINT = build()


class FakeClock:
    """A clock that only the test advances."""

    now = 1_000.0

    def monotonic(self) -> float:
        return self.now


class FakeRpc:
    """A fake RPC client for two nodes."""

    def __init__(self) -> None:
        self.responses: dict[str, bulk_pb2.FilterResponse] = {}
        self.requests: list[tuple[str, int]] = []
        self.health = SimpleNamespace(allows=lambda _: True)

    def link(self, _: Member) -> Any:
        return SimpleNamespace(filters=SimpleNamespace(Filter=None))

    async def unary_untracked(
        self, node: str, _method: object, request: bulk_pb2.FilterRequest, _timeout_s: float
    ) -> bulk_pb2.FilterResponse:
        self.requests.append((node, request.version))
        if node not in self.responses:
            raise UnavailableError("down")
        return self.responses[node]

    def offer(self, *keys: bytes, version: int = 1, built: int = 5, life: int = 1) -> None:
        """Make all nodes serve a one-second-old filter of these keys."""
        bloom = Bloom.for_keys(1_000)
        bloom.add(keys)
        for name in NODES:
            self.responses[name] = bulk_pb2.FilterResponse(
                answerer=common_pb2.Answerer(node=name, incarnation=life),
                version=version,
                hashes=bloom.hashes,
                bits=bytes(bloom.bits),
                built_unix_ms=built,
                age_ms=1_000,
            )

    def confirm(self) -> None:
        """Make all nodes respond that their filter is unchanged."""
        for answer in self.responses.values():
            answer.bits = b""


def view_of(salt: bytes = bytes(32)) -> ClusterMetadata:
    return ClusterMetadata(
        map=build_map("ab", 1),
        map_digest=bytes(32),
        zone="a",
        namespace="n",
        fingerprint=FINGERPRINT,
        fingerprint_digest=FINGERPRINT.digest(),
        salt=salt,
        replicas=2,
    )


VIEW = view_of()
ABSENT = np.arange(FINGERPRINT.block_tokens * 2, dtype=np.uint32)
PRESENT = ABSENT + 7
KEY = chain_from(VIEW.root, FINGERPRINT.block_tokens, PRESENT).keys[0]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    made = FakeClock()
    monkeypatch.setattr(subject, "time", made)
    return made


@pytest.fixture
def nodes() -> FakeRpc:
    made = FakeRpc()
    made.offer(KEY)
    return made


def filters_of(nodes: FakeRpc, age_s: float = AGE_S) -> BloomFilterCache:
    rpc: Any = nodes
    return BloomFilterCache(rpc, ClientSettings(filter_age_s=age_s), ClientStats())


async def ready(nodes: FakeRpc, clock: FakeClock) -> BloomFilterCache:
    filters = filters_of(nodes)
    assert not filters.is_absent(VIEW, ABSENT)
    await filters._refresh_all(VIEW)
    assert clock.now
    return filters


async def test_key_is_absent_only_if_no_filter_contains_it(
    nodes: FakeRpc, clock: FakeClock
) -> None:
    filters = await ready(nodes, clock)
    assert filters.is_absent(VIEW, ABSENT)
    assert not filters.is_absent(VIEW, PRESENT)
    assert not filters.is_absent(view_of(b"\1" * 32), ABSENT)


async def test_local_zone_copy_counts_while_the_slot_is_hot(
    nodes: FakeRpc, clock: FakeClock
) -> None:
    """Method: the only replica has evicted the block; the other node has a copy."""
    slot = slot_of(KEY)
    [home] = VIEW.map.replicas(slot, 1)
    [near] = [member for member in VIEW.map.members if member != home]
    cool = replace(VIEW, replicas=1, zone=near.zone)
    hot = replace(cool, hot=frozenset({slot}))
    copy = nodes.responses[near.name]
    nodes.offer(bytes(64))
    nodes.responses[near.name] = copy
    filters = filters_of(nodes)
    assert not filters.is_absent(hot, PRESENT), "no filter is here"
    await filters._refresh_all(hot)
    assert not filters.is_absent(hot, PRESENT)
    assert filters.is_absent(cool, PRESENT)
    assert clock.now


async def test_filters_built_before_a_slot_migration_are_ignored(
    nodes: FakeRpc, clock: FakeClock
) -> None:
    """Goal: a migrated block is found although the new owner's filter predates the migration."""
    filters = await ready(nodes, clock)
    assert filters.is_absent(VIEW, ABSENT)
    moved = replace(VIEW, map=replace(VIEW.map, epoch=VIEW.map.epoch + 1))
    assert not filters.is_absent(moved, ABSENT)
    clock.now += AGE_S - 0.1
    await filters._refresh_all(moved)
    assert not filters.is_absent(moved, ABSENT)
    clock.now += 0.2
    assert filters.is_absent(moved, ABSENT)


async def test_disabled_filters_exclude_nothing_and_send_no_request(nodes: FakeRpc) -> None:
    filters = filters_of(nodes, 0.0)
    assert not filters.enabled
    assert not filters.is_absent(VIEW, ABSENT)
    await filters._refresh_all(VIEW)
    assert not nodes.requests


async def test_key_is_not_absent_if_a_replica_has_no_filter(
    nodes: FakeRpc, clock: FakeClock
) -> None:
    del nodes.responses["n-b-0"]
    filters = await ready(nodes, clock)
    assert not filters.is_absent(VIEW, ABSENT)


async def test_filter_expires_after_its_maximum_age(nodes: FakeRpc, clock: FakeClock) -> None:
    filters = await ready(nodes, clock)
    clock.now += AGE_S - 1.001
    assert filters.is_absent(VIEW, ABSENT)
    clock.now += 0.002
    assert not filters.is_absent(VIEW, ABSENT)


async def test_unchanged_response_renews_the_filter_age(nodes: FakeRpc, clock: FakeClock) -> None:
    filters = await ready(nodes, clock)
    clock.now += AGE_S
    nodes.confirm()
    await filters._refresh_all(VIEW)
    assert nodes.requests[-1] == ("n-b-0", 1)
    assert filters.is_absent(VIEW, ABSENT)


@pytest.mark.parametrize("change", [{"life": 2}, {"built": 6}])
async def test_unchanged_response_for_another_incarnation_or_build_is_ignored(
    nodes: FakeRpc, clock: FakeClock, change: dict[str, int]
) -> None:
    filters = await ready(nodes, clock)
    nodes.offer(KEY, **change)
    nodes.confirm()
    await filters._refresh_all(VIEW)
    assert not filters.is_absent(VIEW, ABSENT)
    await filters._refresh_all(VIEW)
    assert nodes.requests[-1] == ("n-b-0", 0)


async def test_invalid_filter_responses_are_rejected_and_counted(
    nodes: FakeRpc, clock: FakeClock
) -> None:
    nodes.responses["n-a-0"].hashes = 0
    nodes.responses["n-b-0"].answerer.node = "n-a-0"
    filters = await ready(nodes, clock)
    assert not filters.is_absent(VIEW, ABSENT)
    assert filters._stats.filter_failures == 2


async def test_own_stores_are_not_absent_until_the_filters_are_renewed(
    nodes: FakeRpc, clock: FakeClock
) -> None:
    filters = await ready(nodes, clock)
    filters.record_store(VIEW, ABSENT)
    assert not filters.is_absent(VIEW, ABSENT)
    clock.now += AGE_S + 0.001
    nodes.offer(KEY, version=2)
    await filters._refresh_all(VIEW)
    filters.record_store(VIEW, PRESENT)
    assert filters.is_absent(VIEW, ABSENT)


async def test_no_key_is_absent_after_recent_stores_overflow(
    nodes: FakeRpc, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FILTER_OWN_BLOCKS_MAX", 2)
    filters = await ready(nodes, clock)
    for number in range(3):
        filters.record_store(VIEW, ABSENT + 100 + number)
    assert not filters.is_absent(VIEW, ABSENT)
    assert len(filters._recent_stores) == 2


async def test_filter_memory_is_bounded(
    nodes: FakeRpc, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = len(nodes.responses["n-a-0"].bits)
    monkeypatch.setattr(limits, "FILTERS_BYTES_MAX", size + 1)
    filters = await ready(nodes, clock)
    assert list(filters._filters) == ["n-a-0"]
    assert not filters.is_absent(VIEW, ABSENT)


def test_false_positive_rate_of_a_full_filter_is_below_one_in_a_thousand() -> None:
    keys = [hashlib.sha3_512(number.to_bytes(4, "big")).digest() for number in range(40_000)]
    bloom = Bloom.for_keys(20_000)
    bloom.add(keys[:20_000])
    assert all(key in bloom for key in keys[:20_000])
    assert sum(key in bloom for key in keys[20_000:]) < 20


async def test_the_filter_is_checked_for_the_key_with_extras(nodes, clock):
    extras = KeyExtras("salt")
    nodes.offer(VIEW.chain(PRESENT, extras).keys[0])
    filters = await ready(nodes, clock)
    assert not filters.is_absent(VIEW, PRESENT, extras)
    assert filters.is_absent(VIEW, ABSENT, extras)
    filters.record_store(VIEW, ABSENT, extras)
    assert not filters.is_absent(VIEW, ABSENT, extras)
    assert filters.is_absent(VIEW, ABSENT)
