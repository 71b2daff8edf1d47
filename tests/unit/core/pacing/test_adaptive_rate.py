"""The share that `AdaptiveRate` chooses, against models of a node's delay."""

import math

import pytest

from kvorum.core.pacing.adaptive_rate import IDLE_S, SHARE_MIN, AdaptiveRate, reduced_rate

MIB = 1 << 20
USUAL_S = 0.004


def serving(delay_s=USUAL_S):
    rate = AdaptiveRate()
    for _ in range(20):
        rate.observe(0.5, 10, delay_s, is_working=False)
    return rate


def work(rate, seconds, delay_of, requests=10):
    shares = []
    for _ in range(round(seconds * 2)):
        rate.observe(0.5, requests, delay_of(rate.share), is_working=True)
        shares.append(rate.share)
    return shares


def test_without_clients_work_runs_at_full_speed_whatever_the_delay():
    assert set(work(AdaptiveRate(), 10, lambda _: 1.0, requests=0)) == {1.0}


def test_with_clients_work_starts_slowly_and_reaches_the_limit_if_it_is_harmless():
    rate = serving()
    assert rate.share == SHARE_MIN
    shares = work(rate, 70, lambda _: USUAL_S)
    assert shares == sorted(shares)
    assert shares[0] < 0.1
    assert shares[-1] == 1.0


@pytest.mark.parametrize("capacity", [0.2, 0.6])
def test_the_share_stays_just_below_the_point_where_delays_begin(capacity):
    shares = work(serving(), 300, lambda share: USUAL_S * (5 if share > capacity else 1))[200:]
    assert capacity / 2 <= min(shares) < max(shares) <= capacity + 0.01


def test_sustained_delay_keeps_the_minimum_share_and_the_baseline():
    assert set(work(serving(), 600, lambda _: 10 * USUAL_S)) == {SHARE_MIN}


def test_clients_that_arrive_slow_the_work_and_clients_that_leave_release_it():
    rate = AdaptiveRate()
    assert work(rate, 2, lambda _: 0.1) == [1 / 2, 1 / 4, 1 / 8, SHARE_MIN]
    assert work(rate, IDLE_S, lambda _: 0.1, requests=0)[-2:] == [SHARE_MIN, 1.0]


def test_timer_jitter_on_a_fast_node_is_not_a_delay():
    assert work(serving(0.0001), 70, lambda _: 0.0012)[-1] == 1.0


def test_baseline_delay_follows_a_change_of_load():
    rate = serving(10 * USUAL_S)
    for _ in range(600):
        rate.observe(0.5, 10, USUAL_S, is_working=False)
    assert work(rate, 10, lambda _: 2 * USUAL_S)[-1] == SHARE_MIN


@pytest.mark.parametrize(
    ("limit", "share", "rate"),
    [
        (64 * MIB, 0.5, 32 * MIB),
        (64 * MIB, 7.0, 64 * MIB),
        (64 * MIB, 0.0, 4 * MIB),
        (64 * MIB, math.nan, 4 * MIB),
        (4 * MIB, SHARE_MIN, MIB),
        (1, SHARE_MIN, 1),
    ],
)
def test_a_rate_stays_between_the_floor_and_the_limit(limit, share, rate):
    assert reduced_rate(limit, share) == rate
