"""Prompts of unequal popularity, and what the real planner makes of them."""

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
"""Exponent of Zipf's law: of 20,000 prompts, the first has a twentieth of all reads."""
INTERVAL_READS: Final = 5_000_000
"""What a plan is made from: the reads of some minutes."""
PLANNED: Final = 1.1
"""The bound of the plans: below the 1.15 that is to hold, because no interval is like the last."""


@dataclass(frozen=True, slots=True)
class Population:
    """Prompts, from the most popular on.

    Attributes:
        chains: their keys.
        rates: each one's share of all reads.
    """

    chains: tuple[Chain, ...]
    rates: Floats

    @classmethod
    def draw(cls, count: int, salt: bytes, skew: float) -> Self:
        """Return so many prompts; their keys, and so their slots, are as good as random."""
        rates = np.arange(1, count + 1.0) ** -skew
        chains = tuple(chain(FINGERPRINT, salt, prompt(number)) for number in range(count))
        return cls(chains, rates / rates.sum())

    def slots(self) -> Floats:
        """Return the share of reads that each slot has."""
        at = [keys.slot(0) for keys in self.chains]
        return np.bincount(at, self.rates, limits.SLOTS).astype(np.float64)


@dataclass(frozen=True, slots=True)
class Steering:
    """Which shards read the hot slots.

    Real nodes and clients go by the slot map alone: they do not know of further readers yet.

    Attributes:
        slots: the map, with what the plan moves moved.
        readers: shards that read a hot slot beside its owner.
        moved: slots that the plan moves.
    """

    slots: SlotMap
    readers: Mapping[int, tuple[int, ...]]
    moved: int

    @classmethod
    def plan(cls, slots: SlotMap, seen: Floats) -> Self:
        """Plan by what nodes were read in an interval: of every slot, a row for each zone."""
        capacities = dict.fromkeys(slots.counts(), 1.0)
        made = plan_by_load(slots, seen, capacities, bound=PLANNED)
        return cls(apply(slots, made.moves), made.readers, len(made.moves))

    def seen_by(self, shard: int) -> SlotMap:
        """Return the map as a shard goes by it, which answers for the hot slots that it reads."""
        owners = list(self.slots.owners)
        for slot, readers in self.readers.items():
            if shard in readers:
                owners[slot] = shard
        return SlotMap(tuple(owners))

    def holders(self, cluster_map: ClusterMap, slot: int, replicas: int) -> tuple[Member, ...]:
        """Return the nodes that hold a slot: hot ones in all zones of their readers."""
        readers = self.readers.get(slot)
        if readers is None:
            return cluster_map.replicas(slot, replicas)
        shards = (cluster_map.shard_of(slot), *readers)
        return tuple(member for shard in shards for member in cluster_map.shard_members(shard))
