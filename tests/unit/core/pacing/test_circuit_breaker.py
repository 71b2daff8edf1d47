"""The breaker opens for dead targets, not for slow ones, and closes when a probe succeeds."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.pacing.circuit_breaker import BreakerState, CircuitBreaker

FAILURES_MAX = 3
OPEN_S_MAX = 3.0


@pytest.fixture
def breaker() -> CircuitBreaker:
    return CircuitBreaker(FAILURES_MAX, 1.0, OPEN_S_MAX, timeouts_max=2)


def open_up(breaker: CircuitBreaker, now: float) -> None:
    for _ in range(FAILURES_MAX):
        breaker.record_failure(now)


def test_breaker_opens_only_after_consecutive_failures(breaker: CircuitBreaker) -> None:
    breaker.record_failure(0.0)
    breaker.record_failure(0.0)
    breaker.record_success()
    breaker.record_failure(0.0)
    breaker.record_failure(0.0)
    assert breaker.opens == 0
    breaker.record_failure(0.0)
    assert breaker.opens == 1
    assert not breaker.allows


def test_timeouts_alone_never_open_the_breaker(breaker: CircuitBreaker) -> None:
    for _ in range(100):
        breaker.record_timeout()
    assert breaker.state is BreakerState.SUSPECT
    assert breaker.allows


def test_one_stall_makes_the_target_suspect(breaker: CircuitBreaker) -> None:
    breaker.record_timeout(stalled=True)
    assert breaker.suspect
    assert breaker.allows
    assert breaker.probe_due(0.0)
    breaker.record_success()
    assert not breaker.suspect


@pytest.mark.parametrize(("answered", "state"), [(True, "closed"), (False, "open")])
def test_probe_result_closes_or_opens_a_suspect_breaker(
    breaker: CircuitBreaker, answered: bool, state: str
) -> None:
    assert not breaker.probe_due(0.0)
    breaker.record_timeout()
    assert not breaker.probe_due(0.0)
    breaker.record_timeout()
    assert breaker.probe_due(0.0)
    breaker.probe_started()
    assert not breaker.probe_due(0.0), "one probe at a time"
    assert breaker.allows
    breaker.probe_ended(0.5, passed=answered)
    assert breaker.state.value == state


def test_probe_interval_doubles_up_to_its_limit(
    breaker: CircuitBreaker,
) -> None:
    open_up(breaker, 10.0)
    now, waits = 10.0, []
    for _ in range(4):
        start = now
        while not breaker.probe_due(now):
            now += 0.25
        waits.append(now - start)
        breaker.probe_started()
        assert breaker.state is BreakerState.PROBING
        assert not breaker.allows
        breaker.probe_ended(now, passed=False)
    assert waits == [1.0, 2.0, 3.0, 3.0]


def test_successful_probe_resets_the_probe_interval(breaker: CircuitBreaker) -> None:
    open_up(breaker, 0.0)
    breaker.probe_started()
    breaker.probe_ended(1.0, passed=False)
    breaker.probe_started()
    breaker.probe_ended(5.0, passed=True)
    assert breaker.state is BreakerState.CLOSED
    assert not breaker.degraded
    open_up(breaker, 6.0)
    assert not breaker.probe_due(6.9)
    assert breaker.probe_due(7.0)


def test_success_during_a_probe_closes_the_breaker_even_if_the_probe_fails(
    breaker: CircuitBreaker,
) -> None:
    open_up(breaker, 0.0)
    breaker.probe_started()
    breaker.record_success()
    breaker.probe_ended(2.0, passed=False)
    assert breaker.state is BreakerState.CLOSED


@given(st.lists(st.sampled_from(["success", "failure", "timeout", "probe", "lost", "tick"])))
def test_breaker_always_recovers_once_the_node_responds(steps: list[str]) -> None:
    """After any history, a recovered node receives calls again within the longest wait."""
    breaker, now = CircuitBreaker(FAILURES_MAX, 1.0, OPEN_S_MAX, timeouts_max=2), 0.0
    for step in steps:
        match step:
            case "success":
                breaker.record_success()
            case "failure":
                breaker.record_failure(now)
            case "timeout":
                breaker.record_timeout()
            case "tick":
                now += 1.0
            case _:
                if breaker.probe_due(now):
                    breaker.probe_started()
                    breaker.probe_ended(now, passed=step == "probe")
    now += OPEN_S_MAX
    if breaker.probe_due(now):
        breaker.probe_started()
        breaker.probe_ended(now, passed=True)
    assert breaker.allows


def test_distrust_is_permanent(breaker: CircuitBreaker) -> None:
    open_up(breaker, 0.0)
    breaker.probe_started()
    breaker.distrust()
    breaker.probe_ended(1.0, passed=True)
    open_up(breaker, 2.0)
    assert breaker.state is BreakerState.DISTRUSTED
    assert not breaker.admit(100.0)
    assert not breaker.probe_due(100.0)


def test_concurrent_failures_count_once(breaker: CircuitBreaker) -> None:
    for _ in range(10):
        breaker.record_failure(1.0, started_at=0.0)
    assert breaker.allows


def test_an_open_breaker_admits_one_trial_per_wait(breaker: CircuitBreaker) -> None:
    open_up(breaker, 0.0)
    assert [breaker.admit(now) for now in (0.9, 1.0, 1.1)] == [False, True, False]
    breaker.record_failure(1.5, started_at=1.0)
    assert [breaker.admit(now) for now in (2.4, 2.5)] == [False, True]
    breaker.record_success()
    assert breaker.admit(2.6)
