"""States: every row has one, and pace remembers more than the last pause."""

from __future__ import annotations

from kvorum.node.engine.eviction.policy import USES_MAX
from kvorum.node.engine.eviction.reuse_model import NO_PACE, Levels, States, paced


def test_a_slow_conversation_is_not_a_quick_one_after_one_short_pause() -> None:
    quick, slow = paced(NO_PACE, 0), paced(NO_PACE, 300_000)
    assert NO_PACE < paced(quick, 0) == quick < paced(slow, 0) < slow


def test_rows_of_the_same_levels_share_a_state_up_to_the_largest_values() -> None:
    added: list[Levels] = []

    def add(levels: Levels) -> int:
        added.append(levels)
        return len(added)

    states = States(add)
    assert states.of(0, 3, NO_PACE, 1) == states.of(0, 5, NO_PACE, 15)
    states.of(1, USES_MAX, paced(NO_PACE, 1 << 60), (1 << 32) - 1)
    assert added == [Levels(0, 2, 0, 0), Levels(1, 5, 8, 9)]
