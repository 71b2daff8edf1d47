"""CandidatePool: selects the row of lowest value, per namespace or overall, in bounded memory."""

from __future__ import annotations

from array import array
from collections.abc import Sequence

import pytest

from kvorum.node.engine.eviction import learned
from kvorum.node.engine.eviction.learned import CandidatePool
from kvorum.node.engine.eviction.policy import NO_ROW, UsageTree
from kvorum.node.engine.eviction.reuse_model import AGES

ROWS = 200  # too many for the row-by-row path


def filled(
    worths: Sequence[float] = (1.0,) * AGES, used_ms: Sequence[int] = (0,) * ROWS
) -> CandidatePool:
    """Return a pool of rows of namespace 1, which have the states of `worths` in turn."""
    usage = UsageTree()
    made = CandidatePool(usage, array("d", worths))
    made.grow(ROWS)
    for row, then_ms in enumerate(used_ms):
        usage.store(then_ms, 1, NO_ROW, [row])
        made.add(row, row % (len(worths) // AGES))
    return made


def drain(rows: CandidatePool, ns_id: int | None = None) -> list[int]:
    victims = []
    while (victim := rows.lowest(ns_id, 0)) is not None:
        victims.append(victim)
        rows.remove(victim)
    return victims


def test_least_recently_used_row_is_evicted_among_equal_values() -> None:
    rows = filled()
    rows._used_ms[7] = -1
    assert rows.lowest(None, 0) == 7
    assert rows.lowest(1, 0) == 7


def test_row_reused_by_another_namespace_is_not_a_victim_for_the_old_one() -> None:
    rows = filled()
    first = rows.lowest(1, 0)
    assert first is not None
    rows.remove(first)
    rows._ns_id[first] = 2  # dropped, and stored by the other one in the same millisecond
    rows.add(first, 0)
    chosen = rows.lowest(1, 0)
    assert chosen is not None
    assert chosen != first
    assert rows.lowest(2, 0) == first


def test_no_queue_is_kept_for_a_namespace_without_candidates() -> None:
    rows = filled()
    for ns_id in range(2, 100):
        assert rows.lowest(ns_id, 0) is None
    assert not rows._queues


def test_the_queue_is_bounded_even_if_every_row_is_worth_less_than_the_one_before() -> None:
    rows = filled()
    assert rows.lowest(None, 0) is not None
    for step in range(2 * learned._WINDOW_MAX):
        rows.remove(0)
        rows._used_ms[0] = -step
        rows.add(0, 0)
    assert len(rows._all.entries) <= learned._WINDOW_MAX


def test_victim_order_does_not_depend_on_how_ties_are_resolved(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: sorting all ties gives the same order as selecting among them."""
    victims = []
    for shift in (0, 20):
        monkeypatch.setattr(learned, "_EQUALS_SHIFT", shift)
        worths = [float(cell % 11) for cell in range(2 * AGES)]
        victims.append(drain(filled(worths, [-30_000 * (row % 7) for row in range(ROWS)])))
    assert victims[0] == victims[1]
    assert len(victims[0]) == ROWS


@pytest.mark.parametrize("ns_id", [None, 1])
def test_rows_added_after_the_queue_was_built_are_evicted_in_order(ns_id: int | None) -> None:
    rows = filled(used_ms=range(-ROWS, 0))
    late = (0, 5, ROWS - 1)
    for row in late:
        rows.remove(row)
    assert rows.lowest(ns_id, 0) == 1
    for row in late:
        rows.add(row, 0)
    assert drain(rows, ns_id) == list(range(ROWS))


def test_queue_is_rebuilt_after_requests_and_time_have_passed() -> None:
    """Method: row 1 is worth more than row 0 in its first seconds only."""
    rows = filled([2.0] * AGES + [3.0] + [1.0] * (AGES - 1), [0, 0])
    assert rows.lowest(None, 0) == 0
    rows._usage.now += 1
    assert rows.lowest(None, 10_000) == 1
