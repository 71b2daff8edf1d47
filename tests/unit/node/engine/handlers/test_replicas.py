"""Replicas that stored different groups converge on one, in any order of arrival."""

from __future__ import annotations

from collections import deque
from itertools import permutations
from random import Random
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import FingerprintError, NamespaceNotFoundError
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    Miss,
    NamespaceId,
    Outcome,
    Policy,
    ReplicaBlock,
    Replicate,
)
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginReplica,
    BeginReplicas,
    BeginWriteBatch,
    CommitReplica,
    CommitReplicas,
    Delete,
    DescribeReplicas,
    EndRead,
    ReplicaGrant,
    Snapshot,
)
from kvorum.node.engine.index.parts import rank
from kvorum.node.engine.index.tombstones import RestoreTombstones
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.invariants import check_invariants
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, record, slot, words
from tests.unit.node.engine.steps import WriteGrant, define, lookup, put, write_answers

SPACE = NamespaceId("t", "chat")
NODES = 3


class Shard:
    """Three engines and their replication queues; a block is read when it is sent."""

    def __init__(self) -> None:
        self.engines = [Engine(EngineSettings(capacity_bytes=32 * PAGE)) for _ in range(NODES)]
        for engine in self.engines:
            engine.handle(ApplyNamespace(record("chat")), 0)
        self.queues: dict[tuple[int, int], deque[Replicate]] = {
            (source, target): deque() for source, target in permutations(range(NODES), 2)
        }

    def store(self, node: int, content: int, condition: Condition, now_ms: int) -> None:
        # Odd contents use the same writer, so that nodes store one group at two times.
        writer = "w" if content % 2 else f"w{node}"
        one = item("a", frame_crc32c=(content,))
        event = BeginWriteBatch(SPACE, fingerprint().digest(), writer, condition, (one,))
        (answer,) = write_answers(event, self.engines[node].handle(event, now_ms)[0])
        if isinstance(answer, WriteGrant):
            _, effects = self.engines[node].handle(answer.commit(), now_ms)
            for effect in effects:
                assert isinstance(effect, Replicate)
                for target in range(NODES):
                    if target != node:
                        self.queues[node, target].append(effect)

    def deliver(self, source: int, target: int, now_ms: int) -> None:
        effect = self.queues[source, target].popleft()
        snapshot = self.engines[source].snapshots(effect.namespace, [effect.key], now_ms)[0]
        assert isinstance(snapshot, Snapshot)
        answer, _ = self.engines[target].handle(BeginReplica(snapshot.block), now_ms)
        if isinstance(answer, ReplicaGrant):
            answer, _ = self.engines[target].handle(CommitReplica(answer.id), now_ms)
        assert isinstance(answer, Outcome)
        self.engines[source].handle(EndRead(snapshot.grant_id), now_ms)

    def versions(self) -> set[tuple[int, int, bool]]:
        found = set()
        for engine in self.engines:
            snapshot = engine.snapshots(SPACE, [key_of("a")], 0)[0]
            assert isinstance(snapshot, Snapshot)
            found.add((snapshot.block.group, snapshot.block.clock, snapshot.block.overwrite))
            engine.handle(EndRead(snapshot.grant_id), 0)
        return found


STEPS = st.lists(
    st.one_of(
        st.tuples(
            st.integers(0, NODES - 1),
            st.integers(1, 4),
            st.sampled_from([Condition.IF_ABSENT, Condition.OVERWRITE]),
        ),
        st.permutations(range(NODES)).map(lambda order: (order[0], order[1], None)),
    ),
    max_size=40,
)


@pytest.mark.slow
@pytest.mark.smoke
@given(STEPS, st.randoms(use_true_random=False), st.integers(0, 3))
def test_replicas_converge(
    steps: list[tuple[int, int, Condition | None]],
    draws: Random,
    skew_ms: int,
) -> None:
    """Goal: all replicas end with one version.

    Method: stores on three nodes with skewed clocks, interleaved with deliveries; then deliver the
    rest, in any order that preserves each queue's order.
    """
    shard = Shard()
    for now_ms, (first, second, condition) in enumerate(steps):
        if condition is not None:
            shard.store(first, second, condition, now_ms + first * skew_ms)
        elif shard.queues[first, second]:
            shard.deliver(first, second, now_ms)
    while pending := [ends for ends, queue in shard.queues.items() if queue]:
        source, target = draws.choice(pending)
        shard.deliver(source, target, len(steps))
    for engine in shard.engines:
        check_invariants(engine)
    if any(condition is not None for _, _, condition in steps):
        assert len(shard.versions()) == 1


@given(
    st.lists(
        st.tuples(st.booleans(), st.integers(1, 5), st.integers(1, 5)), min_size=1, unique=True
    )
)
def test_the_order_of_versions_is_total(versions: list[tuple[bool, int, int]]) -> None:
    """Goal: any set of versions has one winner; otherwise replicas might never converge."""
    ranks = [rank(group, clock, overwrite=overwrite) for overwrite, clock, group in versions]
    assert len(set(ranks)) == len(ranks)
    winner = versions[ranks.index(max(ranks))]
    if any(overwrite for overwrite, _, _ in versions):
        assert winner == max(one for one in versions if one[0])
    else:
        assert winner == min(versions)


def block(**changes: object) -> ReplicaBlock:
    values: dict[str, object] = {
        "namespace": SPACE,
        "fingerprint_digest": fingerprint().digest(),
        "key": key_of("a"),
        "parent": key_of(""),
        "index": 0,
        "slot": slot("a"),
        "group": 1,
        "clock": 1 << 16,
        "stored_ms": 1,
        "overwrite": False,
        "frame_sizes": ((PAGE,),),
        "frame_crc32c": ((1,),),
    }
    return ReplicaBlock(**(values | changes))  # type: ignore[arg-type]


def test_replica_that_does_not_match_the_namespace_is_refused_and_takes_no_memory() -> None:
    engine = Engine(EngineSettings(capacity_bytes=4 * PAGE))
    engine.handle(ApplyNamespace(record("chat")), 0)
    refused = {
        "namespace": (block(namespace=NamespaceId("t", "other")), NamespaceNotFoundError),
        "fingerprint": (block(fingerprint_digest=b"\0" * 64), FingerprintError),
        "parts": (block(frame_sizes=((1,), (1,)), frame_crc32c=((1,), (1,))), FingerprintError),
    }
    for offered, error in refused.values():
        answer, _ = engine.handle(BeginReplica(offered), 1)
        assert type(answer) is error
    status = engine.status()
    assert (status.used_bytes, status.counters["replica_refused"]) == (0, len(refused))


def test_a_block_of_parts_that_do_not_all_fit_takes_no_memory() -> None:
    engine = Engine(EngineSettings(capacity_bytes=4 * PAGE, staged_bytes_max=4 * PAGE))
    engine.handle(ApplyNamespace(record("chat", 3)), 0)
    offered = block(
        fingerprint_digest=fingerprint(3).digest(),
        frame_sizes=((PAGE,), (2 * PAGE,), (2 * PAGE,)),
        frame_crc32c=((1,), (2,), (3,)),
    )
    answer, _ = engine.handle(BeginReplica(offered), 1)
    assert not isinstance(answer, ReplicaGrant | Outcome)
    assert engine.status().used_bytes == 0
    check_invariants(engine)


def test_expired_replica_is_not_stored() -> None:
    engine = Engine(EngineSettings(capacity_bytes=4 * PAGE))
    engine.handle(ApplyNamespace(record("chat", policy=Policy(2, ttl_ms=1_000))), 0)
    answer, _ = engine.handle(BeginReplica(block(stored_ms=1)), 1_001)
    assert answer is Outcome.ALREADY_STORED
    answer, _ = engine.handle(BeginReplica(block(stored_ms=2)), 1_001)
    assert isinstance(answer, ReplicaGrant)


def test_overwrite_replaces_an_earlier_copy_in_a_slot_with_a_discarded_tombstone() -> None:
    shard = Shard()
    shard.store(1, 2, Condition.IF_ABSENT, 10)
    shard.store(0, 4, Condition.OVERWRITE, 20)
    watermark = RestoreTombstones(SPACE, (), [(item("a").slot, 30 << COUNTER_BITS)])
    shard.engines[1].handle(watermark, 30)
    shard.deliver(0, 1, 40)
    snapshot = shard.engines[1].snapshots(SPACE, [key_of("a")], 40)[0]
    assert isinstance(snapshot, Snapshot)
    assert snapshot.block.overwrite


def replicas_of(*prompts: str) -> list[ReplicaBlock]:
    source = Engine(EngineSettings(capacity_bytes=64 * PAGE))
    define(source, "chat")
    names = list(dict.fromkeys(word for prompt in prompts for word in words(prompt)))
    for word in names:
        put(source, "chat", word, now_ms=1)
    blocks, misses = source.handle(
        DescribeReplicas([(SPACE, key_of(one)) for one in (*names, "z")]), 1
    )[0]
    assert misses == {len(names): Miss.NEVER_STORED}
    return blocks


@pytest.mark.parametrize("case", ["new", "reversed", "present", "deleted", "invalid"])
def test_a_batch_of_replicas_equals_the_same_blocks_one_by_one(case: str) -> None:
    blocks = replicas_of("aaaaaa", "aab", "c")
    if case == "reversed":
        blocks.reverse()
    if case == "invalid":
        blocks[2] = blocks[2]._replace(group=0)
    results = []
    for size in (len(blocks), 1):
        engine = Engine(EngineSettings(capacity_bytes=64 * PAGE))
        define(engine, "chat")
        if case == "present":
            put(engine, "chat", "aa", content=2, now_ms=2)
        answers = [
            answer
            for at in range(0, len(blocks), size)
            for answer in engine.handle(BeginReplicas(blocks[at : at + size]), 2)[0]
        ]
        check_invariants(engine)
        if case == "deleted":
            engine.handle(
                Delete(SPACE, blocks[0].fingerprint_digest, (key_of("c"),), (slot("c"),)), 2
            )
        grants = [answer.id for answer in answers if isinstance(answer, ReplicaGrant)]
        inserter = engine._state.inserter
        with mock.patch.object(inserter, "add", wraps=inserter.add) as add:
            if size > 1:
                outcomes = engine.handle(CommitReplicas(grants), 3)[0]
                assert add.call_count == 1 or case not in ("new", "invalid")
            else:
                outcomes = [engine.handle(CommitReplica(grant), 3)[0] for grant in grants]
        check_invariants(engine)
        stored = engine.handle(DescribeReplicas([(SPACE, block.key) for block in blocks]), 3)[0]
        results.append((list(map(type, answers)), outcomes, stored, engine.status()))
    assert results[0] == results[1]


def test_a_batch_of_replicas_does_not_evict_the_parent_of_a_later_block() -> None:
    """Method: the parent is the next victim, and in the batch it separates two new blocks."""
    engine = Engine(EngineSettings(capacity_bytes=4 * PAGE, eviction="radix-lru"))
    define(engine, "chat")
    for word in "awxy":
        put(engine, "chat", word, now_ms=1)
    answers, _ = engine.handle(BeginReplicas(replicas_of("c", "ab")), 2)
    assert answers[1] is Outcome.ALREADY_STORED
    engine.handle(CommitReplicas([answers[0].id, answers[2].id]), 2)
    check_invariants(engine)
    assert lookup(engine, "chat", "ab", 2).present == 2
