"""The autoscaler's metrics. The members of shard 0 export them from its stored state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal

from kvorum.system.exposition import Metric, Series
from kvorum.v1.autoscaler_pb2 import AutoscalerState


def _metric(
    name: str, text: str, labels: str, read: Callable[[AutoscalerState], Series | float]
) -> Metric[AutoscalerState]:
    kind: Literal["counter", "gauge"] = "counter" if name.endswith("_total") else "gauge"
    return Metric(f"kvorum_autoscaler_{name}", kind, text, tuple(labels.split()), read)


METRICS: Final = (
    _metric(
        "last_step_timestamp_seconds",
        "Time of the latest control step. The other series keep that step's values.",
        "actuator",
        lambda state: {(state.actuator,): state.unix_s},
    ),
    _metric("level", "The load level, 1 to 3.", "", lambda state: state.level),
    _metric("desired_shards", "Shards that it has decided on.", "", lambda state: state.shards),
    _metric("desired_edges", "Edge nodes that it has decided on.", "", lambda state: state.edges),
    _metric("offload_ratio", "Share of the slots to offload.", "", lambda state: state.offload),
    _metric(
        "signal",
        "The value of each signal; absent while it is unknown.",
        "signal",
        lambda state: {(name,): value for name, value in state.signals.items()},
    ),
    _metric(
        "decisions_total",
        "Decisions other than to hold. It continues across restarts.",
        "action",
        lambda state: {(action,): count for action, count in state.decision_counts.items()},
    ),
    _metric(
        "last_decision_timestamp_seconds",
        "Time of the latest such decision.",
        "action reason",
        lambda state: {(one.action, one.reason): one.unix_s for one in state.decisions[-1:]},
    ),
    _metric(
        "resizing",
        "1 during a scale-out or scale-in.",
        "",
        lambda state: bool(state.goal_shards or state.retiring),
    ),
    _metric("failing", "1 if the latest step had an error.", "", lambda state: bool(state.error)),
    _metric(
        "marginal_performance_low",
        "1 if fewer shards would do, and the marginal performance per cost is below its minimum.",
        "",
        lambda state: state.is_marginal_low,
    ),
)
