"""The cost model: what each cluster size costs, and what it gives in hit ratio and throughput."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

import numpy as np

from kvorum.autoscaler.control.controller import size_after_scale_in
from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.model import HostTraffic, MissRatioCurve
from kvorum.core.config.settings import NUMBER, check_fields, require, setting

_GIB: Final = 1 << 30


@dataclass(frozen=True, slots=True, kw_only=True)
class CostSettings:
    """Weights of the cost model.

    Attributes:
        compute_per_node_hour: alpha, the price of one node for an hour, without its arena.
        storage_per_gib_hour: beta, the price of one GiB of arena for an hour.
        hit_weight: gamma, the weight of the hit ratio in the performance.
        throughput_weight: delta, the weight of the share of the demand that is served.
        marginal_min: a lower marginal performance per cost means that more shards do not pay.
    """

    compute_per_node_hour: float = setting(0.2, NUMBER, 0, 10**9)
    storage_per_gib_hour: float = setting(0.005, NUMBER, 0, 10**9)
    hit_weight: float = setting(1.0, NUMBER, 0, 10**9)
    throughput_weight: float = setting(1.0, NUMBER, 0, 10**9)
    marginal_min: float = setting(0.15, NUMBER, 0, 1)

    def __post_init__(self) -> None:
        check_fields(self)
        has_price = self.compute_per_node_hour or self.storage_per_gib_hour
        require(self, "compute_per_node_hour", has_price, "above 0 if storage_per_gib_hour is 0")
        has_weight = self.hit_weight or self.throughput_weight
        require(self, "hit_weight", has_weight, "above 0 if throughput_weight is 0")


@dataclass(frozen=True, slots=True)
class Estimate:
    """The cost model's values at one size.

    Attributes:
        shards: the size.
        load: demand over rated capacity.
        hit_ratio: from the miss-ratio curve and the hosts' lookups; None without either.
        throughput: share of the demand that is served within `scale_out_load`.
        cost_per_hour: alpha * nodes + beta * GiB of arena + the traffic between zones.
        performance: gamma * hit ratio + delta * throughput.
    """

    shards: int
    load: float
    hit_ratio: float | None
    throughput: float
    cost_per_hour: float
    performance: float


@dataclass(frozen=True, slots=True, kw_only=True)
class CostModel:
    """Estimates cost and performance by shard count for one measured workload.

    Attributes:
        settings: the weights.
        control: the limits of the size, and the load at which the controller scales out.
        curve: the members' miss-ratio curve; without it and `hosts`, only throughput counts.
        demand: as in `Observation.demand`.
        shard_bytes: arena bytes of all the nodes of one shard.
        zones: nodes per shard.
        transfer_per_hour: the cost of the traffic between zones, at any size.
        hosts: the lookups at host nodes; None in a cluster without any.
        shards_needed: the fewest that hold the directory, the pins and the strong tier.
        is_degraded: the cluster must not be scaled in now.
    """

    settings: CostSettings
    control: ControlSettings
    curve: MissRatioCurve | None
    demand: float
    shard_bytes: float
    zones: int = 3
    transfer_per_hour: float = 0.0
    hosts: HostTraffic | None = None
    shards_needed: int = 1
    is_degraded: bool = False

    def estimate(self, shards: int) -> Estimate:
        """Return the values at `shards`, which is at least 1."""
        settings, curve = self.settings, self.curve
        capacity = shards * self.shard_bytes
        hit_ratio = None
        if curve is not None and curve.capacity_bytes:
            sizes, misses = (0.0, *curve.capacity_bytes), (1.0, *curve.miss_ratio)
            hit_ratio = 1 - float(np.interp(capacity, sizes, misses))
        if self.hosts is not None and self.hosts.share:
            share = 1.0 if hit_ratio is None else self.hosts.share
            hit_ratio = share * self.hosts.hit_ratio(shards) + (1 - share) * (hit_ratio or 0.0)
        load = self.demand / shards
        throughput = min(1.0, self.control.scale_out_load / load) if load else 1.0
        cost = self.transfer_per_hour + settings.compute_per_node_hour * shards * self.zones
        cost += settings.storage_per_gib_hour * capacity / _GIB
        performance = settings.hit_weight * (hit_ratio or 0.0)
        performance += settings.throughput_weight * throughput
        return Estimate(shards, load, hit_ratio, throughput, cost, performance)

    def marginal(self, shards: int) -> float:
        """Return the relative gain in performance per relative rise in cost, for one more shard.

        This is an elasticity: 0.15 means that 10 % more cost buys 1.5 % more performance.
        """
        return _elasticity(self.estimate(shards), self.estimate(shards + 1))

    def is_marginal_low(self, shards: int) -> bool:
        """Return whether to warn that another shard would add little, and fewer would do.

        A low value alone is normal at the right size. So a smaller size must be recommended, and
        the surplus must be one that the controller can remove.
        """
        if self.is_degraded or self.marginal(shards) >= self.settings.marginal_min:
            return False
        control = self.control
        needed = max(self.recommended(), math.ceil(self.demand / control.target_load))
        needed = max(needed, self.shards_needed)  # which may be above `shards_max`
        return size_after_scale_in(control, shards, needed, control.shards_min) < shards

    def recommended(self) -> int:
        """Return the size that best trades performance against cost, within the limits.

        It maximises log(performance) - `marginal_min` * log(cost) among the sizes that carry the
        demand, which finds the gain behind a flat stretch of the curve as well.
        """
        control = self.control
        carrying = math.floor(self.demand / control.scale_out_load) + 1
        fewest = min(control.shards_max, max(control.shards_min, carrying, self.shards_needed))
        estimates = map(self.estimate, range(fewest, control.shards_max + 1))
        exponent = self.settings.marginal_min
        return max(estimates, key=lambda one: one.performance / one.cost_per_hour**exponent).shards


def _elasticity(smaller: Estimate, larger: Estimate) -> float:
    if not smaller.performance:
        return 1.0 if larger.performance else 0.0
    gain = math.log(max(1.0, larger.performance / smaller.performance))
    return gain / math.log(larger.cost_per_hour / smaller.cost_per_hour)
