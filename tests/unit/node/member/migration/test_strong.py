"""Strong-tier slots are handed over only at an epoch in which the target owns them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.encoding import Writer
from kvorum.consensus.machines.shard.slot_ownership import TransitionSlots
from kvorum.core.errors import UnavailableError
from kvorum.node.member.migration.strong import StrongMigrator
from kvorum.placement.move_driver import Order
from kvorum.placement.moves import Action, Batch, Fence, MoveStep
from kvorum.placement.slots import SlotMap


@pytest.mark.parametrize("action", [Action.LEAVE, Action.OPEN])
async def test_lagging_migrator_waits_for_the_switch(action: Action) -> None:
    epochs = []

    async def submit(_: int, kind: Kind, body: bytes) -> Result:
        assert kind is Kind.TURN_SLOTS
        epochs.append(TransitionSlots.decode(body).epoch)
        return Result(Outcome.OK, Writer().u64(1).u64(1).finish())

    machine = ControlMachine()
    machine.epoch, machine.slots = 7, SlotMap.even(1)
    groups = SimpleNamespace(control=SimpleNamespace(machine=machine))
    mover = StrongMigrator(cast("Any", SimpleNamespace(submit=submit)), cast("Any", groups))
    order = Order(1, Batch(0, 1, (3,)), MoveStep.SWITCH, action, Fence(1, 1))
    with pytest.raises(UnavailableError):
        await mover.carry_out(order)
    assert not epochs
    machine.epoch, machine.slots = 8, SlotMap((1,) * len(machine.slots.owners))
    assert await mover.carry_out(order)
    assert epochs[-1] == 8
