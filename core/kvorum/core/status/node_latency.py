"""Combines the nodes' measurements into one latency per node, and finds the slow nodes."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Protocol

SLOW_S_MIN: Final = 0.05
SLOW_FACTOR: Final = 4
"""A node is slow from `SLOW_S_MIN` on, at this multiple of the other nodes' median latency."""
ALWAYS_SLOW_S: Final = 0.5


class Measurements(Protocol):
    """What one node measured recently, in seconds."""

    @property
    def loop_delay_s(self) -> float:
        """How long work waited for its event loops; 0 if its release does not measure that."""

    @property
    def round_trip_s(self) -> Mapping[str, float]:
        """Its heartbeats' round trips, by member."""


@dataclass(frozen=True, slots=True)
class NodeLatency:
    """The greater of a node's own loop delay and the round trip that its peers see."""

    latency_s: float
    round_trip_s: float | None
    is_slow: bool


def node_latencies(nodes: Mapping[str, Measurements]) -> dict[str, NodeLatency]:
    """Return the latency of every node in `nodes` for which there is a measurement.

    A slow node also measures long round trips to healthy ones, so the best peer's view counts.
    """
    trips: dict[str, float] = {}
    for node in nodes.values():
        for name, trip_s in node.round_trip_s.items():
            trips[name] = min(trips.get(name, trip_s), trip_s)
    latencies = {
        name: max(node.loop_delay_s, trips.get(name, 0.0))
        for name, node in nodes.items()
        if node.loop_delay_s or name in trips
    }
    # The lower median is another node's for any node that is slower than it.
    usual_s = statistics.median_low(latencies.values()) if len(latencies) > 1 else 0.0
    slow_s = min(max(SLOW_S_MIN, SLOW_FACTOR * usual_s), ALWAYS_SLOW_S)
    return {
        name: NodeLatency(latency_s, trips.get(name), latency_s >= slow_s)
        for name, latency_s in latencies.items()
    }
