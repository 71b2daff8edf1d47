"""GittinsTable learns in steps of bounded work, however many states there are."""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest

from kvorum.node.engine.eviction import reuse_model
from kvorum.node.engine.eviction.reuse_model import (
    AGES,
    BINS,
    Floats,
    GittinsTable,
    HazardSampler,
    StateLevels,
    gittins_of,
)

CELLS_MAX = 8_000
STATES = [StateLevels(*levels) for levels in product(range(2), range(6), range(9), range(10))]


@pytest.mark.slow
def test_each_learning_step_computes_a_bounded_number_of_cells(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: no request waits long. Method: all possible states, some with observed reuse."""
    cells = [0]

    def counted(ahead: Floats, start: int) -> Floats:
        cells[-1] += ahead[0, start + 1 :].size
        return gittins_of(ahead, start)

    returns = HazardSampler(0, 64)
    made = GittinsTable(returns)
    monkeypatch.setattr(reuse_model, "gittins_of", counted)
    for levels in STATES:
        made.add(levels)
    for key in range(40):
        returns.enter(key, key * 25, 0, 0)
        returns.use(key, 1_000 * key)
    before = np.array(made.values)
    for _ in made.learn(100_000):
        assert made.values.tolist() == before.tolist()  # published together at the end
        cells.append(0)
    assert max(cells) <= CELLS_MAX
    assert sum(cells) == len(STATES) * BINS * (BINS + 1) // 2
    assert len(made.values) == len(STATES) * AGES
    assert (np.array(made.values) != before).mean() > 0.9


def test_new_state_starts_with_the_values_of_the_nearest_state_of_its_kind() -> None:
    """Goal: a passed-over state is not valued like an ordinary one before the next update."""
    made = GittinsTable(HazardSampler(0, 64))
    common, passed = made.add(StateLevels(0, 5, 8, 9)), made.add(StateLevels(1, 0, 0, 0))
    list(made.learn(0))
    new = made.add(StateLevels(1, 5, 8, 9))
    values = np.array(made.values).reshape(-1, AGES).tolist()
    assert values[new] == values[passed] != values[common]
