"""RowTimerHeap, compared with a dictionary that is sorted each time."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.engine.timers import RowTimerHeap

STEPS = st.lists(
    st.tuples(st.sampled_from(["set", "discard", "pop"]), st.integers(0, 8), st.integers(0, 20)),
    max_size=200,
)


@given(STEPS)
def test_row_is_due_at_its_earliest_deadline(
    steps: list[tuple[str, int, int]],
) -> None:
    deadlines = RowTimerHeap()
    model: dict[int, int] = {}
    for step, row, due_ms in steps:
        if step == "set":
            deadlines.set(row, due_ms)
            model[row] = min(model.get(row, 99), max(1, due_ms))
        elif step == "discard":
            deadlines.discard(row)
            model.pop(row, None)
        else:
            popped = deadlines.pop_due(due_ms)
            if popped is None:
                assert all(one > due_ms for one in model.values())
            else:
                least = min(model.values())
                assert model.pop(popped) == least <= due_ms
        assert len(deadlines) == len(model)
        assert all((one in deadlines) == (one in model) for one in range(9))


def test_setting_and_discarding_rows_keep_the_heap_bounded() -> None:
    deadlines = RowTimerHeap()
    for step in range(10_000):
        deadlines.set(step % 10, 100_000 - step)  # always earlier, so each needs a new entry
        deadlines.discard((step + 5) % 10)
    assert len(deadlines._heap) <= 2 * len(deadlines) + 64
