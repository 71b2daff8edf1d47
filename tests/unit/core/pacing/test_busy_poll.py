"""`PollBudget` polls when responses are fast and uses little CPU when they are slow."""

from __future__ import annotations

import pytest

from kvorum.core.pacing.busy_poll import PollBudget

SPAN_S = 200e-6
POLL_STEP_S = 1e-6


def wait(polling: PollBudget, now_s: float, comes_after_s: float) -> tuple[float, float]:
    """Wait as a caller does; return the new time and the seconds spent polling."""
    if not polling.begin(now_s):
        return now_s + comes_after_s, 0.0
    begun_s, at_s = now_s, now_s
    while at_s < begun_s + comes_after_s:
        at_s += POLL_STEP_S
        if not polling.should_continue(at_s):
            return max(begun_s + comes_after_s, at_s), at_s - begun_s
    polling.record_arrival()
    return at_s, at_s - begun_s


def test_fast_responses_are_always_polled_for() -> None:
    polling, now_s = PollBudget(SPAN_S), 10.0
    for _ in range(1_000):
        before_s = now_s
        now_s, polled_s = wait(polling, now_s, 50e-6)
        assert polled_s == pytest.approx(now_s - before_s)


@pytest.mark.parametrize("comes_after_s", [300e-6, 2e-3, 1.0])
def test_slow_responses_limit_polling_to_one_percent_of_the_time(comes_after_s: float) -> None:
    polling, now_s, all_s = PollBudget(SPAN_S), 10.0, 0.0
    while now_s < 20.0:
        now_s, polled_s = wait(polling, now_s, comes_after_s)
        all_s += polled_s
    assert all_s <= 0.011 * 10.0 + 5 * SPAN_S


def test_occasional_slow_response_does_not_stop_polling() -> None:
    polling, now_s, polls = PollBudget(SPAN_S), 10.0, 0
    for turn in range(1_000):
        now_s, polled_s = wait(polling, now_s, 1e-3 if turn % 10 == 0 else 50e-6)
        polls += polled_s > 0
    assert polls == 1_000


def test_polling_backs_off_after_repeated_preemption() -> None:
    polling = PollBudget(SPAN_S)
    assert polling.begin(9.99)
    assert not polling.should_continue(9.994)  # preempted for 4 ms
    assert polling.begin(10.0)
    assert polling.should_continue(10.000_01)
    assert not polling.should_continue(10.004)
    assert not polling.begin(10.005)
    assert not polling.begin(10.020)
    assert polling.begin(10.030)


def test_zero_span_disables_polling() -> None:
    assert not PollBudget(0.0).begin(10.0)
