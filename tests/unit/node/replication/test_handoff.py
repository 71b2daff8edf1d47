"""Returning: what others refuse stays here, and is not offered for ever; all else goes.

Method: the node stands between two others in virtual time, one of which refuses some blocks.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.node.engine.events import (
    BUCKETS,
    DropBlocks,
    FindMissing,
    GetDigest,
    NamespaceId,
    Policy,
    Replicate,
    slots_of,
)
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.replication.handoff import TRIES_MAX, Handoff, RejectedBlocks
from kvorum.node.replication.stream import BackfillThrottle
from kvorum.placement import ClusterMap, Member, SlotMap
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
    """The link to another member, which answers at once, and the comparison with it.

    Attributes:
        peer: the other member.
        blocks: keys of what it has.
        refuses: keys of what it does not take.
        offers: how often each block was offered.
        life: its incarnation.
        is_cut_off: whether its pipe lets go whatever is put into it.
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

    async def tell(self, event: object) -> Any:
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


def stand_between(second: Home, third: Home) -> Handoff:
    """Return what hands back to two others."""
    config = SimpleNamespace(pipe_entries_max=100, pipe_bytes_max=1 << 20)
    return Handoff(
        cast("Any", SimpleNamespace(map=MAP, serves=lambda _: True)),
        MEMBERS[0],
        cast("Any", [(second, second), (third, third)]),
        cast("Any", SimpleNamespace(slots=frozenset())),
        BackfillThrottle(cast("Any", config), 1 << 30),
    )


@pytest.mark.slow
def test_what_others_refuse_stays_and_is_offered_less_and_less_often() -> None:
    second, third, engine = Home(MEMBERS[1], REFUSED), Home(MEMBERS[2], set()), Engine()
    returning = stand_between(second, third)

    async def pass_hours() -> None:
        for _ in range(HOURS_S // 10):
            await returning.run_once(cast("Any", engine), RECORD)
            await asyncio.sleep(10)

    async def live() -> None:
        await returning.run_once(cast("Any", engine), RECORD)
        assert engine.blocks.keys() == REFUSED, "only what was refused is left"
        assert returning.kept_blocks == len(REFUSED)
        await pass_hours()
        assert engine.blocks.keys() == REFUSED
        assert second.offers == {key: TRIES_MAX if key in REFUSED else 1 for key in BLOCKS}

        second.peer_incarnation, second.refuses = 2, set()  # born again, with room
        await pass_hours()
        assert not engine.blocks
        assert returning.kept_blocks == 0

    virtual.run(live())


def test_what_a_pipe_let_go_is_offered_until_it_arrives() -> None:
    """Goal: a store that was taken in others' place comes home, however long pipes are full."""
    second, third, engine = Home(MEMBERS[1], set()), Home(MEMBERS[2], set()), Engine()
    returning = stand_between(second, third)

    async def live() -> None:
        second.is_cut_off = True
        for _ in range(HOURS_S // 10):
            await returning.run_once(cast("Any", engine), RECORD)
            assert engine.blocks == BLOCKS
            await asyncio.sleep(10)
        second.is_cut_off = False
        await returning.run_once(cast("Any", engine), RECORD)
        assert not engine.blocks
        assert second.blocks == BLOCKS.keys()

    virtual.run(live())


@pytest.mark.parametrize("buckets", [(), (0,), (1, BUCKETS - 1), range(BUCKETS)])
def test_only_foreign_slots_of_nonempty_buckets_are_listed(buckets) -> None:
    listed = []

    async def tell(event):
        if isinstance(event, GetDigest):
            return SimpleNamespace(sums=[int(bucket in buckets) for bucket in range(BUCKETS)])
        listed.extend(event.slots)
        return ()

    handoff = stand_between(Home(MEMBERS[1], set()), Home(MEMBERS[2], set()))
    virtual.run(handoff.run_once(SimpleNamespace(tell=tell), RECORD))
    slots = sorted(slot for bucket in buckets for slot in slots_of(bucket))
    assert sorted(listed) == [slot for slot in slots if MEMBERS[0] not in MAP.homes(0, slot, 2)]


def test_a_namespace_that_is_gone_is_forgotten() -> None:
    engine, home = Engine(), Home(MEMBERS[1], REFUSED)
    returning = stand_between(home, Home(MEMBERS[2], set()))
    virtual.run(returning.run_once(cast("Any", engine), RECORD))
    returning.retain([NAMESPACE])
    assert returning.kept_blocks == len(REFUSED)
    returning.retain([])
    assert returning.kept_blocks == 0


def test_a_block_that_is_gone_from_here_is_forgotten() -> None:
    engine = Engine()
    returning = stand_between(Home(MEMBERS[1], REFUSED), Home(MEMBERS[2], set()))
    virtual.run(returning.run_once(cast("Any", engine), RECORD))
    del engine.blocks[min(REFUSED)]
    virtual.run(returning.run_once(cast("Any", engine), RECORD))
    assert returning.kept_blocks == 1


def test_what_was_stored_in_the_place_of_a_refused_block_is_offered_at_once() -> None:
    refusals, block = RejectedBlocks(), BLOCKS[min(REFUSED)]
    refusals.record([block], (1,), 0.0)
    assert refusals.due([block], (1,), 1.0) == []
    newer = block._replace(clock=block.clock + 1)
    assert refusals.due([block, newer], (1,), 1.0) == [newer]
    assert refusals.rejected([block, newer]) == [block]
