"""The comparison is at equal cost, without look-ahead, and the defaults beat HPA on bursts."""

import numpy as np
import pytest

from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.forecast.forecaster import ForecastSettings
from kvorum.autoscaler.simulation.replay import compare


@pytest.mark.slow
@pytest.mark.smoke
def test_the_defaults_meet_their_target_on_recurring_bursts():
    rng = np.random.default_rng(0)
    wave = 2 + np.sin(np.arange(720) * 2 * np.pi / 720)
    demand = np.repeat(wave * rng.gamma(1, 1, 720), 4)
    result = compare(demand.tolist(), ControlSettings(), ForecastSettings())
    ours, hpa = result.plants["kvorum"], result.plants["hpa"]
    assert result.hpa_matched
    assert ours.overload_minutes <= 0.7 * hpa.overload_minutes
    assert ours.reversals <= 0.25 * hpa.reversals
    assert ours.direction_changes <= 0.25 * hpa.direction_changes


def test_no_controller_sees_a_step_before_it_has_happened():
    result = compare([2.0] * 100 + [30.0] * 100, ControlSettings(), ForecastSettings())
    for name in ("kvorum", "hpa"):
        assert result.plants[name].overload_minutes >= (15 + 90) / 60


def test_a_cost_that_hpa_cannot_match_is_reported():
    settings = ControlSettings(shards_max=2, edges_min=6)
    assert not compare([1.0] * 20, settings, ForecastSettings()).hpa_matched
