"""Goal: a lookup is answered from filters only if that is sure; in any doubt the nodes are asked.

Method: the filters of two nodes, handed out by a caller that is none, under a clock that the test
turns. Each doubt is made in turn: a filter that is missing, old, of an earlier life, broken.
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
from kvorum.client.cluster.metadata import ClusterMetadata
from kvorum.client.stats import ClientStats
from kvorum.core import limits
from kvorum.core.bloom import Bloom
from kvorum.core.errors import UnavailableError
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import chain_from, slot_of
from kvorum.placement import Member
from kvorum.v1 import bulk_pb2, common_pb2
from tests.unit.client.samples import build, build_map

AGE_S = 4.0
NODES = ("n-a-0", "n-b-0")
FINGERPRINT = build()


class Clock:
    """Seconds that only the test adds to."""

    now = 1_000.0

    def monotonic(self) -> float:
        return self.now


class Nodes:
    """Two nodes, and the caller that asks them."""

    def __init__(self) -> None:
        self.answers: dict[str, bulk_pb2.FilterResponse] = {}
        self.asked: list[tuple[str, int]] = []
        self.health = SimpleNamespace(allows=lambda _: True)

    def link(self, _: Member) -> Any:
        return SimpleNamespace(filters=SimpleNamespace(Filter=None))

    async def unary_untracked(
        self, node: str, _method: object, request: bulk_pb2.FilterRequest, _timeout_s: float
    ) -> bulk_pb2.FilterResponse:
        self.asked.append((node, request.version))
        if node not in self.answers:
            raise UnavailableError("down")
        return self.answers[node]

    def offer(self, *keys: bytes, version: int = 1, built: int = 5, life: int = 1) -> None:
        """Let all nodes offer a filter of these keys, a second old."""
        bloom = Bloom.for_keys(1_000)
        bloom.add(keys)
        for name in NODES:
            self.answers[name] = bulk_pb2.FilterResponse(
                answerer=common_pb2.Answerer(node=name, incarnation=life),
                version=version,
                hashes=bloom.hashes,
                bits=bytes(bloom.bits),
                built_unix_ms=built,
                age_ms=1_000,
            )

    def confirm(self) -> None:
        """Let all nodes say that they have nothing newer."""
        for answer in self.answers.values():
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
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(subject, "time", made)
    return made


@pytest.fixture
def nodes() -> Nodes:
    made = Nodes()
    made.offer(KEY)
    return made


def filters_of(nodes: Nodes, age_s: float = AGE_S) -> BloomFilterCache:
    rpc: Any = nodes
    return BloomFilterCache(rpc, ClientSettings(filter_age_s=age_s), ClientStats())


async def ready(nodes: Nodes, clock: Clock) -> BloomFilterCache:
    filters = filters_of(nodes)
    assert not filters.is_absent(VIEW, ABSENT)
    await filters._refresh_all(VIEW)
    assert clock.now
    return filters


async def test_only_what_is_in_no_filter_is_ruled_out(nodes: Nodes, clock: Clock) -> None:
    filters = await ready(nodes, clock)
    assert filters.is_absent(VIEW, ABSENT)
    assert not filters.is_absent(VIEW, PRESENT)
    assert not filters.is_absent(view_of(b"\1" * 32), ABSENT)


async def test_a_copy_in_the_own_zone_counts_while_the_slot_is_hot(
    nodes: Nodes, clock: Clock
) -> None:
    """Method: the only node that should hold the block has evicted it; the other has a copy."""
    slot = slot_of(KEY)
    [home] = VIEW.map.replicas(slot, 1)
    [near] = [member for member in VIEW.map.members if member != home]
    cool = replace(VIEW, replicas=1, zone=near.zone)
    hot = replace(cool, hot=frozenset({slot}))
    copy = nodes.answers[near.name]
    nodes.offer(bytes(64))
    nodes.answers[near.name] = copy
    filters = filters_of(nodes)
    assert not filters.is_absent(hot, PRESENT), "no filter is here"
    await filters._refresh_all(hot)
    assert not filters.is_absent(hot, PRESENT)
    assert filters.is_absent(cool, PRESENT)
    assert clock.now


async def test_filters_from_before_slots_moved_do_not_count(nodes: Nodes, clock: Clock) -> None:
    """Goal: what a slot's new owner was brought is found, though its filter is older than that."""
    filters = await ready(nodes, clock)
    assert filters.is_absent(VIEW, ABSENT)
    moved = replace(VIEW, map=replace(VIEW.map, epoch=VIEW.map.epoch + 1))
    assert not filters.is_absent(moved, ABSENT)
    clock.now += AGE_S - 0.1
    await filters._refresh_all(moved)
    assert not filters.is_absent(moved, ABSENT)
    clock.now += 0.2
    assert filters.is_absent(moved, ABSENT)


async def test_without_the_setting_nothing_is_ruled_out_or_asked(nodes: Nodes) -> None:
    filters = filters_of(nodes, 0.0)
    assert not filters.enabled
    assert not filters.is_absent(VIEW, ABSENT)
    await filters._refresh_all(VIEW)
    assert not nodes.asked


async def test_one_replica_without_a_filter_is_a_doubt(nodes: Nodes, clock: Clock) -> None:
    del nodes.answers["n-b-0"]
    filters = await ready(nodes, clock)
    assert not filters.is_absent(VIEW, ABSENT)


async def test_a_filter_counts_until_it_is_too_old(nodes: Nodes, clock: Clock) -> None:
    filters = await ready(nodes, clock)
    clock.now += AGE_S - 1.001
    assert filters.is_absent(VIEW, ABSENT)
    clock.now += 0.002
    assert not filters.is_absent(VIEW, ABSENT)


async def test_a_confirmed_filter_is_no_older_than_its_node_says(
    nodes: Nodes, clock: Clock
) -> None:
    filters = await ready(nodes, clock)
    clock.now += AGE_S
    nodes.confirm()
    await filters._refresh_all(VIEW)
    assert nodes.asked[-1] == ("n-b-0", 1)
    assert filters.is_absent(VIEW, ABSENT)


@pytest.mark.parametrize("change", [{"life": 2}, {"built": 6}])
async def test_a_number_of_another_life_confirms_nothing(
    nodes: Nodes, clock: Clock, change: dict[str, int]
) -> None:
    filters = await ready(nodes, clock)
    nodes.offer(KEY, **change)
    nodes.confirm()
    await filters._refresh_all(VIEW)
    assert not filters.is_absent(VIEW, ABSENT)
    await filters._refresh_all(VIEW)
    assert nodes.asked[-1] == ("n-b-0", 0)


async def test_what_is_no_filter_is_not_taken(nodes: Nodes, clock: Clock) -> None:
    nodes.answers["n-a-0"].hashes = 0
    nodes.answers["n-b-0"].answerer.node = "n-a-0"
    filters = await ready(nodes, clock)
    assert not filters.is_absent(VIEW, ABSENT)
    assert filters._stats.filter_failures == 2


async def test_own_stores_are_seen_until_filters_have_them(nodes: Nodes, clock: Clock) -> None:
    filters = await ready(nodes, clock)
    filters.record_store(VIEW, ABSENT)
    assert not filters.is_absent(VIEW, ABSENT)
    clock.now += AGE_S + 0.001
    nodes.offer(KEY, version=2)
    await filters._refresh_all(VIEW)
    filters.record_store(VIEW, PRESENT)
    assert filters.is_absent(VIEW, ABSENT)


async def test_more_own_stores_than_it_remembers_are_a_doubt(
    nodes: Nodes, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FILTER_OWN_BLOCKS_MAX", 2)
    filters = await ready(nodes, clock)
    for number in range(3):
        filters.record_store(VIEW, ABSENT + 100 + number)
    assert not filters.is_absent(VIEW, ABSENT)
    assert len(filters._recent_stores) == 2


async def test_filters_take_no_more_memory_than_their_bound(
    nodes: Nodes, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = len(nodes.answers["n-a-0"].bits)
    monkeypatch.setattr(limits, "FILTERS_BYTES_MAX", size + 1)
    filters = await ready(nodes, clock)
    assert list(filters._filters) == ["n-a-0"]
    assert not filters.is_absent(VIEW, ABSENT)


def test_fewer_than_one_absent_key_in_a_thousand_is_in_a_full_filter() -> None:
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
