"""The default forecast against the controller alone, at equal node-hours, on generated series."""

import math

import numpy as np
import pytest
from click.testing import CliRunner

from bench import forecast
from kvorum.autoscaler.forecast.forecaster import ForecastSettings
from kvorum.autoscaler.simulation.trace import parse_trace

pytestmark = pytest.mark.slow

DAYS = 6
MINUTES = np.arange(0, DAYS * 1_440, 5)
DEFAULT_MINUTES = round(ForecastSettings().horizon_s / 60)


def as_csv(values):
    noisy = values * np.random.default_rng(0).lognormal(0, 0.05, len(values))
    rows = zip(MINUTES, noisy, strict=False)
    return "minute,requests\n" + "".join(f"{minute},{value}\n" for minute, value in rows)


def daily_peak(starts_hours):
    since_hours = MINUTES % 1_440 / 60 - np.array(starts_hours)[MINUTES // 1_440]
    return 1 + 1.5 * ((since_hours >= 0) & (since_hours < 3))


def bursts():
    values, rng = np.ones(len(MINUTES)), np.random.default_rng(1)
    for start in rng.integers(len(values), size=20):
        values[start : start + rng.integers(1, 12)] *= rng.uniform(1.3, 2.2)
    return values


def compare(values, *horizons_minutes):
    return list(forecast.compare(parse_trace(as_csv(values)), horizons_minutes, (16,)))


def test_the_default_horizon_covers_a_daily_peak_whose_start_varies():
    short, default = compare(daily_peak([9, 9.3, 8.8, 9.2, 8.6, 8.9]), 5, DEFAULT_MINUTES)
    assert default.overload_minutes <= 0.5 * default.alone_minutes
    assert default.overload_minutes < short.overload_minutes


@pytest.mark.parametrize(
    "values",
    [
        pytest.param(np.ones(len(MINUTES)), id="flat"),
        pytest.param(bursts(), id="bursts"),
        pytest.param(daily_peak([9, 9, 9, 14, 14, 14]), id="a peak that moves"),
    ],
)
def test_the_default_forecast_does_no_harm(values):
    (row,) = compare(values, DEFAULT_MINUTES)
    assert row.overload_minutes <= 1.05 * row.alone_minutes
    assert row.extra_node_hours < 0.08


def test_node_hours_that_no_target_reaches_are_not_compared(monkeypatch):
    monkeypatch.setattr(forecast, "_TARGET_MIN", 0.65)
    (row,) = compare(daily_peak([9] * DAYS), DEFAULT_MINUTES)
    assert math.isnan(row.alone_minutes)


def test_the_command_prints_a_row_for_each_horizon_or_an_error(tmp_path):
    path = tmp_path / "load.csv"
    path.write_text(as_csv(np.ones(24)))
    called = CliRunner().invoke(forecast.main, ["--trace", f"{path}:requests", "--horizon", "60"])
    assert called.output.splitlines()[-1].split() == ["60m", "0%", "+0.0%", "0.0", "0.0"]
    called = CliRunner().invoke(forecast.main, ["--trace", f"{path}:tokens"])
    assert called.exit_code == 1
    assert "no column 'tokens'" in called.output
