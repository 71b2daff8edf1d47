"""The control step: the load level, the number of shards, the offload and the edge nodes."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, field
from typing import Any, Final

import msgspec

from kvorum.autoscaler.control.pid import Pid
from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.forecast.forecaster import Forecast, Forecaster
from kvorum.autoscaler.model import Decision, Observation
from kvorum.core.errors import InvalidArgumentError

SCALE_OUT_SHARDS_MIN: Final = 2
DISK_FILL_MAX: Final = 0.8
"""A scale-in must leave the strong tier's disks at most this full."""
_LEVEL_HYSTERESIS: Final = 0.95
"""Level 2 ends, and a scale-in must leave the load, below this share of `scale_out_load`."""
_DEMAND_MAX: Final = 1e9
"""A larger demand is a measurement error."""


@dataclass(slots=True)
class _State:
    """What survives a restart. Timers hold durations, so they do not depend on a host's clock."""

    time_s: float | None = None
    level: int = 1
    edges: int | None = None
    peak: float = 0.0
    surplus_s: float = 0.0
    scale_out_wait_s: float = 0.0
    scale_in_wait_s: float = 0.0
    take_back_wait_s: float = 0.0
    edge_wait_s: float = 0.0
    pid: Pid = field(default_factory=Pid)


@dataclass(frozen=True, slots=True)
class _Sizing:
    shards: int
    action: str
    reason: str


class Controller:
    """Decides the desired state of the cluster from one observation after another.

    The requested size is read from each observation, so a change by an operator is the starting
    point of the next decision.
    """

    def __init__(self, settings: ControlSettings, forecaster: Forecaster | None = None) -> None:
        self._settings = settings
        self._forecaster = forecaster
        self._state = _State()

    def state(self) -> dict[str, Any]:
        """Return the level, timers and PID terms as a JSON value of about 300 bytes."""
        return asdict(self._state)

    def restore(self, state: object) -> None:
        """Resume from the result of `state`.

        Raises:
            InvalidArgumentError: `state` is malformed; the controller is unchanged.
        """
        try:
            restored = msgspec.convert(state, _State)
        except msgspec.ValidationError as error:
            raise InvalidArgumentError(
                f"invalid controller state: {error}", field="state"
            ) from None
        values = asdict(restored)
        numbers = [*values.pop("pid").values(), *values.values()]
        if restored.level not in {1, 2, 3} or not all(math.isfinite(n or 0) for n in numbers):
            raise InvalidArgumentError("invalid controller state: out of range", field="state")
        self._state = restored

    def step(self, seen: Observation) -> Decision:
        """Return the desired state."""
        state, demand = self._state, seen.demand
        elapsed_s = self._advance(seen.time_s)
        if state.edges is None:
            state.edges = seen.edges
        if demand is None or not 0 <= demand <= _DEMAND_MAX or seen.shards < 1:
            sizing = _cancel_if_degraded(seen) or _hold(seen, "metrics are missing or stale")
            return self._decision(sizing, None, None, warm=False)

        forecast = None
        if self._forecaster is not None:
            self._forecaster.observe(seen.time_s, demand)
            forecast = self._forecaster.forecast()
        load = demand / seen.shards
        sizing = self._size(seen, demand, forecast.demand if forecast else 0.0, elapsed_s)
        if sizing.action != "hold":
            state.pid.integral = state.surplus_s = 0.0

        was_offloaded = self._offload() > 0
        offloadable = demand if seen.offloadable is None else seen.offloadable
        served_load = offloadable / seen.shards
        is_growing = sizing.shards > seen.shards or seen.is_rebalancing
        self._update_level(load, served_load, is_growing=is_growing)
        self._update_edges(offloadable, seen.zones)
        if was_offloaded != (self._offload() > 0):
            action = "take_back" if was_offloaded else "offload"
            change = "taking back the slots" if was_offloaded else "offloading"
            if seen.shards != _requested(seen):  # `sizing.reason` has another load
                change += f" at a load of {load:.0%} of {_shards(seen.shards)}"
            sizing = _Sizing(sizing.shards, action, f"{change}; {sizing.reason}")
        elif state.level == 3 and served_load < self._settings.take_back_load:
            reason = f"{sizing.reason}; level 3 ends in {state.take_back_wait_s:.0f} s"
            sizing = _Sizing(sizing.shards, sizing.action, reason)
        warm = forecast is not None and forecast.rise >= self._settings.warm_rise * seen.shards
        return self._decision(sizing, load, forecast, warm=warm)

    def _advance(self, time_s: float) -> float:
        """Run the timers and return the time since the last step."""
        state = self._state
        if not math.isfinite(time_s):
            return 0.0
        elapsed_s = 0.0 if state.time_s is None else time_s - state.time_s
        elapsed_s = max(0.0, min(self._settings.gap_max_s, elapsed_s))
        state.time_s = time_s
        state.scale_out_wait_s = max(0.0, state.scale_out_wait_s - elapsed_s)
        state.scale_in_wait_s = max(0.0, state.scale_in_wait_s - elapsed_s)
        state.take_back_wait_s = max(0.0, state.take_back_wait_s - elapsed_s)
        state.edge_wait_s = max(0.0, state.edge_wait_s - elapsed_s)
        return elapsed_s

    def _size(self, seen: Observation, demand: float, forecast: float, elapsed_s: float) -> _Sizing:
        settings, state = self._settings, self._state
        requested = _requested(seen)
        kept = math.exp(-elapsed_s / settings.peak_decay_s)
        expected = max(demand, forecast)
        # Demand beyond the largest size is clipped, so that an outlier is soon forgotten.
        ceiling = float(max(settings.shards_max, requested))
        state.peak = min(ceiling, max(expected, expected + (state.peak - expected) * kept))
        output = state.pid.update(
            settings,
            shards=requested,
            planned=state.peak,
            demand=min(ceiling, demand),
            elapsed_s=elapsed_s,
            frozen=bool(seen.starting or seen.draining or seen.is_rebalancing or seen.degraded),
        )
        source = "forecast load" if forecast > demand else "load"
        status = f"{source} is {expected / requested:.0%} of {_shards(requested)}"
        if expected >= settings.scale_out_load * requested or requested < settings.shards_min:
            state.surplus_s = 0.0
            return self._grow(seen, expected, output, status)
        if seen.degraded:
            state.surplus_s = 0.0
            return _cancel_if_degraded(seen) or _hold(seen, f"{status}; the cluster is degraded")
        if seen.draining:
            return _hold(seen, f"{status}; draining {_shards(seen.draining)}")
        return self._shrink(seen, output, elapsed_s, status)

    def _grow(self, seen: Observation, expected: float, output: float, status: str) -> _Sizing:
        settings, state = self._settings, self._state
        present = seen.shards + seen.starting
        is_loaded = expected >= settings.scale_out_load * present
        is_due = state.scale_out_wait_s == 0 or expected > present
        wanted = settings.shards_min
        if is_loaded and is_due:
            wanted = max(wanted, present + SCALE_OUT_SHARDS_MIN, math.ceil(output))
        steps = math.ceil((wanted - present) / settings.step_shards)
        shards = min(settings.shards_max, present + steps * settings.step_shards)
        if shards > present:
            state.scale_out_wait_s = settings.scale_out_cooldown_s
            state.scale_in_wait_s = settings.dwell_s
            return _Sizing(shards, "scale_out", f"{status}; scaling out to {shards}")
        if seen.draining:
            return _Sizing(present, "cancel_scale_in", f"{status}; keeping {_shards(present)}")
        if present >= settings.shards_max:
            return _hold(seen, f"{status}; shards_max is {settings.shards_max}")
        return _hold(seen, f"{status}; the cooldown ends in {state.scale_out_wait_s:.0f} s")

    def _shrink(self, seen: Observation, output: float, elapsed_s: float, status: str) -> _Sizing:
        settings, state = self._settings, self._state
        requested = _requested(seen)
        needed = math.ceil(max(output, state.peak / (settings.scale_out_load * _LEVEL_HYSTERESIS)))
        stored = strong_tier_shards(seen.disk_fill, seen.shards)
        if stored > max(needed, settings.shards_min):
            needed, status = stored, f"{status}; the strong tier needs {_shards(stored)}"
        if seen.floor.shards > max(needed, settings.shards_min):
            needed = seen.floor.shards
            status = f"{status}; {seen.floor.cause} needs {_shards(needed)}"
        # A request that the actuator has not fulfilled is withdrawn before any shard is drained.
        floor = max(settings.shards_min, seen.shards if seen.starting else 0)
        shards = size_after_scale_in(settings, requested, needed, floor)
        if shards == requested:
            state.surplus_s = 0.0
            starting = f"; starting {_shards(seen.starting)}" if seen.starting else ""
            return _hold(seen, status + starting)
        state.surplus_s += elapsed_s
        wait_s = max(state.scale_in_wait_s, settings.scale_in_cooldown_s - state.surplus_s)
        if wait_s > 0:
            return _hold(seen, f"{status}; a scale-in is due in {wait_s:.0f} s")
        return _Sizing(shards, "scale_in", f"{status}; scaling in to {shards}")

    def _update_level(self, load: float, served_load: float, *, is_growing: bool) -> None:
        settings, state = self._settings, self._state
        may_take_back = served_load < settings.take_back_load and state.take_back_wait_s == 0
        if served_load > settings.offload_load:
            state.level = 3
            state.take_back_wait_s = settings.offload_cooldown_s
        elif state.level < 3 or may_take_back:
            threshold = settings.scale_out_load * (_LEVEL_HYSTERESIS if state.level > 1 else 1)
            state.level = 2 if is_growing or load >= threshold else 1

    def _update_edges(self, demand: float, zones: int) -> None:
        settings, state = self._settings, self._state
        if state.level == 3:
            needed = math.ceil(settings.offload_share * demand * zones)
            state.edges = max(state.edges or 0, needed)
            state.edge_wait_s = settings.edge_idle_s
        elif state.edge_wait_s == 0:
            state.edges = 0

    def _offload(self) -> float:
        settings = self._settings
        return settings.offload_share if self._state.level == 3 and settings.edges_max else 0.0

    def _decision(
        self, sizing: _Sizing, load: float | None, forecast: Forecast | None, *, warm: bool
    ) -> Decision:
        settings, state = self._settings, self._state
        return Decision(
            level=state.level,
            shards=sizing.shards,
            edges=max(settings.edges_min, min(settings.edges_max, state.edges or 0)),
            offload=self._offload(),
            warm=warm,
            action=sizing.action,
            reason=sizing.reason,
            load=load,
            forecast=forecast.demand if forecast else None,
            forecast_error=forecast.error if forecast else None,
        )


def strong_tier_shards(disk_fill: float, shards: int) -> int:
    """Return the fewest shards that hold the strong tier's data, which cannot be evicted."""
    return math.ceil(disk_fill * shards / DISK_FILL_MAX)


def size_after_scale_in(settings: ControlSettings, shards: int, needed: int, floor: int) -> int:
    """Return the size that a scale-in leaves, or `shards` if the surplus is too small for one.

    It removes whole steps and keeps `needed` shards, but may end at `floor` with part of a step.
    """
    steps = (shards - needed) // settings.step_shards
    left = floor if needed <= floor else shards - steps * settings.step_shards
    return shards if shards - left < settings.scale_in_margin * shards else left


def _requested(seen: Observation) -> int:
    """Return the shards that remain when the changes in progress have finished."""
    return max(1, seen.shards + seen.starting - seen.draining)


def _hold(seen: Observation, reason: str) -> _Sizing:
    return _Sizing(_requested(seen), "hold", reason)


def _cancel_if_degraded(seen: Observation) -> _Sizing | None:
    if not (seen.degraded and seen.draining):
        return None
    shards = seen.shards + seen.starting
    return _Sizing(shards, "cancel_scale_in", f"the cluster is degraded; keeping {_shards(shards)}")


def _shards(count: int) -> str:
    return "1 shard" if count == 1 else f"{count} shards"
