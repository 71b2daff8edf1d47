"""Keeps the demand history, backtests the models on it and forecasts with the best."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np

from kvorum.autoscaler.forecast import seasonal
from kvorum.autoscaler.forecast.history import History, Series
from kvorum.core.config.settings import (
    BOOLEAN,
    DURATION,
    check_fields,
    require,
    require_order,
    setting,
)
from kvorum.core.errors import InvalidArgumentError, install_hint

if TYPE_CHECKING:
    from kvorum.autoscaler.forecast.lstm import LstmTrainer

BUCKETS_MAX: Final = 30_000
"""Keeps the stored history within one policy of the control group."""
_HORIZON_BUCKETS_MAX: Final = 100
"""Bounds the work of a backtest. A short `bucket_s` shortens the horizon, and is no error."""
_DAY_S: Final = 86_400
_BASELINE: Final = "persistence"
_ORIGINS_MIN: Final = 24
"""A shorter backtest is reported, but selects no model."""
_GAIN_MIN: Final = 0.1
"""A model is used only if its error is lower than the baseline's by this share."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ForecastSettings:
    """Settings of the forecast.

    Attributes:
        enabled: whether a forecast is used as feed-forward.
        lstm: also train an LSTM; needs torch.
        bucket_s: resolution of the history.
        history_s: length of the history.
        horizon_s: how far to look ahead, of which at most 100 buckets are used. It should cover a
            scale-out, and the time by which a daily peak varies.
        backtest_s: the most recent history, on which the models are compared and not fitted.
        refit_s: time between backtests.
    """

    enabled: bool = setting(True, BOOLEAN)
    lstm: bool = setting(False, BOOLEAN)
    bucket_s: float = setting(300.0, DURATION, 0.1, _DAY_S)
    history_s: float = setting(28.0 * _DAY_S, DURATION)
    horizon_s: float = setting(3_600.0, DURATION, 0, 100 * _DAY_S)
    backtest_s: float = setting(1.0 * _DAY_S, DURATION)
    refit_s: float = setting(3_600.0, DURATION, 1, 7 * _DAY_S)

    def __post_init__(self) -> None:
        check_fields(self)
        fits = self.bucket_s <= self.history_s <= self.bucket_s * BUCKETS_MAX
        require(self, "history_s", fits, f"1 to {BUCKETS_MAX} times bucket_s")
        require(self, "backtest_s", self.backtest_s >= self.bucket_s, "at least bucket_s")
        require_order(self, "backtest_s", "history_s")

    def buckets(self, duration_s: float) -> int:
        """Return how many buckets cover `duration_s`."""
        return math.ceil(duration_s / self.bucket_s)


@dataclass(frozen=True, slots=True)
class Score:
    """A model's errors in one backtest, relative to the mean demand.

    Attributes:
        error: root-mean-square error.
        under_p95: the 95th percentile of under-prediction.
        baseline_error: `error` of persistence at the same origins.
        origins: the number of forecasts.
    """

    error: float
    under_p95: float
    baseline_error: float
    origins: int


@dataclass(frozen=True, slots=True)
class Forecast:
    """The highest demand expected within the horizon.

    Attributes:
        demand: the predicted demand.
        rise: its distance above the last bucket.
        model: name of the model.
        error: the model's `Score.error`.
    """

    demand: float
    rise: float
    model: str
    error: float


@dataclass(frozen=True, slots=True)
class _Selection:
    name: str
    model: seasonal.Model
    error: float


class Forecaster:
    """Forecasts the demand. One thread may run `refit` while another calls the other methods.

    Attributes:
        scores: the last backtest by model; None for a model that lacked history or a period.

    Raises:
        InvalidArgumentError: the LSTM is enabled and torch is not installed.
    """

    def __init__(self, settings: ForecastSettings | None = None) -> None:
        self.settings = settings = settings or ForecastSettings()
        self.scores: dict[str, Score | None] = {}
        self._history = History(settings.bucket_s, settings.buckets(settings.history_s))
        ahead = settings.buckets(min(settings.horizon_s, _HORIZON_BUCKETS_MAX * settings.bucket_s))
        self._horizon = 1 + ahead  # the open bucket comes first
        self._lstm = self._load_lstm() if settings.enabled and settings.lstm else None
        self._selection: _Selection | None = None
        self._cached: tuple[Series, _Selection, Forecast | None] | None = None

    @property
    def model(self) -> str | None:
        """Name of the model in use."""
        selection = self._selection
        return selection.name if selection else None

    def observe(self, time_s: float, demand: float) -> None:
        """Add a sample to the history."""
        if math.isfinite(time_s) and 0 <= demand < math.inf:
            self._history.add(time_s, demand)

    def forecast(self) -> Forecast | None:
        """Return the forecast; None if no model is in use or the last bucket is a gap."""
        values, selection, cached = self._history.closed, self._selection, self._cached
        if selection is None or not len(values):
            return None
        if cached is not None and cached[0] is values and cached[1] is selection:
            return cached[2]
        demand = float(selection.model(values, np.array([len(values) - 1]))[0])
        forecast = None
        if math.isfinite(demand):
            forecast = Forecast(demand, demand - float(values[-1]), selection.name, selection.error)
        self._cached = (values, selection, forecast)
        return forecast

    def refit(self) -> None:
        """Fit the models on the older history, backtest them on the rest, and select one or none.

        Call this every `refit_s`, and after `from_bytes`.
        """
        values = self._history.closed
        if not self.settings.enabled:
            return
        # The outcome of the latest origins is not known yet, so they do not count.
        tested = self.settings.buckets(self.settings.backtest_s) + self._horizon
        split = max(len(values) - tested, len(values) // 2)
        origins = np.arange(split, len(values) - self._horizon)
        actual = seasonal.peak_after(values, origins, self._horizon)
        scores: dict[str, Score | None] = {}
        best, ratio_max = None, 1 - _GAIN_MIN
        for name, model in self._fit(values[:split]).items():
            score = None
            if model is not None and len(origins):
                score = _score(model(values, origins), values[origins], actual)
            scores[name] = score
            if model is None or score is None or score.origins < _ORIGINS_MIN:
                continue
            if score.error < ratio_max * score.baseline_error:
                best = _Selection(name, model, score.error)
                ratio_max = score.error / score.baseline_error
        self.scores, self._selection = scores, best

    def to_bytes(self) -> bytes:
        """Return the history: at most 16 KiB by default, and under 60 KiB with any settings."""
        return self._history.to_bytes()

    @classmethod
    def from_bytes(cls, data: bytes, settings: ForecastSettings | None = None) -> Forecaster:
        """Return a forecaster with the history in `data`. It forecasts after its first `refit`.

        Raises:
            InvalidArgumentError: the data is damaged or has an unknown version.
        """
        forecaster = cls(settings)
        settings = forecaster.settings
        buckets_max = settings.buckets(settings.history_s)
        forecaster._history = History.from_bytes(data, settings.bucket_s, buckets_max)
        return forecaster

    def _fit(self, values: Series) -> dict[str, seasonal.Model | None]:
        day = self.settings.buckets(_DAY_S)
        models = {
            _BASELINE: seasonal.persistence,
            "seasonal_naive_daily": seasonal.seasonal_naive(day, self._horizon),
            "seasonal_naive_weekly": seasonal.seasonal_naive(7 * day, self._horizon),
            "fourier": seasonal.fourier(values, self._horizon),
        }
        if self._lstm is not None:
            models["lstm"] = self._lstm.fit(values)
        return models

    def _load_lstm(self) -> LstmTrainer:
        try:
            from kvorum.autoscaler.forecast.lstm import LstmTrainer  # noqa: PLC0415  # loads torch
        except ImportError as error:
            raise InvalidArgumentError(
                f"the LSTM needs torch: {error}", field="lstm", hint=install_hint("forecast")
            ) from error
        return LstmTrainer(self.settings.buckets(_DAY_S), self._horizon)


def _score(predicted: Series, baseline: Series, actual: Series) -> Score | None:
    known = ~np.isnan(predicted + baseline + actual)
    if not known.any() or (mean := actual[known].mean()) == 0:
        return None
    under = (actual - predicted)[known] / mean
    baseline_under = (actual - baseline)[known] / mean
    return Score(
        error=math.sqrt(np.mean(under**2)),
        under_p95=max(0.0, float(np.percentile(under, 95))),
        baseline_error=math.sqrt(np.mean(baseline_under**2)),
        origins=len(under),
    )
