"""Estimates the saving, the cost and the best size of a cache for one workload. Does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from kvorum.autoscaler.control import ControlSettings
from kvorum.autoscaler.cost import CostModel, CostSettings
from kvorum.autoscaler.model import MissRatioCurve
from kvorum.cli.plan.model import Model
from kvorum.cli.plan.reuse import ReuseCurve
from kvorum.core import limits
from kvorum.core.zone_prices import GB, ZonePrices
from kvorum.node.memory_budget import chart_arena_bytes

ZONES: Final = 3
PLACEMENTS: Final = ("spread", "local")
HOURS_PER_MONTH: Final = 730
_MIB: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """One placement at one size. Money is per month.

    Attributes:
        load: traffic with clients over the nodes' rated capacity.
        hit_ratio: share of the prompt tokens that Kvorum restores, beyond the engine's own hits.
        ttft_s: mean time to the first token, without queueing.
    """

    placement: str
    shards: int
    arena_bytes: int
    load: float
    hit_ratio: float
    ttft_s: float
    restored_bytes_per_s: float
    cross_zone_bytes_per_s: float
    saving: float
    node_cost: float
    transfer_cost: float
    net: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A model on its GPUs, its traffic and the prices.

    Attributes:
        prefill_s: time for one engine to compute a prompt of `prompt_tokens`.
        break_even: the connectors' option, with which they skip fetches that are slower than that.
        engine_cache_bytes: size of the engine's own prefix cache.
        same_zone: share of the reuse that happens in the zone that computed the prefix.
        node_limit_bytes: a cache pod's memory limit, all of which is paid for.
    """

    model: Model
    gpus: int
    prefill_s: float
    link_bytes_per_s: float
    break_even: bool
    requests_per_s: float
    prompt_tokens: float
    curve: ReuseCurve
    engine_cache_bytes: float
    same_zone: float
    node_limit_bytes: int
    node_bytes_per_s: float
    prices: ZonePrices
    costs: CostSettings

    @property
    def prompt_bytes(self) -> float:
        """KV of a whole prompt."""
        return self._bytes(1.0, 1.0)

    @property
    def is_link_slow(self) -> bool:
        """Whether a prompt takes longer to fetch than to compute."""
        return self.prompt_bytes / self.link_bytes_per_s > self.prefill_s

    @property
    def engine_hit_ratio(self) -> float:
        """The share of the tokens that the engine's own cache has."""
        return float(np.interp(self.engine_cache_bytes / self._cached_token_bytes, *self.curve))

    @property
    def _cached_token_bytes(self) -> float:
        """Memory per distinct token: each request adds its new tokens and one state."""
        new = max(1 - self.curve.hit_ratios[-1], 0.01)
        return self._bytes(new, 1.0) / (new * self.prompt_tokens)

    def _bytes(self, share: float, states: float) -> float:
        tokens, model = self.prompt_tokens, self.model
        return share * tokens * model.token_bytes + states * model.state_bytes(tokens)

    def options(self, placement: str) -> list[Option]:
        """Return the estimates for every size that a cluster can have."""
        reuse, is_local = self.curve.hit_ratios[-1], placement == "local"
        # With local placement, a prefix that another zone uses too is held there again.
        moved = reuse * (1 - self.same_zone) / max(1 - reuse, 0.01)
        copies = min(1 + moved, ZONES) if is_local else limits.REPLICAS_DEFAULT
        # The cost model is given the pods' memory, of which the arenas are a part.
        paid = copies * self.node_limit_bytes / chart_arena_bytes(self.node_limit_bytes)
        sizes = [paid * self._cached_token_bytes * tokens for tokens in self.curve.tokens]
        model = CostModel(
            settings=self.costs,
            control=ControlSettings(),
            curve=MissRatioCurve(tuple(sizes), tuple(1 - one for one in self.curve.hit_ratios)),
            demand=0.0,
            shard_bytes=ZONES * self.node_limit_bytes,
        )
        estimates = map(model.estimate, range(1, limits.SHARDS_MAX + 1))
        return [
            self._option(placement, e.shards, e.hit_ratio or 0, e.cost_per_hour) for e in estimates
        ]

    def _option(self, placement: str, shards: int, cached: float, nodes_per_hour: float) -> Option:
        prices, own, is_local = self.prices, self.engine_hit_ratio, placement == "local"
        reach = self.same_zone if is_local and not prices.is_fetch_cheaper else 1.0
        hit = 0.0 if self.break_even and self.is_link_slow else max(cached - own, 0.0) * reach
        fetched = self._bytes(hit, hit / (self.curve.hit_ratios[-1] or 1))
        restored = self.requests_per_s * fetched
        stored = self.requests_per_s * self._bytes(1 - own - hit, 1.0)
        saving = self.requests_per_s * hit * self.prefill_s * self.gpus * prices.gpu_price
        if not is_local:
            # A store has two copies, of which on average 4/3 are in other zones than the writer.
            crossed = 4 / 3 * stored + restored / 3
        elif prices.is_fetch_cheaper:
            crossed = (1 - self.same_zone) * restored
        else:
            crossed = prices.copy_share * saving / 3_600 / prices.cross_zone_price * GB
        transfer = crossed * 3_600 / GB * prices.cross_zone_price
        return Option(
            placement=placement,
            shards=shards,
            arena_bytes=shards * ZONES * chart_arena_bytes(self.node_limit_bytes),
            load=(restored + stored) / (shards * ZONES * self.node_bytes_per_s),
            hit_ratio=hit,
            ttft_s=(1 - own - hit) * self.prefill_s + fetched / self.link_bytes_per_s,
            restored_bytes_per_s=restored,
            cross_zone_bytes_per_s=crossed,
            saving=HOURS_PER_MONTH * saving,
            node_cost=HOURS_PER_MONTH * nodes_per_hour,
            transfer_cost=HOURS_PER_MONTH * transfer,
            net=HOURS_PER_MONTH * (saving - nodes_per_hour - transfer),
        )


def carries(option: Option) -> bool:
    """Return whether the autoscaler would keep this size."""
    return option.load <= ControlSettings().target_load


def best(options: Sequence[Option]) -> Option:
    """Return the size with the highest net saving that carries the load; else the largest."""
    return max(options, key=lambda one: (one.net if carries(one) else -math.inf, -one.load))
