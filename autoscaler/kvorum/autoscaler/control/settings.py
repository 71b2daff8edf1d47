"""The controller's limits, thresholds, gains and time constants."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import Any, Final

from kvorum.core import limits
from kvorum.core.config.settings import (
    DURATION,
    INTEGER,
    NUMBER,
    check_fields,
    require_order,
    setting,
)

_DIVISOR_S_MIN: Final = 0.001
_DURATION_S_MAX: Final = 30 * 86_400
_EDGES_MAX: Final = 1_024


@dataclass(frozen=True, slots=True, kw_only=True)
class ControlSettings:
    """Settings of the controller. A load is demand over rated capacity.

    Attributes:
        shards_min: fewest shards.
        shards_max: most shards that a scale-out requests.
        step_shards: every change is a multiple of this, unless it ends at a limit.
        edges_min: edge nodes that always run, so that an offload does not wait for their start.
        edges_max: most edge nodes; 0 disables offload.
        target_load: the PID's setpoint for the load at the recent peak of demand.
        scale_out_load: level 2 starts at this load.
        offload_load: level 3 starts above this load.
        take_back_load: level 3 ends below this load.
        offload_share: share of the slots that are read at the edge at level 3.
        scale_in_margin: a scale-in needs a surplus of at least this share of the shards.
        warm_rise: prefixes are warmed when the load is forecast to rise by this much, or the
            lookups at host nodes by this share of their forecast.
        gain: proportional gain.
        integral_s: integral time of the PID.
        derivative_s: derivative time of the PID; 0 disables the term.
        derivative_filter_s: time constant of the derivative's low-pass filter.
        peak_decay_s: time constant with which a peak of demand is forgotten.
        scale_out_cooldown_s: least time between scale-outs, unless the requested shards would
            be overloaded.
        scale_in_cooldown_s: how long a surplus must last, with no change in progress, before a
            scale-in.
        dwell_s: least time from a scale-out to the next scale-in.
        offload_cooldown_s: least time from the last load above `offload_load` to the take-back.
        edge_idle_s: how long edge nodes keep running after the take-back.
        gap_max_s: a longer time between two steps counts as this long, so that a clock jump
            does not end a cooldown.
    """

    shards_min: int = setting(1, INTEGER, 1, limits.SHARDS_MAX)
    shards_max: int = setting(64, INTEGER, 1, limits.SHARDS_MAX)
    step_shards: int = setting(1, INTEGER, 1, limits.SHARDS_MAX)
    edges_min: int = setting(0, INTEGER, 0, _EDGES_MAX)
    edges_max: int = setting(48, INTEGER, 0, _EDGES_MAX)
    target_load: float = setting(0.65, NUMBER, 0.05, 10)
    scale_out_load: float = setting(0.8, NUMBER, 0.05, 10)
    offload_load: float = setting(1.2, NUMBER, 0.05, 10)
    take_back_load: float = setting(1.0, NUMBER, 0.05, 10)
    offload_share: float = setting(0.5, NUMBER, 0.01, 1)
    scale_in_margin: float = setting(0.15, NUMBER, 0.01, 1)
    warm_rise: float = setting(0.15, NUMBER, 0.01, 1)
    gain: float = setting(0.9, NUMBER, 0.05, 10)
    integral_s: float = setting(36_000.0, DURATION, _DIVISOR_S_MIN, _DURATION_S_MAX)
    derivative_s: float = setting(30.0, DURATION, 0, _DURATION_S_MAX)
    derivative_filter_s: float = setting(300.0, DURATION, _DIVISOR_S_MIN, _DURATION_S_MAX)
    peak_decay_s: float = setting(3_600.0, DURATION, _DIVISOR_S_MIN, _DURATION_S_MAX)
    scale_out_cooldown_s: float = setting(60.0, DURATION, 0, _DURATION_S_MAX)
    scale_in_cooldown_s: float = setting(900.0, DURATION, 0, _DURATION_S_MAX)
    dwell_s: float = setting(3_600.0, DURATION, 0, _DURATION_S_MAX)
    offload_cooldown_s: float = setting(120.0, DURATION, 0, _DURATION_S_MAX)
    edge_idle_s: float = setting(180.0, DURATION, 0, _DURATION_S_MAX)
    gap_max_s: float = setting(300.0, DURATION, _DIVISOR_S_MIN, _DURATION_S_MAX)

    def __post_init__(self) -> None:
        check_fields(self)
        require_order(self, "shards_min", "shards_max")
        require_order(self, "edges_min", "edges_max")
        require_order(self, "target_load", "scale_out_load", strict=True)
        require_order(self, "scale_out_load", "take_back_load")
        require_order(self, "take_back_load", "offload_load", strict=True)

    def faster(self, factor: float) -> ControlSettings:
        """Return these settings with every duration but `gap_max_s` divided by `factor`.

        With a factor of 120, three shards return to one about 100 s after a level 3 load ends.
        """
        changes: dict[str, Any] = {name: getattr(self, name) / factor for name in self._durations()}
        del changes["gap_max_s"]  # it must stay above the step interval
        return replace(self, **changes)

    def _durations(self) -> list[str]:
        return [field.name for field in fields(self) if field.name.endswith("_s")]
