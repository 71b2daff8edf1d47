"""Hedging: the delay follows the node's own speed."""

from __future__ import annotations

import pytest

from kvorum.client.config.settings import ClientSettings
from kvorum.client.transport.health import LatencyTracker

SETTINGS = ClientSettings(hedge_min_s=0.001, hedge_max_s=0.1)


def test_a_node_that_was_not_measured_has_the_initial_delay() -> None:
    tracker = LatencyTracker(SETTINGS, 0.002)
    for _ in range(7):
        tracker.add(1.0)
    assert tracker.hedge_delay_s == 0.002


def test_hedge_delay_is_the_95th_percentile_of_latency() -> None:
    tracker = LatencyTracker(SETTINGS, 0.002)
    for at in range(128):
        tracker.add(0.020 if at % 32 == 0 else 0.010)  # 3 % are slow
    assert tracker.hedge_delay_s == 0.010
    for at in range(128):
        tracker.add(0.020 if at % 10 == 0 else 0.010)  # 10 % are
    assert tracker.hedge_delay_s == 0.020


@pytest.mark.parametrize(("seconds", "delay"), [(0.0, 0.001), (5.0, 0.1)])
def test_hedge_delay_is_clamped(seconds: float, delay: float) -> None:
    tracker = LatencyTracker(SETTINGS, 0.002)
    for _ in range(64):
        tracker.add(seconds)
    assert tracker.hedge_delay_s == delay


def test_hedge_delay_ignores_old_samples() -> None:
    tracker = LatencyTracker(SETTINGS, 0.002)
    for seconds in [0.05] * 128 + [0.01] * 128:
        tracker.add(seconds)
    assert tracker.hedge_delay_s == 0.01
