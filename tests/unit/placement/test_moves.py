"""Migration steps always progress, failed actions are retried, and batches partition a plan."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.placement.moves import (
    ACTIONS,
    ACTIVE_MAX,
    BATCH_SLOTS_MAX,
    COPYING,
    FREEZE_ACTIONS,
    NEXT,
    SWITCHED,
    Action,
    Batch,
    MoveStep,
    batches,
    cancelled,
    may_begin,
    next_action,
)
from kvorum.placement.plan import Move, plan
from kvorum.placement.slots import SlotMap


def walk(step: MoveStep) -> list[Action | MoveStep]:
    """Return all actions and steps that follow `step` if everything succeeds."""
    found: list[Action | MoveStep] = []
    now = next_action(step)
    while now is not None:
        found.append(now)
        if isinstance(now, MoveStep):
            assert now in NEXT[step]
            step, now = now, next_action(now)
        else:
            now = next_action(step, now)
    return found


def test_successful_batch_runs_every_step_and_action_except_cancellation() -> None:
    done = walk(MoveStep.PLANNED)
    assert [one for one in done if isinstance(one, MoveStep)] == [
        MoveStep.PREPARE,
        MoveStep.COPY,
        MoveStep.VERIFY,
        MoveStep.SWITCH,
        MoveStep.CLEAN,
        MoveStep.DONE,
    ]
    assert {one for one in done if isinstance(one, Action)} == set(Action) - {Action.WITHDRAW}


@pytest.mark.parametrize("step", MoveStep)
def test_every_step_leads_to_done(step: MoveStep) -> None:
    assert step is MoveStep.DONE or walk(step)[-1] is MoveStep.DONE


@pytest.mark.parametrize(("step", "action"), [(s, a) for s in MoveStep for a in ACTIONS[s]])
def test_failed_action_is_retried_but_a_failed_freeze_resumes_writes(
    step: MoveStep, action: Action
) -> None:
    again = next_action(step, action, is_done=False)
    assert again is (Action.RESUME if action in FREEZE_ACTIONS else action)


def test_new_driver_resumes_writes_before_any_slow_action() -> None:
    """Method: in each step where a dead driver may have frozen writes, quick actions come first."""
    quick = {Action.RESUME, Action.WITHDRAW, Action.LEAVE, Action.OPEN}
    for step in (MoveStep.VERIFY, MoveStep.SWITCH, MoveStep.CANCEL):
        before, after = ACTIONS[step], {Action.RESUME, Action.OPEN}
        freed = next(at for at, action in enumerate(before) if action in after)
        assert set(before[: freed + 1]) <= quick


def test_a_batch_can_be_cancelled_until_its_slots_have_another_owner() -> None:
    assert cancelled(MoveStep.PLANNED) is MoveStep.DONE
    for step in MoveStep:
        to = cancelled(step)
        assert (to is not None) == (step in COPYING or step is MoveStep.PLANNED)
        assert to is None or to in NEXT[step]
    assert all(MoveStep.CANCEL not in NEXT[step] for step in SWITCHED)


@pytest.mark.slow
@settings(max_examples=30)
@given(st.integers(1, 20), st.sets(st.integers(0, 25), min_size=1, max_size=20))
def test_batches_partition_the_plan(before: int, shards: set[int]) -> None:
    moves = plan(SlotMap.even(before), shards)
    cut = batches(moves)
    again = [Move(slot, one.source, one.target) for one in cut for slot in one.slots]
    assert Counter(again) == Counter(moves)
    assert all(1 <= len(one.slots) <= BATCH_SLOTS_MAX for one in cut)
    assert all(first < second for one in cut for first, second in pairwise(one.slots))
    assert cut == batches(reversed(moves))


def test_a_source_has_one_batch_at_a_time_and_a_cluster_a_few() -> None:
    one = Batch(0, 9, (1,))
    assert may_begin(one, [])
    assert not may_begin(one, [Batch(0, 8, (2,))])
    others = [Batch(source, 9, (source,)) for source in range(1, ACTIVE_MAX + 1)]
    assert may_begin(one, others[1:])
    assert not may_begin(one, others)


def test_adjacent_batches_have_different_sources() -> None:
    cut = batches(plan(SlotMap.even(4), range(6)))
    assert all(first.source != second.source for first, second in pairwise(cut[:8]))
