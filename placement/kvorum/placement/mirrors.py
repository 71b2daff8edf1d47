"""Decides which other shards serve the reads of hot slots; see docs/design/hot-slots.md."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias

from kvorum.placement.topology import ClusterMap

MirrorPlan: TypeAlias = Mapping[tuple[str, int], tuple[int, ...]]
"""By (zone, slot), the shards whose members in that zone serve the slot, its owner first."""

MIRRORED_MAX: Final = 16
"""Slots of other shards that one node mirrors."""
STALE_S_MAX: Final = 5.0
"""How long a mirror or an edge node may serve a block after its replicas have deleted it."""

_GROW_ABOVE: Final = 1.2
"""A node's slots get more mirrors while it has over this multiple of its zone's mean reads."""
_SHRINK_BELOW: Final = 1.1
"""A slot loses a mirror if its other nodes then stay within this multiple."""
_SHARE_MIN: Final = 0.02
"""Reads of a slot at one node, as a share of the mean, below which it is not split further."""
_BLOCK_READS_MIN: Final = 16
"""The same for the recent reads of each block, so that a copy is read many times."""


class SlotLoad(NamedTuple):
    """A slot's recent block reads at one node, and the number of its much-used blocks in use."""

    slot: int
    reads: int
    blocks: int


class ReadLoad(NamedTuple):
    """A node's recent block reads, and its most read slots."""

    reads: int
    slots: tuple[SlotLoad, ...]


def mirror_shards(
    cluster_map: ClusterMap, plan: MirrorPlan, zone: str, slot: int
) -> tuple[int, ...]:
    """Return the shards that mirror a slot in a zone; none if it has moved since the plan."""
    shards = plan.get((zone, slot), ())
    return shards[1:] if shards and shards[0] == cluster_map.shard_of(slot) else ()


def plan_mirrors(
    cluster_map: ClusterMap, loads: Mapping[str, ReadLoad], previous: MirrorPlan
) -> MirrorPlan:
    """Adapt a plan to the members' loads, by name. A member without a load mirrors nothing."""
    plan: dict[tuple[str, int], tuple[int, ...]] = {}
    for zone in cluster_map.zones:
        members = [one for one in cluster_map.members if one.zone == zone and one.name in loads]
        if len(members) < 2:  # an owner and a mirror
            continue
        balancer = _Balancer({one.shard: loads[one.name] for one in members})
        for slot in balancer.reads:
            mirrors = mirror_shards(cluster_map, previous, zone, slot)
            balancer.assign(slot, [cluster_map.shard_of(slot), *mirrors])
        balancer.shrink()
        balancer.grow()
        plan |= {(zone, slot): (*one,) for slot, one in balancer.shards.items() if one[1:]}
    return plan


class _Balancer:
    """Predicts the load of one zone's nodes, if clients choose evenly among a slot's nodes.

    Attributes:
        reads: of each reported slot, in the whole zone.
        shards: by slot, its owner, which may be down, and then its mirrors.
    """

    def __init__(self, loads: Mapping[int, ReadLoad]) -> None:
        self.reads, self._blocks = Counter[int](), Counter[int]()
        self.shards: dict[int, list[int]] = {}
        self._mean = sum(load.reads for load in loads.values()) / len(loads)
        self._loads = {shard: float(load.reads) for shard, load in loads.items()}
        self._shares: dict[int, dict[int, float]] = {shard: {} for shard in loads}
        self._mirrored = Counter[int]()
        for shard, load in loads.items():
            for slot, reads, blocks in load.slots:
                self.reads[slot] += reads
                self._blocks[slot] = max(self._blocks[slot], blocks)
                self._loads[shard] -= reads

    def assign(self, slot: int, shards: list[int]) -> None:
        """Divide a slot's reads among those of `shards` that have reported."""
        for shard in self._serving(slot):
            self._loads[shard] -= self._shares[shard].pop(slot)
        for shard in self.shards.get(slot, [])[1:]:
            self._mirrored[shard] -= 1
        self.shards[slot] = [shards[0], *filter(self._loads.__contains__, shards[1:])]
        self._mirrored.update(self.shards[slot][1:])
        serving = self._serving(slot)
        for shard in serving:
            share = self._shares[shard][slot] = self.reads[slot] / len(serving)
            self._loads[shard] += share

    def shrink(self) -> None:
        """Remove the mirrors that the load does not need, the busiest first."""
        for slot in self.reads:
            while mirrors := self.shards[slot][1:]:
                busiest = max(mirrors, key=self._loads.__getitem__)
                rest = [shard for shard in self._serving(slot) if shard != busiest]
                share = self.reads[slot] / max(len(rest), 1)
                loads = (self._loads[one] - self._shares[one][slot] + share for one in rest)
                is_needed = max(loads, default=share) > _SHRINK_BELOW * self._mean
                if is_needed and share > self._share_min(slot) / 2:
                    break
                self.assign(slot, [shard for shard in self.shards[slot] if shard != busiest])

    def grow(self) -> None:
        """Add mirrors until no overloaded node can be relieved."""
        candidates = dict.fromkeys(self._loads)
        while candidates:
            busiest = max(candidates, key=self._loads.__getitem__)
            if self._loads[busiest] <= _GROW_ABOVE * self._mean:
                return
            if not self._relieve(busiest):
                del candidates[busiest]

    def _relieve(self, shard: int) -> bool:
        """Give the slot that relieves a node most one more mirror, on the least loaded node."""
        loads, shares = self._loads, self._shares[shard]
        slots = [slot for slot in shares if shares[slot] >= self._share_min(slot)]
        for slot in sorted(slots, key=lambda slot: -shares[slot] / (len(self.shards[slot]) + 1)):
            free = (
                one
                for one in loads
                if slot not in self._shares[one] and self._mirrored[one] < MIRRORED_MAX
            )
            target = min(free, key=loads.__getitem__, default=shard)
            if loads[target] + self.reads[slot] / (len(self._serving(slot)) + 1) < loads[shard]:
                self.assign(slot, [*self.shards[slot], target])
                return True
        return False

    def _serving(self, slot: int) -> list[int]:
        return [shard for shard in self.shards.get(slot, ()) if shard in self._loads]

    def _share_min(self, slot: int) -> float:
        blocks = self._blocks[slot] or float("inf")
        return max(_SHARE_MIN * self._mean, _BLOCK_READS_MIN * blocks)
