"""The lease holder migrates slots step by step, and another node takes over if it fails."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.control.migrations import cancel_moves
from kvorum.core import error_fields
from kvorum.core.errors import OverloadedError
from kvorum.node.member.migration.coordinator import EVENTUAL, STRONG, TTL_S
from kvorum.placement.moves import ACTIONS, Action, Batch, MoveStep
from tests.integration.support.settling import eventually_async
from tests.unit.client import virtual
from tests.unit.node.member.migration.fake_control import Control, FakeMigrator, make_coordinator

STEPS = (
    MoveStep.PREPARE,
    MoveStep.COPY,
    MoveStep.VERIFY,
    MoveStep.SWITCH,
    MoveStep.CLEAN,
)
BATCHES = (Batch(0, 1, (3, 4)), Batch(0, 1, (9,)), Batch(1, 0, (9_000,)))


@asynccontextmanager
async def driving(
    control: Control, eventual: FakeMigrator, strong: FakeMigrator, name: str = "a"
) -> AsyncIterator[asyncio.Task[None]]:
    task = asyncio.create_task(make_coordinator(control, name, eventual, strong).run())
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.smoke
async def test_a_plan_is_carried_out_action_by_action_in_both_tiers() -> None:
    control, eventual, strong = Control(), FakeMigrator(), FakeMigrator()
    async with driving(control, eventual, strong):
        control.log.plan(*BATCHES)
        await control.wait_finished()
        for migrator, theirs in ((eventual, EVENTUAL), (strong, STRONG)):
            expected = [(step, one) for step in STEPS for one in ACTIONS[step] if one in theirs]
            assert Counter(migrator.done) == Counter(expected * len(BATCHES))
        assert [control.log.owner(slot) for slot in (3, 4, 9, 9_000)] == [1, 1, 1, 0]
        await eventually_async(lambda: control.machine.leases.table.get(b"moves") is None)


@pytest.mark.slow
@pytest.mark.smoke
async def test_failed_action_is_retried_and_blocks_the_switch() -> None:
    control, eventual, strong = Control(), FakeMigrator(), FakeMigrator()
    strong.fails = {Action.COMPLETE}
    async with driving(control, eventual, strong):
        control.log.plan(BATCHES[0])
        await eventually_async(lambda: strong.done.count((MoveStep.VERIFY, Action.COMPLETE)) >= 3)
        assert control.log.owner(3) == 0
        assert strong.done.count((MoveStep.VERIFY, Action.RESUME)) >= 3  # writes resume
        strong.fails.clear()
        await control.wait_finished()
        assert control.log.owner(3) == 1


@pytest.mark.slow
@pytest.mark.smoke
async def test_cancelled_batch_stops_its_action_and_rolls_back() -> None:
    control, eventual, strong = Control(), FakeMigrator(), FakeMigrator()
    eventual.blocks = {Action.COPY_BLOCKS}
    async with driving(control, eventual, strong):
        control.log.plan(BATCHES[0])
        await eventually_async(lambda: eventual.blocked == 1)
        await control.submit(Kind.CANCEL_MOVES, cancel_moves(), 1.0)
        await control.wait_finished()
    assert eventual.cancelled_actions == 1
    assert control.log.owner(3) == 0
    assert (MoveStep.CANCEL, Action.DROP) in eventual.done


@virtual.timed
async def test_pins_that_do_not_fit_cancel_the_whole_plan() -> None:
    control, eventual = Control(), FakeMigrator()
    eventual.errors = {Action.COMPARE: OverloadedError("full", field=error_fields.PINNED_MAX)}
    async with driving(control, eventual, FakeMigrator()):
        control.log.plan(*BATCHES[:2])
        await control.wait_finished()
    assert [control.log.owner(slot) for slot in (3, 4, 9)] == [0, 0, 0]
    assert eventual.done.count((MoveStep.COPY, Action.COPY_BLOCKS)) == 1


@virtual.timed
async def test_a_batch_that_has_switched_waits_for_room_for_its_pins() -> None:
    control, eventual = Control(), FakeMigrator()
    eventual.errors = {Action.DROP: OverloadedError("full", field=error_fields.PINNED_MAX)}
    async with driving(control, eventual, FakeMigrator()):
        control.log.plan(BATCHES[0])
        await asyncio.sleep(3 * TTL_S)
        assert control.log.entries[0].step is MoveStep.CLEAN
        eventual.errors.clear()
        await control.wait_finished()


@virtual.timed
async def test_another_node_takes_over_from_one_that_died() -> None:
    control, first, second = Control(), FakeMigrator(), FakeMigrator()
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
            await control.wait_finished()
    assert {step for step, _ in second.done} == {MoveStep.VERIFY, MoveStep.SWITCH, MoveStep.CLEAN}
    assert max(first.tokens) < min(second.tokens)


@virtual.timed
async def test_coordinator_stops_its_actions_when_it_loses_the_lease() -> None:
    control, migrator = Control(), FakeMigrator()
    migrator.blocks = {Action.COPY_BLOCKS}
    async with driving(control, migrator, migrator):
        control.log.plan(BATCHES[0])
        await eventually_async(lambda: migrator.blocked == 1)
        control.is_cut = True
        await eventually_async(lambda: migrator.cancelled_actions == 1)
        control.is_cut, migrator.blocks = False, set()
        await control.wait_finished()
    assert len(migrator.tokens) == 2
