"""`ClusterMetadata`: the client's view of the cluster map, and validation of node responses."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

import numpy as np
import pytest

from kvorum.client.types.metadata import (
    ClusterMetadata,
    check_namespace,
    choose_map,
    fingerprint_message,
    parse_map,
    replica_count,
    to_topology,
)
from kvorum.client.types.topology import NodeState
from kvorum.core.errors import InternalError, NamespaceConflictError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import chain
from kvorum.v1 import cluster_pb2, common_pb2, namespace_pb2
from tests.unit.client.samples import build, build_map

SALT = bytes(32)


def topology() -> cluster_pb2.GetTopologyResponse:
    cluster_map = build_map()
    return cluster_pb2.GetTopologyResponse(
        answerer=common_pb2.Answerer(node="n-a-0", zone="a", incarnation=5),
        cluster=cluster_map.cluster,
        epoch=cluster_map.epoch,
        map_digest=bytes(32),
        members=[
            cluster_pb2.Member(**asdict(member), state=cluster_pb2.MEMBER_STATE_UP, incarnation=5)
            for member in cluster_map.members
        ],
        slots=[
            cluster_pb2.SlotRun(count=run.count, shard=run.shard)
            for run in cluster_map.slots.runs()
        ],
    )


def meta(zone: str | None, replicas: int = 2) -> ClusterMetadata:
    fingerprint = build(block_tokens=1024)
    return ClusterMetadata(
        map=build_map(),
        map_digest=bytes(32),
        zone=zone,
        namespace="n",
        fingerprint=fingerprint,
        fingerprint_digest=fingerprint.digest(),
        salt=SALT,
        replicas=replicas,
    )


def test_cluster_map_round_trips_through_the_topology_response() -> None:
    assert parse_map(topology()) == build_map()
    made = to_topology(topology())
    assert made.zones == ("a", "b", "c")
    assert sum(made.slots_by_shard.values()) == 16_384
    assert made.answered_by == "n-a-0"
    assert {node.state for node in made.nodes} == {NodeState.UP}


def test_invalid_topology_response_is_rejected() -> None:
    for corrupt in (
        lambda answer: answer.ClearField("map_digest"),
        lambda answer: answer.ClearField("members"),
        lambda answer: answer.slots.pop(),
        lambda answer: setattr(answer.members[0], "zone", answer.members[2].zone),
        lambda answer: setattr(answer.members[0], "address", "nowhere"),
    ):
        answer = topology()
        corrupt(answer)
        with pytest.raises(InternalError):
            parse_map(answer)


def test_choose_map_prefers_the_majority_then_the_newer_epoch() -> None:
    ours, strange = topology(), topology()
    strange.map_digest, strange.epoch = b"s" * 32, 9
    assert choose_map([strange, ours, ours]) == ours
    assert choose_map([ours, strange]) == strange, "of two, the later one"
    assert choose_map([ours]) == ours


@pytest.mark.parametrize("zone", ["a", "b", "c", None])
def test_replicas_of_a_slot_list_the_local_zone_first(zone: str | None) -> None:
    seen = meta(zone)
    for slot in range(0, 16_384, 97):
        replicas = seen.replicas_of(slot)
        assert set(replicas) == set(seen.map.replicas(slot, 2))
        if zone in {member.zone for member in replicas}:
            assert replicas[0].zone == zone


@pytest.mark.parametrize("kept", [2, 3])
@pytest.mark.parametrize("zones", ["abc", [None]])
def test_load_of_a_lost_zone_is_spread_evenly(kept: int, zones: Sequence[str | None]) -> None:
    firsts: Counter[str] = Counter()
    for zone in zones:
        seen = replace(meta(zone), replicas=kept)
        for slot in range(16_384):
            firsts[next(m.zone for m in seen.replicas_of(slot) if m.zone != "b")] += 1
    assert abs(firsts["a"] - firsts["c"]) < 0.01 * firsts.total()


@pytest.mark.parametrize("kept", [1, 2, 3])
def test_hot_slot_is_read_in_the_local_zone_first_and_keeps_its_replicas(kept: int) -> None:
    calm = replace(meta("b"), replicas=kept)
    seen = replace(calm, hot=frozenset({3, 4, 5}))
    for slot in range(9):
        readers, replicas = seen.readers_of(slot), seen.replicas_of(slot)
        assert replicas == calm.readers_of(slot) == calm.holders_of(slot) == calm.replicas_of(slot)
        if slot in seen.hot:
            assert readers[0] in seen.map.shard_members(seen.map.shard_of(slot))
            assert readers[0].zone == "b"
            assert readers in (replicas, (readers[0], *replicas))
            assert [member.zone for member in sorted(seen.holders_of(slot), key=str)] == [*"abc"]
        else:
            assert readers == replicas
    far = replace(seen, zone="elsewhere")
    assert far.readers_of(3) == far.replicas_of(3)


@pytest.mark.parametrize("zones", ["a", "ab", "abc", "abcd"])
@pytest.mark.parametrize("zone", ["a", None])
def test_remembered_replica_orders_equal_fresh_ones(zones: str, zone: str | None) -> None:
    shared = replace(meta(zone, len(zones)), map=build_map(zones, shards=3))
    for slot in range(0, 16_384, 53):
        assert shared.replicas_of(slot) == replace(shared).replicas_of(slot)


def test_store_order_is_the_same_for_ranks_in_all_zones() -> None:
    ranks = [replace(meta(zone), fingerprint=build(tp_size=2)) for zone in "abc"]
    for slot in range(0, 16_384, 97):
        assert len({rank.store_order(slot) for rank in ranks}) == 1
    assert meta("b").store_order(5) == meta("b").replicas_of(5)


def test_every_fingerprint_field_must_be_equal() -> None:
    """Change one field after the other: each is a conflict that names it."""
    mine = build()
    other = build(
        model="m2", weights_revision="r2", tokenizer="t2", adapter="a2", kv_dtype="bfloat16",
        layers=8, kv_heads=4, head_size=16, rope="r", tp_size=2, pp_size=2, block_tokens=32,
        codec_class="int8", layout="opaque", cp_size=2,
    )  # fmt: skip
    for name in Fingerprint.__slots__:
        theirs = fingerprint_message(mine)
        setattr(theirs, name, getattr(other, name))
        namespace = namespace_pb2.Namespace(name="n", fingerprint=theirs, key_salt=SALT)
        with pytest.raises(NamespaceConflictError) as caught:
            check_namespace(namespace, mine)
        assert caught.value.field == f"fingerprint.{name}"


def test_a_namespace_without_its_salt_is_refused() -> None:
    mine = build()
    namespace = namespace_pb2.Namespace(name="n", fingerprint=fingerprint_message(mine))
    with pytest.raises(InternalError):
        check_namespace(namespace, mine)


@pytest.mark.parametrize(
    ("asked", "zones", "kept"), [(0, "abc", 2), (0, "a", 1), (3, "ab", 2), (1, "abc", 1)]
)
def test_replica_count_is_capped_by_the_zone_count(asked: int, zones: str, kept: int) -> None:
    assert replica_count(namespace_pb2.NamespacePolicy(replicas=asked), zones) == kept


class MutatingIds(np.ndarray):
    """Token ids that change right after their first copy, as if written by another thread."""

    def tobytes(self, *args: Any, **kwargs: Any) -> bytes:
        data = super().tobytes(*args, **kwargs)
        self[:] = 9
        return data


def test_token_ids_mutated_during_hashing_do_not_corrupt_the_key_cache() -> None:
    known, ids = meta("a"), np.arange(1024, dtype=np.uint32)
    known.chain(ids.copy().view(MutatingIds))
    fingerprint = build(block_tokens=1024)
    assert known.chain(ids).keys == chain(fingerprint, SALT, ids).keys
