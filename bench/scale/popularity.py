"""Prompts with Zipf popularity, and the load-based plan for them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Self

import numpy as np

from bench.load_planner import Floats, plan_by_load
from bench.scale.work import FINGERPRINT, prompt
from kvorum.core import limits
from kvorum.core.keys import Chain, chain
from kvorum.placement import ClusterMap, Member, SlotMap, apply

SKEW: Final = 0.9
"""Zipf exponent. With 20,000 prompts, the most popular one gets about 5 % of the reads."""
INTERVAL_READS: Final = 5_000_000
"""Reads per planning interval, equivalent to a few minutes of traffic."""
PLANNED: Final = 1.1
"""Planning bound. It is below the target of 1.15 because load varies between intervals."""


@dataclass(frozen=True, slots=True)
class Population:
    """Prompts in descending order of popularity.

    Attributes:
        chains: each prompt's keys.
        rates: each prompt's share of the reads.
    """

    chains: tuple[Chain, ...]
    rates: Floats

    @classmethod
    def draw(cls, count: int, salt: bytes, skew: float) -> Self:
        """Return `count` prompts, whose keys and slots are pseudorandom."""
        rates = np.arange(1, count + 1.0) ** -skew
        chains = tuple(chain(FINGERPRINT, salt, prompt(number)) for number in range(count))
        return cls(chains, rates / rates.sum())

    def slots(self) -> Floats:
        """Return each slot's share of the reads."""
        at = [keys.slot(0) for keys in self.chains]
        return np.bincount(at, self.rates, limits.SLOTS).astype(np.float64)


@dataclass(frozen=True, slots=True)
class ReadPlan:
    """Slot owners and extra readers from `plan_by_load`.

    Only the simulation uses extra readers; real nodes and clients follow the slot map.

    Attributes:
        slots: the slot map after the plan's moves.
        readers: shards that serve a hot slot in addition to its owner.
        moved: number of slots moved.
    """

    slots: SlotMap
    readers: Mapping[int, tuple[int, ...]]
    moved: int

    @classmethod
    def plan(cls, slots: SlotMap, seen: Floats) -> Self:
        """Plan from one interval's reads per slot, given as one row per zone."""
        capacities = dict.fromkeys(slots.counts(), 1.0)
        made = plan_by_load(slots, seen, capacities, bound=PLANNED)
        return cls(apply(slots, made.moves), made.readers, len(made.moves))

    def seen_by(self, shard: int) -> SlotMap:
        """Return the slot map for a shard, in which it also owns the hot slots that it serves."""
        owners = list(self.slots.owners)
        for slot, readers in self.readers.items():
            if shard in readers:
                owners[slot] = shard
        return SlotMap(tuple(owners))

    def holders(self, cluster_map: ClusterMap, slot: int, replicas: int) -> tuple[Member, ...]:
        """Return a slot's replicas; for a hot slot, all nodes of its owner and readers."""
        readers = self.readers.get(slot)
        if readers is None:
            return cluster_map.replicas(slot, replicas)
        shards = (cluster_map.shard_of(slot), *readers)
        return tuple(member for shard in shards for member in cluster_map.shard_members(shard))
