"""The rated capacity of a node, and the limits of the signal source."""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvorum.core.config.settings import DURATION, NUMBER, RATE, check_fields, require, setting


@dataclass(frozen=True, slots=True, kw_only=True)
class SignalSettings:
    """What one node is rated for, and when its reports count as stale.

    Attributes:
        rated_cpu_cores: CPU that each of a node's two processes may spend on requests at 100 %
            load. Neither can use much more than one core.
        rated_bytes_per_s: bytes that a node exchanges with clients at 100 % load, both directions
            together.
        hit_goal: share of the avoidable misses that the working set must turn into hits, below 1.
        replication_lag_s_max: replication lag, or duration of strong-tier under-replication, above
            which the cluster is degraded.
        surge_window_s: time constant of the average that `qps_surge` compares with.
        stale_s: longest interval between two reports of a node that still yields rates. It must
            exceed the interval between reads.
        timeout_s: timeout for the cluster map, and for all reports together.
    """

    rated_cpu_cores: float = setting(0.6, NUMBER, above=0, below=math.inf)
    rated_bytes_per_s: float = setting(1e9, RATE, above=0, below=math.inf)
    hit_goal: float = setting(0.9, NUMBER, above=0, below=1)
    replication_lag_s_max: float = setting(30.0, DURATION, above=0, below=math.inf)
    surge_window_s: float = setting(300.0, DURATION, above=0, below=math.inf)
    stale_s: float = setting(300.0, DURATION, above=0, below=math.inf)
    timeout_s: float = setting(3.0, DURATION, above=0, below=math.inf)

    def __post_init__(self) -> None:
        check_fields(self)
        limit = f"above timeout_s, which is {self.timeout_s}"
        require(self, "stale_s", self.stale_s > self.timeout_s, limit)
