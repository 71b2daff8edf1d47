"""Pool: whoever is worth least goes, of one namespace or of all, and nothing is kept for nobody."""

from __future__ import annotations

from array import array
from collections.abc import Sequence

import pytest

from kvorum.node.engine.eviction import learned
from kvorum.node.engine.eviction.learned import CandidatePool
from kvorum.node.engine.eviction.policy import NO_ROW, UsageTree
from kvorum.node.engine.eviction.reuse_model import AGES

ROWS = 200  # more than are looked at one by one


def filled(
    worths: Sequence[float] = (1.0,) * AGES, used_ms: Sequence[int] = (0,) * ROWS
) -> CandidatePool:
    """Return a pool of rows of namespace 1, which have the states of `worths` in turn."""
    usage = UsageTree()
    made = CandidatePool(usage, array("d", worths))
    made.grow(ROWS)
    for row, then_ms in enumerate(used_ms):
        usage.store(then_ms, 1, NO_ROW, [row])
        made.add(row, row % (len(worths) // AGES), 0)
    return made


def drain(rows: CandidatePool, ns_id: int | None = None) -> list[int]:
    went = []
    while (victim := rows.lowest(ns_id, 0)) is not None:
        went.append(victim)
        rows.remove(victim)
    return went


def test_the_row_used_first_goes_of_those_worth_the_same() -> None:
    rows = filled()
    rows._used_ms[7] = -1
    assert rows.lowest(None, 0) == 7
    assert rows.lowest(1, 0) == 7


def test_a_number_that_another_namespace_has_by_now_is_not_this_ones_victim() -> None:
    rows = filled()
    first = rows.lowest(1, 0)
    assert first is not None
    rows.remove(first)
    rows._ns_id[first] = 2  # dropped, and stored by the other one in the same millisecond
    rows.add(first, 0, 0)
    chosen = rows.lowest(1, 0)
    assert chosen is not None
    assert chosen != first
    assert rows.lowest(2, 0) == first


def test_nothing_is_kept_for_a_namespace_without_candidates() -> None:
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
        rows.add(0, 0, 0)
    assert len(rows._all.entries) <= learned._WINDOW_MAX


def test_the_same_rows_go_whether_few_or_many_are_equal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: to sort all equals decides as to choose among them does."""
    went = []
    for shift in (0, 20):
        monkeypatch.setattr(learned, "_EQUALS_SHIFT", shift)
        worths = [float(cell % 11) for cell in range(2 * AGES)]
        went.append(drain(filled(worths, [-30_000 * (row % 7) for row in range(ROWS)])))
    assert went[0] == went[1]
    assert len(went[0]) == ROWS


@pytest.mark.parametrize("ns_id", [None, 1])
def test_rows_that_come_while_others_queue_go_in_their_turn(ns_id: int | None) -> None:
    rows = filled(used_ms=range(-ROWS, 0))
    late = (0, 5, ROWS - 1)
    for row in late:
        rows.remove(row)
    assert rows.lowest(ns_id, 0) == 1
    for row in late:
        rows.add(row, 0, 0)
    assert drain(rows, ns_id) == list(range(ROWS))


def test_a_queue_is_out_of_date_when_requests_and_time_have_passed() -> None:
    """Method: row 1 is worth more than row 0 in its first seconds only."""
    rows = filled([2.0] * AGES + [3.0] + [1.0] * (AGES - 1), [0, 0])
    assert rows.lowest(None, 0) == 0
    rows._usage.now += 1
    assert rows.lowest(None, 10_000) == 1
