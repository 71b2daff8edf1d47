"""Handoff: rejected blocks are kept and retried a limited number of times; the rest are dropped.

Method: a node hands off to two members in virtual time, one of which rejects some blocks.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.node.engine.events.base import NamespaceId, Policy, Replicate
from kvorum.node.engine.events.cluster import BUCKETS, DropBlocks, FindMissing, GetDigest, slots_of
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.member.replication.handoff import TRIES_MAX, Handoff, RejectedBlocks
from kvorum.node.member.replication.throttle import BackfillThrottle
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from tests.unit.client import virtual

MEMBERS = tuple(Member(f"n{zone}", zone, 0, f"n{zone}:1") for zone in "abc")
MAP = ClusterMap("c", 1, MEMBERS, SlotMap.even(1))
NAMESPACE = NamespaceId("t", "n")
RECORD = cast("Any", SimpleNamespace(id=NAMESPACE, policy=Policy(2)))
SLOT = 1
"""A slot that belongs to the second and the third member."""
BLOCKS = {
    bytes([at]): Replicate(NAMESPACE, bytes([at]), SLOT, 2, 1, 10, overwrite=False)
    for at in range(10)
}
REFUSED = set(list(BLOCKS)[3:5])
HOURS_S = 2 * 3_600


class Home:
    """A fake stream to another member, which responds immediately, and its comparer.

    Attributes:
        peer: the other member.
        blocks: the keys of its blocks.
        refuses: the keys that it rejects.
        offers: how often each block was offered.
        peer_incarnation: its incarnation.
        is_cut_off: whether its replication queue drops every entry.
    """

    connected = True
    is_draining = False

    def __init__(self, peer: Member, refuses: set[bytes]) -> None:
        self.peer = peer
        self.blocks = set[bytes]()
        self.queue = ReplicationQueue(100, 1 << 20)
        self.refuses = refuses
        self.offers = Counter[bytes]()
        self.peer_incarnation = 1
        self.is_cut_off = False

    async def missing(
        self, _: NamespaceId, slots: Collection[int], *, releasing: bool
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        assert releasing
        assert slots == [SLOT]
        yield tuple(block for key, block in BLOCKS.items() if key not in self.blocks)

    def offer(self, effect: Replicate) -> None:
        self.offers[effect.key] += 1
        if self.is_cut_off:
            self.queue.overflowed += 1
            return
        last = self.queue.push(effect, 0)
        self.queue.take()
        refused = effect.key in self.refuses
        self.queue.acknowledge(last, refused=[last] if refused else [])
        if not refused:
            self.blocks.add(effect.key)


class Engine:
    """An engine that has some blocks of one namespace."""

    def __init__(self) -> None:
        self.blocks = dict(BLOCKS)

    async def apply(self, event: object) -> Any:
        match event:
            case GetDigest():
                return SimpleNamespace(sums=[1] * BUCKETS)
            case FindMissing():
                return tuple(self.blocks.values())
            case DropBlocks():
                for block in event.blocks:
                    del self.blocks[block.key]
                return len(event.blocks)
        raise AssertionError(event)


def make_handoff(second: Home, third: Home) -> Handoff:
    """Return a `Handoff` to the two other members."""
    config = SimpleNamespace(pipe_entries_max=100, pipe_bytes_max=1 << 20)
    return Handoff(
        cast("Any", SimpleNamespace(map=MAP, serves=lambda _: True)),
        MEMBERS[0],
        cast("Any", [(second, second), (third, third)]),
        cast("Any", SimpleNamespace(slots=frozenset())),
        BackfillThrottle(cast("Any", config), 1 << 30),
    )


@pytest.mark.slow
def test_rejected_blocks_are_kept_and_retried_a_limited_number_of_times() -> None:
    second, third, engine = Home(MEMBERS[1], REFUSED), Home(MEMBERS[2], set()), Engine()
    handoff = make_handoff(second, third)

    async def pass_hours() -> None:
        for _ in range(HOURS_S // 10):
            await handoff.run_once(cast("Any", engine), RECORD)
            await asyncio.sleep(10)

    async def scenario() -> None:
        await handoff.run_once(cast("Any", engine), RECORD)
        assert engine.blocks.keys() == REFUSED, "only what was refused is left"
        assert handoff.kept_blocks == len(REFUSED)
        await pass_hours()
        assert engine.blocks.keys() == REFUSED
        assert second.offers == {key: TRIES_MAX if key in REFUSED else 1 for key in BLOCKS}

        second.peer_incarnation, second.refuses = 2, set()  # restarted, with free memory
        await pass_hours()
        assert not engine.blocks
        assert handoff.kept_blocks == 0

    virtual.run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_blocks_dropped_by_queue_overflow_are_offered_until_they_arrive() -> None:
    """Goal: a block held for other members reaches them, however long their queues are full."""
    second, third, engine = Home(MEMBERS[1], set()), Home(MEMBERS[2], set()), Engine()
    handoff = make_handoff(second, third)

    async def scenario() -> None:
        second.is_cut_off = True
        for _ in range(HOURS_S // 10):
            await handoff.run_once(cast("Any", engine), RECORD)
            assert engine.blocks == BLOCKS
            await asyncio.sleep(10)
        second.is_cut_off = False
        await handoff.run_once(cast("Any", engine), RECORD)
        assert not engine.blocks
        assert second.blocks == BLOCKS.keys()

    virtual.run(scenario())


@pytest.mark.parametrize("buckets", [(), (0,), (1, BUCKETS - 1), range(BUCKETS)])
def test_only_foreign_slots_of_nonempty_buckets_are_listed(buckets) -> None:
    listed = []

    async def apply(event):
        if isinstance(event, GetDigest):
            return SimpleNamespace(sums=[int(bucket in buckets) for bucket in range(BUCKETS)])
        listed.extend(event.slots)
        return ()

    handoff = make_handoff(Home(MEMBERS[1], set()), Home(MEMBERS[2], set()))
    virtual.run(handoff.run_once(SimpleNamespace(apply=apply), RECORD))
    slots = sorted(slot for bucket in buckets for slot in slots_of(bucket))
    assert sorted(listed) == [slot for slot in slots if MEMBERS[0] not in MAP.homes(0, slot, 2)]


def test_rejections_of_a_removed_namespace_are_forgotten() -> None:
    engine, home = Engine(), Home(MEMBERS[1], REFUSED)
    handoff = make_handoff(home, Home(MEMBERS[2], set()))
    virtual.run(handoff.run_once(cast("Any", engine), RECORD))
    handoff.retain([NAMESPACE])
    assert handoff.kept_blocks == len(REFUSED)
    handoff.retain([])
    assert handoff.kept_blocks == 0


def test_rejection_of_a_locally_removed_block_is_forgotten() -> None:
    engine = Engine()
    handoff = make_handoff(Home(MEMBERS[1], REFUSED), Home(MEMBERS[2], set()))
    virtual.run(handoff.run_once(cast("Any", engine), RECORD))
    del engine.blocks[min(REFUSED)]
    virtual.run(handoff.run_once(cast("Any", engine), RECORD))
    assert handoff.kept_blocks == 1


def test_newer_version_of_a_rejected_block_is_offered_immediately() -> None:
    refusals, block = RejectedBlocks(), BLOCKS[min(REFUSED)]
    refusals.record([block], (1,), 0.0)
    assert refusals.due([block], (1,), 1.0) == []
    newer = block._replace(clock=block.clock + 1)
    assert refusals.due([block, newer], (1,), 1.0) == [newer]
    assert refusals.rejected([block, newer]) == [block]
