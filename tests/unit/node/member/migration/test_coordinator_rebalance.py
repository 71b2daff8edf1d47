"""Rebalancer: planning, refusal of invalid targets, progress and cancellation."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.member.migration import context
from kvorum.node.member.migration.coordinator import Rebalancer, RebalanceTarget, planned_moves
from kvorum.placement.moves import MoveStep
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from tests.unit.node.member.migration.fake_control import Control

CALL_S = 10.0
HALF = limits.SLOTS // 2


def rebalancer(control: Control | None, pin_error: Exception | None = None) -> Rebalancer:
    context = cast("Any", SimpleNamespace(groups=SimpleNamespace(control=control)))
    made = Rebalancer(context)
    made._pins = AsyncMock(check=AsyncMock(side_effect=pin_error))
    return made


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("goal", [RebalanceTarget(remove=(1,)), RebalanceTarget(weights={0: 3})])
async def test_no_plan_starts_if_its_pins_do_not_fit(goal: RebalanceTarget, dry_run: bool) -> None:
    control = Control()
    with pytest.raises(InvalidArgumentError, match="no room"):
        await rebalancer(control, InvalidArgumentError("no room")).rebalance(
            goal, CALL_S, dry_run=dry_run
        )
    assert control.log.entries == []


async def test_rebalance_is_previewed_started_tracked_and_cancelled() -> None:
    control = Control()
    service = rebalancer(control)
    shown = await service.rebalance(RebalanceTarget(remove=(1,)), CALL_S, dry_run=True)
    assert sum(len(batch.slots) for batch in shown) == HALF
    assert control.log.entries == []
    assert await service.rebalance(RebalanceTarget(remove=(1,), bytes_per_s=77), CALL_S) == shown
    state = await service.state(CALL_S)
    assert (state.slots, state.moved, state.bytes_per_s) == (HALF, 0, 77)
    assert state.driver == ""
    with pytest.raises(InvalidArgumentError, match="already in progress"):
        await service.rebalance(RebalanceTarget(remove=(0,)), CALL_S)
    first = control.log.entries[0]
    control.log.walk(first, MoveStep.SWITCH)
    assert await service.cancel((), CALL_S) == len(shown) - 1
    state = await service.state(CALL_S)
    assert state.moved == len(first.batch.slots)
    assert state.cancelled == HALF - len(first.batch.slots)


async def test_rebalance_with_nothing_to_move_creates_no_plan() -> None:
    control = Control()
    assert await rebalancer(control).rebalance(RebalanceTarget(), CALL_S) == ()
    assert context.rate_limit_of(control.machine) == 1 << 40


async def test_rebalancer_outside_the_control_group_is_unavailable() -> None:
    with pytest.raises(UnavailableError, match="not a member"):
        await rebalancer(None).state(CALL_S)


def test_shards_that_cannot_take_slots_are_refused() -> None:
    members = [Member(f"{zone}0", zone, 0, f"h{zone}:1") for zone in "ab"]
    members.append(Member("a1", "a", 1, "h:2"))
    known = ClusterMap("c", 1, tuple(members), SlotMap((0,) * limits.SLOTS))
    with pytest.raises(InvalidArgumentError, match="no member in b"):
        planned_moves(known, RebalanceTarget(add=(1,)))
    with pytest.raises(InvalidArgumentError, match="unknown shard 2"):
        planned_moves(known, RebalanceTarget(add=(2,)))
    with pytest.raises(InvalidArgumentError, match="no shards"):
        planned_moves(known, RebalanceTarget(remove=(0,)))
