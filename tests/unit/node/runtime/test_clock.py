"""Clock: monotonic time in milliseconds."""

from __future__ import annotations

from kvorum.node.runtime.clock import Clock
from tests.unit.node.fake_node import Time


def test_time_is_in_whole_milliseconds() -> None:
    assert Clock(lambda: 1_999_999).now_ms() == 1


def test_clock_holds_its_value_while_the_source_runs_backwards() -> None:
    times = iter([5_000_000, 3_000_000, 4_000_000, 6_000_000])
    clock = Clock(lambda: next(times))
    assert [clock.now_ms() for _ in range(4)] == [5, 5, 5, 6]


def test_steady_clock_ignores_steps_of_the_system_clock() -> None:
    unix, steady = Time(), Time(ns=5)
    clock = Clock(unix, steady)
    begun_ms = clock.now_ms()
    assert begun_ms == clock.unix_ms()
    for step_ms in (3_600_000, -7_200_000):
        unix.pass_ms(step_ms)
        steady.pass_ms(10)
    assert clock.now_ms() == begun_ms + 20
    assert clock.unix_ms() == begun_ms - 3_600_000
