"""The backtest selects the model that fits a generated series, or none."""

import math
import sys
from dataclasses import fields

import numpy as np
import pytest

from kvorum.autoscaler.forecast import seasonal
from kvorum.autoscaler.forecast.forecaster import Forecaster, ForecastSettings
from kvorum.core.errors import InvalidArgumentError

DAY = 288


def fitted(values, **settings):
    forecaster = Forecaster(ForecastSettings(**settings))
    for at, value in enumerate(values):
        forecaster.observe(1.7e9 + 300 * at, value)
    forecaster.refit()
    return forecaster


def pulses(period, days, width=12):
    noise = np.random.default_rng(1).normal(0, 0.05, days * DAY)
    return 2 + 6 * (np.arange(days * DAY) % period < width) + noise


@pytest.mark.parametrize(
    ("values", "model"),
    [
        (pulses(DAY, 5), "seasonal_naive_daily"),
        (pulses(7 * DAY, 16)[: 14 * DAY + 100], "seasonal_naive_weekly"),
        (pulses(101, 5), "fourier"),
        (50 + np.random.default_rng(2).normal(0, 0.3, 9 * DAY).cumsum(), None),
        (np.full(3 * DAY, 4.0), None),
        (np.zeros(3 * DAY), None),
        (np.full(3 * DAY, np.nan), None),
        (np.ones(3), None),
    ],
)
def test_backtest_selects_the_model_that_fits_the_series(values, model):
    forecaster = fitted(values)
    assert forecaster.model == model
    assert (forecaster.forecast() is None) == (model is None)


def test_a_history_with_gaps_gives_the_same_forecast_after_a_restart():
    values = pulses(DAY, 5)
    values[np.random.default_rng(3).choice(len(values) - 9, 60)] = np.nan
    before = fitted(values)
    after = Forecaster.from_bytes(before.to_bytes())
    after.refit()
    assert before.forecast().demand == pytest.approx(8, abs=0.3)
    assert after.forecast().demand == pytest.approx(before.forecast().demand, abs=0.02)


def test_a_disabled_forecaster_selects_nothing():
    assert fitted(pulses(DAY, 5), enabled=False).model is None


@pytest.mark.parametrize("period", [7, 24, 101, 288])
def test_period_is_detected_in_waves_and_pulses(period):
    wave = 5 + np.sin(2 * np.pi * np.arange(1_500) / period) + np.arange(1_500) / 300
    assert seasonal.detect_period(wave) == pytest.approx(period, rel=0.02)
    assert seasonal.detect_period(pulses(period, 5, width=2)) == period


def test_noise_has_no_period():
    assert seasonal.detect_period(np.random.default_rng(4).uniform(size=1_000)) == 0


def test_seasonal_naive_does_not_repeat_a_single_old_spike():
    values = np.ones(40)
    values[25] = 9
    assert seasonal.seasonal_naive(10, 2)(values, np.array([34])) == [1]


def test_seasonal_naive_does_not_add_the_usual_rise_to_one_that_came_early():
    values = np.tile([1.0, 1, 1, 1, 1, 5, 5, 1, 1, 1], 4)
    values[33:35] = 5
    assert seasonal.seasonal_naive(10, 2)(values, np.array([24, 34])).tolist() == [5, 5]


def test_seasonal_naive_predicts_the_usual_rise_on_a_quiet_day():
    values = np.tile([3.0, 3, 3, 3, 3, 5, 5, 3, 3, 3], 4)
    values[30:] -= 2
    assert seasonal.seasonal_naive(10, 2)(values, np.array([34])) == [3]


def test_the_default_horizon_is_shortened_to_suit_short_buckets():
    forecaster = Forecaster(ForecastSettings(bucket_s=3, history_s=86_400))
    for at, value in enumerate(pulses(DAY, 6)):
        forecaster.observe(3 * at, value)
    forecaster.refit()
    assert forecaster.model == "fourier"


def test_the_horizon_does_not_shorten_the_backtest():
    assert fitted(pulses(DAY, 3), backtest_s=7_200).scores["persistence"].origins == 24


@pytest.mark.parametrize("period", [2, 3, 50])
def test_a_model_reads_nothing_after_its_origin(period):
    model, values = seasonal.seasonal_naive(period, 2), pulses(50, 1)
    for origin in range(60, 200):
        assert model(values, np.array([origin])) == model(values[: origin + 1], np.array([origin]))


@pytest.mark.slow
@pytest.mark.engine
def test_the_lstm_is_selected_where_only_the_recent_past_predicts():
    pytest.importorskip("torch")
    rng = np.random.default_rng(5)
    ramps = [[2] * rng.integers(5, 40) + [3, 4, 6, 9, 9, 2] for _ in range(60)]
    forecaster = fitted(np.concatenate([*ramps, [2] * 20, [3, 4, 6]]), lstm=True, horizon_s=300)
    assert forecaster.model == "lstm"
    assert forecaster.forecast().demand == pytest.approx(9, abs=1.5)


def test_only_the_lstm_needs_torch(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    monkeypatch.delitem(sys.modules, "kvorum.autoscaler.forecast.lstm", raising=False)
    assert fitted(pulses(DAY, 3)).model
    with pytest.raises(InvalidArgumentError, match="pip install 'torch"):
        Forecaster(ForecastSettings(lstm=True))


@pytest.mark.parametrize("name", [field.name for field in fields(ForecastSettings)])
def test_every_setting_is_checked(name):
    for value in (math.nan, math.inf, -1, "1"):
        with pytest.raises(InvalidArgumentError) as caught:
            ForecastSettings(**{name: value})
        assert caught.value.field == name
