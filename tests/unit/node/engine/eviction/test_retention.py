"""Leases in four bytes a row: exact to the millisecond for as long as a node runs."""

from __future__ import annotations

import numpy as np
import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.clock import Clock
from kvorum.node.engine.eviction.retention import LEASE_MS_END, Leases
from kvorum.node.engine.index.table import BlockTable

NOW_MS = 1_764_000_000_000


def make_leases(now_ms: int = NOW_MS) -> tuple[Leases, BlockTable, Clock]:
    rows, clock = BlockTable(), Clock(0)
    clock.advance(now_ms)
    for _ in range(4):
        rows.open(0, [0], [0])
    return Leases(rows, clock), rows, clock


@pytest.mark.parametrize("now_ms", [0, NOW_MS])
def test_a_lease_ends_at_its_millisecond(now_ms: int) -> None:
    leases, _, clock = make_leases(now_ms)
    assert leases.is_over(1)
    leases.extend(1, now_ms + 10)
    leases.extend(1, now_ms + 5)
    leases.extend_many(np.array([2, 3]), now_ms + 11)
    clock.advance(now_ms + 9)
    assert [leases.is_over(row) for row in range(4)] == [True, False, False, False]
    clock.advance(now_ms + 10)
    assert leases.end_ms(1) == clock.now_ms
    assert leases.are_over(np.arange(4)).tolist() == [True, True, False, False]


def test_lease_ends_do_not_wrap_after_32_bits_of_milliseconds() -> None:
    """Goal: no lease end wraps. Method: lease repeatedly, for longer than 2**32 ms."""
    leases, rows, clock = make_leases()
    step_ms = LEASE_MS_END - 1
    for turn in range(9):
        now_ms = NOW_MS + turn * step_ms
        clock.advance(now_ms)
        assert leases.is_over(0)
        assert leases.is_over(3)
        leases.extend(turn % 2, now_ms + step_ms)
        leases.extend(2, now_ms + 1)
        clock.advance(now_ms + step_ms - 1)
        assert not leases.is_over(turn % 2)
        assert leases.is_over(2)
        assert leases.end_ms(turn % 2) == now_ms + step_ms
        assert leases.are_over(np.array([turn % 2, 3])).tolist() == [False, True]
    assert rows.all_leased.dtype == np.uint32


def test_lease_too_long_for_32_bits_is_refused() -> None:
    leases, rows, _ = make_leases()
    with pytest.raises(InvalidArgumentError) as refused:
        leases.extend_many(np.array([0]), NOW_MS + LEASE_MS_END)
    assert refused.value.field == "lease_ms"
    assert rows.leased[0] == 0
