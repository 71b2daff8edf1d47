"""TimerHeap, compared with a dictionary that is sorted each time."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.engine.timers import TimerHeap

STEPS = st.lists(
    st.tuples(st.sampled_from(["set", "discard", "pop"]), st.integers(0, 8), st.integers(0, 20)),
    max_size=200,
)


@given(STEPS)
def test_member_with_the_earliest_deadline_is_popped_first(
    steps: list[tuple[str, int, int]],
) -> None:
    schedule: TimerHeap[int] = TimerHeap()
    model: dict[int, int] = {}
    for step, member, due in steps:
        if step == "set":
            schedule.set(member, due)
            model[member] = due
        elif step == "discard":
            schedule.discard(member)
            model.pop(member, None)
        else:
            popped = schedule.pop_due(due)
            if popped is None:
                assert all(one > due for one in model.values())
            else:
                least = min(model.values())
                assert model.pop(popped) == least <= due
        assert len(schedule) == len(model)
        assert set(schedule) == set(model)
        head = schedule.first()
        assert (head is None) == (not model)
        if head is not None:
            assert head[1] == model[head[0]] == min(model.values())


def test_equal_deadlines_are_popped_in_insertion_order() -> None:
    schedule: TimerHeap[str] = TimerHeap()
    for member in "cab":
        schedule.set(member, 5)
    assert [schedule.pop_due(5) for _ in range(3)] == ["c", "a", "b"]


def test_rescheduling_and_discarding_keep_the_heap_bounded() -> None:
    """Goal: memory is proportional to the current members, regardless of their history."""
    schedule: TimerHeap[int] = TimerHeap()
    for step in range(10_000):
        schedule.set(step % 10, 100_000 - step)  # always earlier, so each needs a new entry
        schedule.discard((step + 5) % 10)
    assert len(schedule._heap) <= 2 * len(schedule) + 64
