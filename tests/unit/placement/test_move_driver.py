"""`MoveDriver` issues each order once, limits concurrent batches and bounds write freezes."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from kvorum.core import limits
from kvorum.placement.move_driver import (
    FREEZE_MS,
    RETRY_MS_MAX,
    RETRY_MS_MIN,
    MoveDriver,
    Order,
    Progress,
    progress,
)
from kvorum.placement.moves import ACTIVE_MAX, COPYING, Action, Batch, MoveStep

FAST = 8_000


class Entry(NamedTuple):
    number: int
    batch: Batch
    step: MoveStep = MoveStep.PLANNED
    changed_ms: int = 0


def driver(*entries: Entry) -> MoveDriver:
    made = MoveDriver(7, FAST)
    made.sync(entries)
    return made


def only(orders: list[Order]) -> Order:
    (order,) = orders
    return order


def reach(made: MoveDriver, todo: Action | MoveStep, now_ms: int = 0) -> Order:
    """Complete orders until one for `todo` is issued, and return it."""
    while (order := only(made.orders(now_ms))).todo is not todo:
        made.report(order, now_ms, is_done=True)
    return order


def test_active_batches_are_bounded_and_one_per_source() -> None:
    entries = [Entry(at, Batch(at // 2, 99, (at,))) for at in range(40)]
    made = driver(*entries)
    first = made.orders(0)
    assert [order.number for order in first] == list(range(0, 2 * ACTIVE_MAX, 2))
    assert made.orders(0) == []
    while first:
        for order in first:
            made.report(order, 0, is_done=True)
        first = made.orders(0)
        busy = [order.batch.source for order in first if order.step in COPYING]
        assert len(busy) == len(set(busy)) <= ACTIVE_MAX
    assert {entry.number for entry in entries} == made._tasks.keys()  # every batch has a task
    assert {task.step for task in made._tasks.values()} == {MoveStep.DONE}


@pytest.mark.parametrize(
    ("sources", "share"), [(1, FAST), (2, FAST // 2), (ACTIVE_MAX + 9, FAST // ACTIVE_MAX)]
)
def test_copying_batches_share_the_throttle(sources: int, share: int) -> None:
    """Goal: a single source gets the whole rate; concurrent sources split it."""
    made = driver(
        Entry(1, Batch(0, 99, (1,)), MoveStep.COPY),
        Entry(2, Batch(0, 99, (2,))),
        *(Entry(3 + at, Batch(at, 99, (3 + at,))) for at in range(1, sources)),
        Entry(999, Batch(77, 99, (4,)), MoveStep.DONE),
    )
    rates = {order.number: order.bytes_per_s for order in made.orders(0)}
    assert rates.pop(1) == share
    assert set(rates.values()) <= {0}  # a step that is committed copies nothing


def test_failed_action_is_retried_with_exponential_backoff() -> None:
    made = driver(Entry(1, Batch(0, 1, (1,)), MoveStep.COPY))
    now_ms, pauses = 0, []
    for _ in range(12):
        order = only(made.orders(now_ms))
        assert order.todo is Action.COPY_BLOCKS
        made.report(order, now_ms, is_done=False)
        wake_ms = made.wake_ms()
        assert wake_ms is not None
        assert made.orders(wake_ms - 1) == []
        pauses.append(wake_ms - now_ms)
        now_ms = wake_ms
    assert pauses[:3] == [RETRY_MS_MIN, 2 * RETRY_MS_MIN, 4 * RETRY_MS_MIN]
    assert pauses[-1] == RETRY_MS_MAX


@pytest.mark.parametrize("todo", [Action.FREEZE, Action.COMPLETE])
def test_writes_resume_if_the_freeze_deadline_passes(todo: Action) -> None:
    made = driver(Entry(1, Batch(0, 1, (1,)), MoveStep.VERIFY))
    order = reach(made, todo)
    assert order.deadline_ms == FREEZE_MS
    made.report(order, FREEZE_MS + 1, is_done=True)
    again = only(made.orders(FREEZE_MS + 1))
    assert again.todo is Action.RESUME
    assert again.fence > order.fence
    made.report(again, FREEZE_MS + 1, is_done=True)
    assert made.orders(FREEZE_MS + 1) == []  # a pause before the next freeze


def test_switch_with_an_unknown_outcome_is_retried() -> None:
    """Goal: writes must not resume at the source while the target may already own the slots."""
    made = driver(Entry(1, Batch(0, 1, (1,)), MoveStep.VERIFY))
    now_ms = 0
    for _ in range(5):
        order = reach(made, MoveStep.SWITCH, now_ms)
        made.report(order, now_ms, is_done=False)
        now_ms += RETRY_MS_MIN
    assert only(made.orders(now_ms)).todo is MoveStep.SWITCH


def test_cancelling_a_batch_invalidates_its_orders() -> None:
    planned = Entry(1, Batch(0, 1, (1,)))
    made = driver(planned)
    order = reach(made, Action.COMPARE)
    assert made.is_wanted(order)
    made.sync([planned._replace(step=MoveStep.CANCEL)])
    assert not made.is_wanted(order)
    made.report(order, 0, is_done=True)
    withdrawal = only(made.orders(0))
    assert (withdrawal.todo, withdrawal.fence > order.fence) == (Action.WITHDRAW, True)
    made.sync([planned])
    assert made.is_wanted(withdrawal)


def test_progress_is_derived_from_the_control_group_state() -> None:
    owners = [0] * limits.SLOTS
    entries = [Entry(at, Batch(0, 1, (2 * at, 2 * at + 1))) for at in range(5)]
    assert progress(entries, tuple(owners), 1_000) == Progress(10, 0, 0, None)
    entries[0] = entries[0]._replace(step=MoveStep.CLEAN, changed_ms=3_000)
    owners[:2] = [1, 1]
    entries[1] = entries[1]._replace(step=MoveStep.CANCEL, changed_ms=3_000)
    assert progress(entries, tuple(owners), 4_000) == Progress(10, 2, 2, 12.0)
    owners[4:] = [1] * len(owners[4:])
    assert progress(entries, tuple(owners), 9_000) == Progress(10, 8, 2, 0.0)
    assert progress([], tuple(owners), 9_000) == Progress(0, 0, 0, 0.0)
