"""Whether to fetch or recompute, given measured times."""

import pytest

from kvorum.client.engines.shared.break_even import PROBE_EVERY, BreakEven


def measured(prefill_s, fetch_s, tokens=1024):
    speeds = BreakEven()
    speeds.observe_prefill(tokens, prefill_s)
    for _ in range(5):
        speeds.observe_fetch(tokens, fetch_s)
    return speeds


def test_fetch_is_chosen_until_both_speeds_are_known():
    speeds = BreakEven()
    assert speeds.prefill_s(1024) is None
    for _ in range(3):
        speeds.observe_fetch(1024, 60.0)
    assert speeds.should_fetch(1024)
    speeds.observe_prefill(1024, 1.0)
    assert not speeds.should_fetch(1024)


def test_two_slow_first_fetches_do_not_stop_fetching():
    speeds = BreakEven()
    speeds.observe_prefill(1024, 1.0)
    for _ in range(2):
        speeds.observe_fetch(1024, 60.0)
    assert speeds.should_fetch(1024)


def test_a_fast_fetch_always_runs_and_a_slow_one_only_as_a_probe():
    fast, slow = measured(1.0, 0.9), measured(1.0, 1.1)
    assert all(fast.should_fetch(1024) for _ in range(2 * PROBE_EVERY))
    assert sum(slow.should_fetch(1024) for _ in range(2 * PROBE_EVERY)) == 2


def test_a_slow_fetch_runs_if_a_prefill_would_delay_enough_other_requests():
    speeds = measured(1.0, 3.5)
    assert [speeds.should_fetch(1024, others) for others in range(5)] == [False] * 3 + [True] * 2


def test_one_fast_probe_resumes_fetching():
    speeds = measured(1.0, 5.0)
    speeds.observe_fetch(1024, 0.1)
    assert speeds.should_fetch(1024)


def test_slow_short_fetches_do_not_stop_long_ones():
    speeds = measured(0.01, 0.02, tokens=128)
    assert not speeds.should_fetch(128)
    assert speeds.should_fetch(32_768)


def test_a_prefill_is_estimated_from_the_most_similar_length():
    speeds = BreakEven()
    speeds.observe_prefill(8, 1.0)
    assert speeds.prefill_s(8) is None
    speeds.observe_prefill(100, 0.1)
    speeds.observe_prefill(10_000, 40.0)
    assert speeds.prefill_s(200) == pytest.approx(0.2)
    assert speeds.prefill_s(40_000) == pytest.approx(160.0)
