"""ServedSlots: both shards serve a migrating slot, until the source releases it."""

from __future__ import annotations

import pytest

from kvorum.consensus.machines.control.migrations import MoveEntry
from kvorum.core.errors import UnavailableError
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.placement.moves import COPYING, SWITCHED, Batch, MoveStep
from kvorum.placement.plan import Move, apply
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member

MEMBERS = tuple(Member(f"n{at}", "a", at, f"127.0.0.1:{7_000 + at}") for at in range(3))
FIRST = ClusterMap("c", 1, MEMBERS, SlotMap.even(2))
AFTER = ClusterMap("c", 2, MEMBERS, apply(FIRST.slots, [Move(3, 0, 1)]))
BATCH = Batch(0, 1, (3,))
NUMBER = 7


class Shard:
    """A node of a shard, and the slot maps sent to its data process."""

    def __init__(self, shard: int) -> None:
        self.sent: list[SlotMap] = []
        self.unreachable = False
        self.served_slots = ServedSlots(shard, FIRST, self._send)

    async def _send(self, slots: SlotMap) -> None:
        if self.unreachable:
            raise UnavailableError("no response")
        self.sent.append(slots)

    async def advance_to(self, step: MoveStep) -> None:
        await self.served_slots.update_move(NUMBER, MoveEntry(NUMBER, BATCH, step, 0))


async def test_both_shards_serve_a_slot_throughout_its_migration() -> None:
    source, target, other = Shard(0), Shard(1), Shard(2)
    for step in list(MoveStep)[:7]:
        for one in (source, target, other):
            if step is MoveStep.SWITCH:
                await one.served_slots.adopt(AFTER)
            await one.advance_to(step)
        serving = [one.served_slots.serves(3) for one in (source, target, other)]
        is_under_way = step in COPYING | SWITCHED
        owner = [step < MoveStep.SWITCH, step >= MoveStep.SWITCH]
        assert serving == [*([True, True] if is_under_way else owner), False]
        assert source.served_slots.forward_targets == ({3: 1} if is_under_way else {})
        assert target.served_slots.forward_targets == {}
    assert other.served_slots.moves == {}
    assert [one.served_slots.slots for one in (source, target)] == [AFTER.slots] * 2


async def test_only_the_source_serves_a_slot_after_a_cancelled_migration() -> None:
    source, target = Shard(0), Shard(1)
    for step in (MoveStep.PREPARE, MoveStep.COPY, MoveStep.CANCEL):
        await source.advance_to(step)
        await target.advance_to(step)
    assert (source.served_slots.serves(3), target.served_slots.serves(3)) == (True, False)


async def test_released_slot_is_no_longer_served_but_is_still_forwarded() -> None:
    source = Shard(0)
    await source.served_slots.adopt(AFTER)
    await source.advance_to(MoveStep.CLEAN)
    await source.served_slots.release(NUMBER)
    assert not source.served_slots.serves(3)
    assert source.served_slots.forward_targets == {3: 1}
    await source.served_slots.update_move(NUMBER, None)
    assert source.served_slots.forward_targets == {}


async def test_slot_is_not_served_before_the_data_process_applies_the_map() -> None:
    target = Shard(1)
    target.unreachable = True
    with pytest.raises(UnavailableError):
        await target.advance_to(MoveStep.PREPARE)
    assert not target.served_slots.serves(3)
    target.unreachable = False
    await target.advance_to(MoveStep.PREPARE)
    assert target.served_slots.serves(3)
    assert [slots.owner(3) for slots in target.sent] == [1]
