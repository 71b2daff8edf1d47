"""Runs the three controllers on one demand series, at equal cost."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from kvorum.autoscaler.control.controller import Controller
from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.forecast.forecaster import Forecaster, ForecastSettings, Score
from kvorum.autoscaler.simulation.hpa import Hpa
from kvorum.autoscaler.simulation.plant import RAMP_S, STEP_S, ZONES, Plant

NODE_HOURS_TOLERANCE: Final = 0.02

_TARGET_MIN: Final = 0.01
_TARGET_MAX: Final = 2.0
_BISECTIONS: Final = 14
_CLOSE_ENOUGH: Final = 0.002


@dataclass(frozen=True, slots=True)
class ModelReport:
    """A forecast model's results, averaged over the backtests in which it had enough history.

    Attributes:
        error: see `Score`; None if there was no such backtest.
        under_p95: see `Score`.
        baseline_error: see `Score`.
        in_use_share: share of the time during which the controller used this model.
    """

    model: str
    backtests: int
    error: float | None
    under_p95: float | None
    baseline_error: float | None
    in_use_share: float


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of a replay.

    Attributes:
        plants: the finished cluster of each controller: "kvorum", "hpa" and "fixed".
        hpa_target: the utilisation target at which HPA's node-hours were closest to Kvorum's.
        forecasts: one report for each model.
    """

    plants: dict[str, Plant]
    hpa_target: float
    forecasts: list[ModelReport]

    @property
    def hpa_matched(self) -> bool:
        """Whether HPA's node-hours are within `NODE_HOURS_TOLERANCE` of Kvorum's."""
        ratio = self.plants["hpa"].node_hours / self.plants["kvorum"].node_hours
        return abs(ratio - 1) <= NODE_HOURS_TOLERANCE


def compare(
    demand: Sequence[float], control: ControlSettings, forecast: ForecastSettings
) -> Comparison:
    """Replay `demand`, which has one value in shards for each `STEP_S`.

    A controller sees each value only after its step has ended. Kvorum and HPA start at the size
    that carries the first value at `target_load`.
    """
    first = _first_size(demand, control)
    ours, forecasts = run_kvorum(demand, control, forecast)
    target, hpa = _tune_hpa(demand, control, first, ours.node_hours)
    fixed = Plant(round(ours.node_hours / (len(demand) * STEP_S / 3_600 * ZONES)))
    for value in demand:
        fixed.advance(value, fixed.requested)
    return Comparison({"kvorum": ours, "hpa": hpa, "fixed": fixed}, target, forecasts)


def run_kvorum(
    demand: Sequence[float],
    control: ControlSettings,
    forecast: ForecastSettings,
    ramp_s: float = RAMP_S,
) -> tuple[Plant, list[ModelReport]]:
    """Replay `demand` through Kvorum's controller only. Return its cluster and model reports."""
    plant = Plant(_first_size(demand, control), ramp_s)
    forecaster = Forecaster(forecast)
    controller = Controller(control, forecaster)
    refit_steps = math.ceil(forecast.refit_s / STEP_S)
    backtests = []
    in_use: Counter[str | None] = Counter()
    measured = demand[0]
    for step, value in enumerate(demand, 1):
        decision = controller.step(plant.observe(measured))
        plant.advance(value, decision.shards, decision.edges, decision.offload)
        measured = value
        in_use[forecaster.model] += 1
        if step % refit_steps == 0 or step == len(demand):
            forecaster.refit()
            backtests.append(forecaster.scores)
    return plant, [
        _report(name, [s for one in backtests if (s := one[name])], in_use[name] / len(demand))
        for name in forecaster.scores
    ]


def _first_size(demand: Sequence[float], control: ControlSettings) -> int:
    shards = math.ceil(demand[0] / control.target_load)
    return max(control.shards_min, min(control.shards_max, shards))


def _report(model: str, scores: Sequence[Score], in_use_share: float) -> ModelReport:
    def mean(field: str) -> float | None:
        values = [getattr(score, field) for score in scores]
        return fmean(values, [score.origins for score in scores]) if scores else None

    errors = mean("error"), mean("under_p95"), mean("baseline_error")
    return ModelReport(model, len(scores), *errors, in_use_share)


def _tune_hpa(
    demand: Sequence[float], control: ControlSettings, first: int, node_hours: float
) -> tuple[float, Plant]:
    """Return the target whose node-hours are closest to `node_hours`, and its run."""
    low, high = _TARGET_MIN, _TARGET_MAX
    distance, best = math.inf, (high, Plant(first))

    def run(target: float) -> float:
        nonlocal distance, best
        plant = Plant(first)
        hpa = Hpa(target, first, control.shards_min, control.shards_max)
        measured = demand[0]
        for value in demand:
            plant.advance(value, hpa.step(measured, plant.requested, plant.ready))
            measured = value
        excess = plant.node_hours / node_hours - 1
        if abs(excess) < distance:
            distance, best = abs(excess), (target, plant)
        return excess

    for _ in range(_BISECTIONS):
        middle = math.sqrt(low * high)
        low, high = (middle, high) if run(middle) > 0 else (low, middle)
        if distance <= _CLOSE_ENOUGH:
            break
    # The tolerance band makes node-hours jump with the target, so bisection may end at a jump.
    for percent in sorted(range(-15, 16), key=abs):
        if distance > NODE_HOURS_TOLERANCE:
            run(low * (1 + percent / 100))
    return best
