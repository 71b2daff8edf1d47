"""Slot ownership transitions: which shard serves reads and writes, and fencing of stale ones."""

from __future__ import annotations

import pytest

from kvorum.consensus.machines.command import Kind, Outcome, Proposal
from kvorum.consensus.machines.shard.commands import Ownership, encode_commit, slot_bits
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.slot_ownership import (
    MigrationStage,
    SlotOwnership,
    Transition,
    TransitionSlots,
)
from kvorum.placement.moves import Fence
from tests.unit.consensus.machines.proposing import CLIENT, SOON_MS, block, restored
from tests.unit.consensus.machines.sharding import Shard

SLOT = 5
FAR = 6


class MigratingShard(Shard):
    """A shard that acquires and releases slots."""

    def turn(self, turn: Transition, serial: int = 1, **more: int) -> Outcome:
        body = TransitionSlots(Fence(1, serial), (SLOT, FAR), turn, **more).encode()
        return self.run(Kind.TURN_SLOTS, body).outcome

    def write(self, epoch: int = 9) -> Outcome:
        return self.commit(block(slot=SLOT, condition=0), epoch=epoch)[0].outcome

    @property
    def stage(self) -> MigrationStage:
        return self.machine.slot_ownership.migrations.stage(SLOT)


def site(*, owns: bool) -> MigratingShard:
    made = MigratingShard(ShardMachine())
    made.own(epoch=2, slots=slot_bits({SLOT, FAR, 7} if owns else {7}))
    return made


@pytest.mark.parametrize("owns", [True, False])
def test_invalid_transition_is_refused(owns: bool) -> None:
    outcomes = {
        Transition.FREEZE: Outcome.OK if owns else Outcome.NOT_OWNER,
        Transition.UNFREEZE: Outcome.OK if owns else Outcome.NOT_OWNER,
        Transition.RELEASE: Outcome.FORBIDDEN if owns else Outcome.OK,  # an owner needs an epoch
        Transition.IMPORT: Outcome.FORBIDDEN if owns else Outcome.OK,
        Transition.SERVE_READS: Outcome.OK if owns else Outcome.FORBIDDEN,
        Transition.ACTIVATE: Outcome.OK if owns else Outcome.FORBIDDEN,
    }
    for turn, outcome in outcomes.items():
        shard = site(owns=owns)
        ownership = shard.machine.ownership
        assert shard.turn(turn, epoch=0) is outcome, turn
        assert shard.machine.ownership == ownership


def test_handoff_holds_writes_at_both_shards_but_not_reads() -> None:
    source, target = site(owns=True), site(owns=False)
    assert source.turn(Transition.FREEZE) is Outcome.OK
    assert source.write() is Outcome.HELD
    assert source.machine.slot_ownership.serves_reads(SLOT)
    assert source.commit(block(2, slot=7))[0].outcome is Outcome.OK  # other slots continue
    assert target.turn(Transition.IMPORT, origin=0) is Outcome.OK
    assert (target.write(), target.machine.slot_ownership.serves_reads(SLOT)) == (
        Outcome.HELD,
        False,
    )
    assert target.turn(Transition.SERVE_READS, revision=1_000) is Outcome.OK
    assert (target.write(), target.machine.slot_ownership.serves_reads(SLOT)) == (
        Outcome.HELD,
        True,
    )
    assert source.turn(Transition.RELEASE, epoch=5) is Outcome.OK
    assert (source.write(), source.machine.slot_ownership.serves_reads(SLOT)) == (
        Outcome.NOT_OWNER,
        False,
    )
    assert target.turn(Transition.ACTIVATE, epoch=5) is Outcome.OK
    assert target.write() is Outcome.OK
    assert target.machine.revision > 1_000


def test_maps_neither_move_a_migrating_slot_nor_undo_transitions() -> None:
    source, target = site(owns=True), site(owns=False)
    moved = slot_bits({7})
    source.turn(Transition.FREEZE)
    target.turn(Transition.IMPORT)
    source.own(epoch=5, slots=moved)
    target.own(epoch=5, slots=slot_bits({SLOT, FAR, 7}))
    assert source.machine.ownership.owns(SLOT)
    assert not target.machine.ownership.owns(SLOT)
    late = site(owns=True), site(owns=False)
    late[0].turn(Transition.RELEASE, epoch=5)
    late[1].turn(Transition.IMPORT)
    late[1].turn(Transition.SERVE_READS)
    late[1].turn(Transition.ACTIVATE, epoch=5)
    late[0].own(epoch=4, slots=slot_bits({SLOT, FAR, 7}))  # an older map
    late[1].own(epoch=4, slots=moved)
    assert [one.machine.ownership.owns(SLOT) for one in late] == [False, True]
    late[1].own(epoch=5, slots=slot_bits({SLOT, FAR, 7, 8}))  # the move's map adds a slot
    assert late[1].machine.ownership.owns(8)
    assert late[1].write(epoch=1) is Outcome.OK  # imported with its history


def test_transition_with_a_stale_fence_is_refused() -> None:
    shard = site(owns=True)
    assert shard.turn(Transition.UNFREEZE, serial=3) is Outcome.OK
    assert shard.turn(Transition.FREEZE, serial=2) is Outcome.STALE_TOKEN
    assert shard.write() is Outcome.OK
    assert shard.turn(Transition.FREEZE, serial=3) is Outcome.OK
    restart = MigratingShard(restored(shard.machine))
    assert (restart.turn(Transition.UNFREEZE, serial=2), restart.stage) == (
        Outcome.STALE_TOKEN,
        MigrationStage.FROZEN,
    )


def test_write_retried_after_its_slot_moved_takes_effect_once() -> None:
    """The session stays with the source group, which remembers the earlier result."""
    shard = site(owns=True)
    shard.run(Kind.OPEN_SESSION, client=CLIENT, deadline_ms=SOON_MS)
    write = Proposal(client=CLIENT, sequence=1, lowest=1, deadline_ms=SOON_MS)
    late = Proposal(client=CLIENT, sequence=2, lowest=1, deadline_ms=SOON_MS)
    body = encode_commit(9, [block(slot=SLOT, condition=0)])
    first = shard.apply(write.command(Kind.COMMIT, body))
    version = shard.machine.revision
    shard.turn(Transition.FREEZE)
    shard.turn(Transition.RELEASE, epoch=5)
    assert shard.apply(write.command(Kind.COMMIT, body)) == first
    refused = shard.apply(late.command(Kind.COMMIT, body))
    assert refused.body[0] == Outcome.NOT_OWNER
    found = shard.machine.block(7, block().key)
    assert found is not None
    assert found.version == version


def test_import_is_refused_before_the_group_knows_its_zones() -> None:
    assert MigratingShard(ShardMachine()).turn(Transition.IMPORT) is Outcome.FORBIDDEN


def test_ownership_is_stored_as_given() -> None:
    shard = site(owns=True)
    assert shard.machine.ownership == Ownership(2, 2, 3, slot_bits({SLOT, FAR, 7}))


def test_is_switching_to_holds_only_while_a_transition_is_pending() -> None:
    slot_ownership = SlotOwnership()
    slot_ownership.own(Ownership(1, 2, 3, slot_bits({1, 2})))
    switched = Ownership(2, 2, 3, slot_bits({1}))
    assert not slot_ownership.is_switching_to(switched)
    slot_ownership.transition(TransitionSlots(Fence(1, 1), (2,), Transition.FREEZE))
    assert slot_ownership.is_switching_to(switched)
    assert not slot_ownership.is_switching_to(switched._replace(slots=slot_bits({1, 3})))
    slot_ownership.transition(TransitionSlots(Fence(1, 2), (2,), Transition.RELEASE, epoch=2))
    assert not slot_ownership.is_switching_to(switched)
