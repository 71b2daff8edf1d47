"""The rate that `AdaptiveRate` chooses, against models of a node's delay and its link."""

import math
import random

import pytest

from kvorum.core.pacing.adaptive_rate import IDLE_BYTES_PER_S, IDLE_S, AdaptiveRate

MIB = 1 << 20
GIB = 1 << 30
FLOOR = 16 * MIB
USUAL_S = 0.004


def serving(delay_s=USUAL_S):
    rate = AdaptiveRate(FLOOR)
    for _ in range(20):
        rate.observe(0.5, 10, delay_s, 0, is_working=False)
    return rate


def work(rate, seconds, delay_of, requests=10, link=10 * GIB):
    rates = []
    for _ in range(round(seconds * 2)):
        achieved = min(rate.bytes_per_s, link)
        rate.observe(0.5, requests, delay_of(achieved), achieved / 2, is_working=True)
        rates.append(rate.bytes_per_s)
    return rates


def test_without_clients_work_fills_the_link_whatever_the_delay():
    rates = work(AdaptiveRate(FLOOR), 3, lambda _: 1.0, requests=0)
    assert min(rates) >= IDLE_BYTES_PER_S
    assert rates[-1] >= 10 * GIB


def test_with_clients_work_starts_slowly_and_fills_the_link_if_it_is_harmless():
    rate = serving()
    assert rate.bytes_per_s == FLOOR
    rates = work(rate, 30, lambda _: USUAL_S)
    assert rates == sorted(rates)
    assert rates[0] < 2 * FLOOR
    assert rates[-1] >= 10 * GIB


def test_the_rate_does_not_rise_far_above_what_the_work_achieves():
    assert work(serving(), 600, lambda _: USUAL_S, link=100 * MIB)[-1] == 200 * MIB


@pytest.mark.parametrize("capacity", [100 * MIB, 4 * GIB])
def test_the_rate_stays_near_the_point_where_delays_begin(capacity):
    rates = work(serving(), 300, lambda rate: USUAL_S * (5 if rate > capacity else 1))[200:]
    assert capacity / 2 <= min(rates) < max(rates) <= capacity * 1.15


def test_a_noisy_delay_that_the_work_does_not_cause_lets_the_rate_rise():
    noise = random.Random(1)
    rates = work(serving(0.01), 300, lambda _: noise.gammavariate(2, 0.005))[200:]
    assert math.fsum(rates) / len(rates) > GIB


def test_sustained_delay_keeps_the_minimum_rate_and_the_baseline():
    assert set(work(serving(), 600, lambda _: 10 * USUAL_S)) == {FLOOR}


def test_clients_that_arrive_slow_the_work_and_clients_that_leave_release_it():
    rate = AdaptiveRate(FLOOR)
    assert work(rate, 2, lambda _: 0.1, link=128 * MIB) == [64 * MIB, 32 * MIB, FLOOR, FLOOR]
    assert work(rate, IDLE_S, lambda _: 0.1, requests=0)[-2:] == [FLOOR, IDLE_BYTES_PER_S]


def test_timer_jitter_on_a_fast_node_is_not_a_delay():
    assert work(serving(0.0001), 30, lambda _: 0.002)[-1] >= 10 * GIB


def test_baseline_delay_follows_a_change_of_load():
    rate = serving(10 * USUAL_S)
    for _ in range(600):
        rate.observe(0.5, 10, USUAL_S, 0, is_working=False)
    assert work(rate, 10, lambda _: 3 * USUAL_S)[-1] == FLOOR
