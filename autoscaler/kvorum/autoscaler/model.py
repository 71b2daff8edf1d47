"""The values that pass between signal sources, the controller and the actuators."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple


class Floor(NamedTuple):
    """The fewest shards that a scale-in may leave, and what needs them."""

    shards: int
    cause: str


NO_FLOOR: Final = Floor(1, "")


@dataclass(frozen=True, slots=True, kw_only=True)
class HostTraffic:
    """The lookups at host nodes.

    Attributes:
        tokens_per_s: the looked-up tokens.
        share: their share of the whole cluster's.
        local_hit_ratio: the share of them that their own host had.
        remote_hit_ratio: the share that other nodes would supply if the directory had room for all.
        directory_shards: how many directories the hosts' blocks fill.
    """

    tokens_per_s: float = 0.0
    share: float = 0.0
    local_hit_ratio: float = 0.0
    remote_hit_ratio: float = 0.0
    directory_shards: float = 0.0

    def hit_ratio(self, shards: int) -> float:
        """Return the hosts' hit ratio with a directory of `shards`."""
        listed = shards / max(self.directory_shards, shards)
        return min(self.local_hit_ratio + self.remote_hit_ratio * listed, 1.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """The input of one control step.

    Attributes:
        time_s: Unix time.
        demand: demand in units of one shard's rated capacity, including refused requests and reads
            that edge nodes serve. None if the metrics are missing or stale.
        shards: shards that serve, including those in `draining`.
        starting: requested shards that do not carry their share yet.
        draining: shards that are being removed.
        is_rebalancing: the migration of a scale-out has not finished.
        edges: edge nodes that are ready.
        zones: nodes per shard. An edge node has the rated capacity of one node.
        disk_fill: used share of the strong tier's disk quota on the fullest node.
        degraded: a node is down or draining, or data is under-replicated.
        offloadable: the part of `demand` that edge nodes can relieve; None for all of it.
        floor: the shards that the directory and the pins need.
    """

    time_s: float
    demand: float | None
    shards: int
    starting: int = 0
    draining: int = 0
    is_rebalancing: bool = False
    edges: int = 0
    zones: int = 3
    disk_fill: float = 0.0
    degraded: bool = False
    offloadable: float | None = None
    floor: Floor = NO_FLOOR


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The desired state after one control step.

    Attributes:
        level: the load level, 1 to 3.
        shards: desired shards. A number above `shards - draining` cancels a scale-in.
        edges: desired edge nodes.
        offload: share of the slots that clients read at the edge, 0 to 1.
        warm: a peak is forecast, so popular prefixes should be loaded from the cold tier.
        action: "hold", "scale_out", "scale_in", "cancel_scale_in", "offload" or "take_back".
        reason: one sentence with the numbers behind the action.
        load: demand over the rated capacity of the serving shards; None if unknown.
        forecast: predicted demand, in the unit of `Observation.demand`; None without a forecast.
        forecast_error: relative backtest error of the model in use; None without a forecast.
    """

    level: int
    shards: int
    edges: int
    offload: float
    warm: bool
    action: str
    reason: str
    load: float | None = None
    forecast: float | None = None
    forecast_error: float | None = None


@dataclass(frozen=True, slots=True)
class MissRatioCurve:
    """The estimated miss ratio of the eventual tier as a function of the cluster's size.

    Attributes:
        capacity_bytes: arena bytes of all nodes together, replicas included; ascending.
        miss_ratio: the share of requested tokens that would miss at each capacity.
    """

    capacity_bytes: tuple[float, ...]
    miss_ratio: tuple[float, ...]
