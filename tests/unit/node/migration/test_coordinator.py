"""Whoever has the lease moves slots, step by step, and another node goes on when it is gone."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvorum.consensus.machines import Kind
from kvorum.consensus.machines.control.migrations import cancel_moves
from kvorum.node.migration.coordinator import EVENTUAL, STRONG, TTL_S
from kvorum.placement import Action, Batch, MoveStep
from kvorum.placement.moves import ACTIONS
from tests.integration.support.settling import eventually_async
from tests.unit.client import virtual
from tests.unit.node.migration.fake_control import Control, Hands, mover

WAY = (
    MoveStep.PREPARE,
    MoveStep.COPY,
    MoveStep.VERIFY,
    MoveStep.SWITCH,
    MoveStep.CLEAN,
)
BATCHES = (Batch(0, 1, (3, 4)), Batch(0, 1, (9,)), Batch(1, 0, (9_000,)))


@asynccontextmanager
async def driving(
    control: Control, eventual: Hands, strong: Hands, name: str = "a"
) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(mover(control, name, eventual, strong).run())
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_a_plan_is_carried_out_action_by_action_in_both_tiers() -> None:
    control, eventual, strong = Control(), Hands(), Hands()
    async with driving(control, eventual, strong):
        control.log.plan(*BATCHES)
        await control.over()
        for hands, theirs in ((eventual, EVENTUAL), (strong, STRONG)):
            way = [(step, one) for step in WAY for one in ACTIONS[step] if one in theirs]
            assert Counter(hands.done) == Counter(way * len(BATCHES))
        assert [control.log.owner(slot) for slot in (3, 4, 9, 9_000)] == [1, 1, 1, 0]
        await eventually_async(lambda: control.machine.leases.table.get(b"moves") is None)


async def test_what_is_not_done_is_never_taken_for_done() -> None:
    control, eventual, strong = Control(), Hands(), Hands()
    strong.fails = {Action.COMPLETE}
    async with driving(control, eventual, strong):
        control.log.plan(BATCHES[0])
        await eventually_async(lambda: strong.done.count((MoveStep.VERIFY, Action.COMPLETE)) >= 3)
        assert control.log.owner(3) == 0
        assert strong.done.count((MoveStep.VERIFY, Action.RESUME)) >= 3  # writes go on
        strong.fails.clear()
        await control.over()
        assert control.log.owner(3) == 1


async def test_a_cancelled_batch_is_broken_off_and_given_back() -> None:
    control, eventual, strong = Control(), Hands(), Hands()
    eventual.blocks = {Action.CARRY}
    async with driving(control, eventual, strong):
        control.log.plan(BATCHES[0])
        await eventually_async(lambda: eventual.blocked == 1)
        await control.submit(Kind.CANCEL_MOVES, cancel_moves(), 1.0)
        await control.over()
    assert eventual.broken_off == 1
    assert control.log.owner(3) == 0
    assert (MoveStep.CANCEL, Action.DROP) in eventual.done


@virtual.timed
async def test_another_node_takes_over_from_one_that_died() -> None:
    control, first, second = Control(), Hands(), Hands()
    first.blocks = {Action.COMPARE}
    async with driving(control, first, first, "a") as dying:
        control.log.plan(BATCHES[0])
        await eventually_async(
            lambda: bool(first.done) and control.log.entries[0].step is MoveStep.VERIFY
        )
        async with driving(control, second, second, "b"):
            await asyncio.sleep(3 * TTL_S)
            assert not second.done  # the lease is renewed
            dying.cancel()
            await control.over()
    assert {step for step, _ in second.done} == {MoveStep.VERIFY, MoveStep.SWITCH, MoveStep.CLEAN}
    assert max(first.tokens) < min(second.tokens)


@virtual.timed
async def test_who_lost_the_lease_stops() -> None:
    control, hands = Control(), Hands()
    hands.blocks = {Action.CARRY}
    async with driving(control, hands, hands):
        control.log.plan(BATCHES[0])
        await eventually_async(lambda: hands.blocked == 1)
        control.is_cut = True
        await eventually_async(lambda: hands.broken_off == 1)
        control.is_cut, hands.blocks = False, set()
        await control.over()
    assert len(hands.tokens) == 2
