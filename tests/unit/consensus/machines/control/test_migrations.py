"""Slot migrations in the control machine: planned atomically and advanced step by step."""

from __future__ import annotations

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.commands import LeaseGuard, decode_slots
from kvorum.consensus.machines.control.machine import MOVE, SLOTS, ControlMachine
from kvorum.consensus.machines.control.migrations import MoveEntry, PlanMoves
from kvorum.consensus.machines.control.nodes import NodeState
from kvorum.placement.moves import Batch, MoveStep
from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from tests.unit.consensus.machines.controlling import numbered, remove
from tests.unit.consensus.machines.manual_commands import (
    move_slots,
    set_slots,
)
from tests.unit.consensus.machines.moving import Mover
from tests.unit.consensus.machines.proposing import restored

FIRST = Batch(0, 1, (3, 4, 70))
SECOND = Batch(0, 1, (5,))
BACK = Batch(1, 0, (9_000,))


@pytest.fixture
def mover() -> Mover:
    made = Mover(ControlMachine())
    made.bootstrap()
    return made


def test_slot_owner_changes_only_at_the_switch_step(mover: Mover) -> None:
    assert mover.plan(FIRST, SECOND) is Outcome.OK
    first, second = mover.entries
    for step in list(MoveStep)[1:7]:
        epoch = mover.machine.epoch
        mover.walk(first, step)
        moved = step >= MoveStep.SWITCH
        assert [mover.owner(slot) for slot in FIRST.slots] == [int(moved)] * 3
        assert mover.machine.epoch - epoch == (step is MoveStep.SWITCH)
    assert mover.owner(5) == 0
    assert mover.entry(second.number).step is MoveStep.PLANNED


def test_switch_and_new_slot_map_are_published_together(mover: Mover) -> None:
    """Method: a watcher that is handed one change at a time still gets both at once."""
    mover.plan(FIRST)
    mover.walk(mover.entries[0], MoveStep.VERIFY)
    before = mover.machine.revision
    mover.walk(mover.entries[0], MoveStep.SWITCH)
    changes = mover.machine.feed.since(before, 1)
    assert changes is not None
    assert [one.kind for one in changes] == [SLOTS, MOVE]
    assert decode_slots(changes[0].value)[1].owner(FIRST.slots[0]) == 1
    assert MoveEntry.decode(changes[1].value).step is MoveStep.SWITCH


def test_step_applies_once_and_only_from_the_expected_step(mover: Mover) -> None:
    mover.plan(FIRST)
    (entry,) = mover.entries
    assert mover.step(entry, MoveStep.PREPARE) is Outcome.OK
    revision = mover.machine.revision
    assert mover.step(entry, MoveStep.PREPARE, MoveStep.PLANNED) is Outcome.ALREADY_STORED
    assert mover.step(entry, MoveStep.VERIFY, MoveStep.COPY) is Outcome.CONDITION
    assert mover.step(entry, MoveStep.SWITCH, MoveStep.PREPARE) is Outcome.FORBIDDEN
    unknown = entry._replace(number=9_999)
    assert mover.step(unknown, MoveStep.COPY, MoveStep.PREPARE) is Outcome.NOT_FOUND
    assert mover.machine.revision == revision


def test_only_the_lease_holder_can_advance_a_move(mover: Mover) -> None:
    """Goal: a superseded driver must not switch a move that its successor rolled back."""
    mover.plan(FIRST)
    _, old = mover.acquire("a", lease="moves")
    mover.walk(mover.entries[0], MoveStep.VERIFY)
    _, new = mover.acquire("a", lease="moves")
    (entry,) = mover.entries
    assert mover.step(entry, MoveStep.SWITCH, guard=LeaseGuard("moves", old)) is Outcome.STALE_TOKEN
    assert mover.owner(3) == 0
    assert mover.step(entry, MoveStep.SWITCH, guard=LeaseGuard("moves", new)) is Outcome.OK


def test_plans_are_accepted_atomically_and_one_at_a_time(mover: Mover) -> None:
    assert mover.plan(FIRST, BACK._replace(source=0, target=1)) is Outcome.CONDITION
    assert mover.entries == []
    assert mover.plan(FIRST, BACK) is Outcome.OK
    assert mover.plan(SECOND) is Outcome.FORBIDDEN
    for entry in mover.entries:
        mover.walk(entry, MoveStep.DONE)
    assert len(mover.entries) == 2
    numbers = [entry.number for entry in mover.entries]
    assert mover.plan(SECOND) is Outcome.OK
    assert [entry.batch for entry in mover.entries] == [SECOND]
    assert mover.entries[0].number > max(numbers)


def test_plan_with_a_stale_epoch_or_token_is_refused(mover: Mover) -> None:
    late = PlanMoves(mover.machine.epoch + 1, (FIRST,)).encode()
    assert mover.run(Kind.PLAN_MOVES, late).outcome is Outcome.STALE_EPOCH
    assert mover.plan(FIRST, guard=LeaseGuard("moves", 1)) is Outcome.STALE_TOKEN


def test_target_shard_needs_a_member_in_each_zone(mover: Mover) -> None:
    assert mover.join(5, Member("k-a-2", "a", 2, "127.0.0.1:7900")) is Outcome.OK
    to_it = FIRST._replace(target=2)
    assert mover.plan(to_it) is Outcome.FORBIDDEN
    for at, zone in enumerate("bc"):
        mover.join(5, Member(f"k-{zone}-2", zone, 2, f"127.0.0.1:790{at + 1}"))
    assert mover.plan(to_it) is Outcome.OK


def test_cancel_rolls_back_moves_that_have_not_switched(mover: Mover) -> None:
    mover.plan(FIRST, SECOND, BACK)
    first, second, third = mover.entries
    mover.walk(first, MoveStep.SWITCH)
    mover.walk(second, MoveStep.COPY)
    assert mover.cancel(first.number, third.number) == 1
    assert mover.cancel() == 1
    assert mover.cancel() == 0
    assert [entry.step for entry in mover.entries] == [
        MoveStep.SWITCH,
        MoveStep.CANCEL,
        MoveStep.DONE,
    ]
    assert mover.step(second, MoveStep.SWITCH) is Outcome.FORBIDDEN
    assert mover.step(second, MoveStep.DONE) is Outcome.OK
    assert (mover.owner(3), mover.owner(5), mover.owner(9_000)) == (1, 0, 1)


def test_migrating_slots_cannot_be_moved_manually(mover: Mover) -> None:
    mover.plan(FIRST)
    (entry,) = mover.entries
    epoch = mover.machine.epoch
    by_hand = move_slots(epoch, [Move(3, 0, 1)])
    assert numbered(mover.run(Kind.MOVE_SLOTS, by_hand)) == (Outcome.FORBIDDEN, epoch)
    beside = move_slots(epoch, [Move(6, 0, 1)])
    assert numbered(mover.run(Kind.MOVE_SLOTS, beside)) == (Outcome.OK, epoch + 1)
    mover.walk(entry, MoveStep.SWITCH)
    back = set_slots(epoch + 2, SlotMap.even(2))
    assert mover.run(Kind.SET_SLOTS, back).outcome is Outcome.FORBIDDEN
    mover.walk(entry, MoveStep.DONE)
    assert mover.run(Kind.SET_SLOTS, back).outcome is Outcome.OK


def test_a_shard_keeps_its_last_node_until_its_moves_are_over(mover: Mover) -> None:
    """Method: all that shard 1 owns goes to shard 0; its nodes are marked down meanwhile."""
    slots = [slot for slot in range(16_384) if mover.owner(slot) == 1]
    cut = [Batch(1, 0, tuple(slots[at : at + 256])) for at in range(0, len(slots), 256)]
    assert mover.plan(*cut) is Outcome.OK
    *others, last = mover.entries
    for entry in others:
        mover.walk(entry, MoveStep.DONE)
    mover.walk(last, MoveStep.CLEAN)
    for zone in "abc":
        name = f"k-{zone}-1"
        for state in (NodeState.SUSPECT, NodeState.DOWN):
            assert mover.mark(state, 0, name) is Outcome.OK
    gone = [remove(mover, f"k-{zone}-1", 0) for zone in "abc"]
    assert gone == [Outcome.OK, Outcome.OK, Outcome.FORBIDDEN]
    mover.walk(last, MoveStep.DONE)
    assert remove(mover, "k-c-1", 0) is Outcome.OK


@pytest.mark.parametrize(
    "batches",
    [
        (),
        (Batch(0, 0, (3,)),),
        (Batch(0, 1, ()),),
        (Batch(0, 1, (4, 3)),),
        (Batch(0, 1, (3, 3)),),
        (Batch(0, 1, (16_384,)),),
        (Batch(0, 1, tuple(range(1_025))),),
        (Batch(0, 1, (3,)), Batch(0, 1, (3,))),
    ],
)
def test_invalid_plan_is_malformed(mover: Mover, batches: tuple[Batch, ...]) -> None:
    assert mover.plan(*batches) is Outcome.MALFORMED


def test_moves_survive_a_snapshot_and_reach_new_watchers(mover: Mover) -> None:
    mover.plan(FIRST, SECOND)
    mover.walk(mover.entries[0], MoveStep.COPY)
    copy = restored(mover.machine)
    assert isinstance(copy, ControlMachine)
    assert copy.moves.table.records() == mover.entries
    published = [one for one in copy.everything() if one.kind == MOVE]
    assert [MoveEntry.decode(one.value) for one in published] == mover.entries
