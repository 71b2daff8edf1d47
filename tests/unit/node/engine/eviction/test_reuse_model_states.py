"""Row states: every row has one, and the pace depends on more than the last pause."""

from __future__ import annotations

from kvorum.node.engine.eviction.policy import USES_MAX
from kvorum.node.engine.eviction.reuse_model import NO_PACE, StateLevels, StateRegistry, update_pace


def test_one_short_pause_does_not_reset_a_slow_pace() -> None:
    quick, slow = update_pace(NO_PACE, 0), update_pace(NO_PACE, 300_000)
    assert NO_PACE < update_pace(quick, 0) == quick < update_pace(slow, 0) < slow


def test_rows_of_the_same_levels_share_a_state_up_to_the_largest_values() -> None:
    added: list[StateLevels] = []

    def add(levels: StateLevels) -> int:
        added.append(levels)
        return len(added)

    states = StateRegistry(add)
    assert states.of(0, 3, NO_PACE, 1) == states.of(0, 5, NO_PACE, 15)
    states.of(1, USES_MAX, update_pace(NO_PACE, 1 << 60), (1 << 32) - 1)
    assert added == [StateLevels(0, 2, 0, 0), StateLevels(1, 5, 8, 9)]
