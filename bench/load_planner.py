"""plan_by_load(): the fewest moves after which no node bears much more than its share.

`plan` counts slots, which would do if they were read alike. They are not: many prompts begin with
the same words, and one slot may be read more than ten shards could bear. So this plan has two
means. A slot that is too hot for one shard gets readers, which copy it; and a shard that is over
the bound even so gives slots away, those first that relieve it most. Nothing carries such a plan
out yet; `python -m bench.heat` measures what it would come to.

Shares: what the shards bear, and what a move of a slot would change. Pure arithmetic.

Everything is a share of the whole: a slot's reads of its zone's reads, a shard's capacity of the
cluster's. So the *burden* of a shard is 1.0 where it bears exactly what its capacity stands for.
Each zone is a row of its own, because a slot's homes lie in some zones and not in others; the last
row is room, of which every slot takes the same.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.placement.plan import Move
from kvorum.placement.slots import SlotMap, check_shard

Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
BOUND: Final = 1.15
"""Times its share that a node may bear."""
_WARM: Final = 0.05
"""Part of a shard's share from which on a slot is held in every zone."""
_ALONE: Final = 0.25
"""Part of a shard's share from which on a slot is divided among readers."""
_COOL: Final = 0.25
"""Part of these at which it ends: what chance does to a measurement shall change nothing."""
_DIVISIONS: Final = (1, 2, 4)
"""How much more finely a slot is divided where its readers would be over the bound."""
_ROUNDING: Final = 1e-6
_HOT_SLOTS_MAX: Final = 4_096
_NOBODY: Final[Mapping[int, Sequence[int]]] = {}


class Shares:
    """Slots on shards. Shards are counted by position here, not by number.

    Attributes:
        owners: position of each slot's shard; -1 for a slot whose shard is to be emptied.
        demand: what each slot takes, a row for each zone, and one for room.
        used: what each shard bears, likewise.
        capacity: share of the cluster that each shard is worth.

    Args:
        owners: see there.
        demand: see there.
        capacity: see there.
    """

    def __init__(self, owners: Integers, demand: Floats, capacity: Floats) -> None:
        self.owners = owners.copy()
        self.demand = demand
        self.capacity = capacity
        placed = owners >= 0
        self.used: Floats = np.stack(
            [np.bincount(owners[placed], row[placed], len(capacity)) for row in demand]
        )

    def burdens(self) -> Floats:
        """Return the greatest burden of each shard, over its zones and its room."""
        most: Floats = (self.used / self.capacity).max(axis=0)
        return most

    def room(self) -> Floats:
        """Return how many of the slots that are its due each shard owns: 1.0 for all."""
        room: Floats = self.used[-1] / self.capacity
        return room

    def of(self, shard: int) -> Integers:
        """Return the slots of a shard."""
        return np.flatnonzero(self.owners == shard)

    def burdens_with(self, taken: Floats) -> Floats:
        """Return the burden that each shard would have if it bore `taken` besides."""
        most: Floats = ((self.used + taken[:, None]) / self.capacity).max(axis=0)
        return most

    def change(self, slot: int, reads: float) -> None:
        """Have a slot take `reads` of its owner in every zone."""
        rows = self.used[:-1, self.owners[slot]]
        rows += reads - self.demand[:-1, slot]
        self.demand[:-1, slot] = reads

    def move(self, slot: int, target: int) -> None:
        """Give a slot to another shard."""
        taken, source = self.demand[:, slot], self.owners[slot]
        if source >= 0:
            self.used[:, source] -= taken
        self.used[:, target] += taken
        self.owners[slot] = target


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """What to change.

    Attributes:
        moves: slots that change their owner.
        readers: the hot slots afterwards, each held in every zone, with the shards that read it
            beside its owner, an equal part of its reads each.
        burden: the most that a node bears afterwards, as a multiple of its share.
    """

    moves: tuple[Move, ...]
    readers: Mapping[int, tuple[int, ...]]
    burden: float


def plan_by_load(
    slots: SlotMap,
    loads: npt.ArrayLike,
    capacities: Mapping[int, float],
    *,
    bound: float = BOUND,
    readers: Mapping[int, Sequence[int]] = _NOBODY,
) -> LoadPlan:
    """Plan the fewest moves after which no node bears more than `bound` times its share.

    A node's share is its shard's part of all capacity, of what its zone is read. A shard also owns
    at most `bound` times the slots that are its due, and at least a `bound`th of them. A cluster
    that is within all this is left as it is. Where slots are so hot or shards so few that it cannot
    be reached, the plan comes near it, and says so. Equal arguments give equal plans.

    Args:
        slots: the map as it is.
        loads: reads of every slot, in one row or a row for each zone; any unit, over any time.
        capacities: what each shard can bear, in any unit; shards with 0, and those that are absent,
            lose all their slots.
        bound: above 1. Who begins to plan when a node is over 1.15 should plan for a little less,
            or the next measurement is over it again.
        readers: those of the last plan.

    Raises:
        InvalidArgumentError: a load, a capacity or the bound is out of its range.
    """
    table, active = _loads(loads), _active(capacities)
    if not 1.0 < bound < math.inf:
        raise InvalidArgumentError(f"the bound is {bound}", field="bound", limit="above 1")
    capacity = np.array([capacities[shard] for shard in active], dtype=np.float64)
    capacity /= capacity.sum()
    places = {shard: place for place, shard in enumerate(active)}
    before = np.array([places.get(shard, -1) for shard in slots.owners], dtype=np.int64)
    had = {
        slot: [places[shard] for shard in shards if shard in places]
        for slot, shards in readers.items()
    }
    heat = _Heat(table, had, len(active))
    shares = Shares(before, heat.demand, capacity)
    _empty(shares)
    _fill(shares, bound)
    heat.spread(shares, bound)
    _relieve(shares, heat.readers, bound)
    moves = tuple(
        Move(int(slot), slots.owners[slot], active[shares.owners[slot]])
        for slot in np.flatnonzero(shares.owners != before)
    )
    chosen = {slot: tuple(active[at] for at in sorted(who)) for slot, who in heat.readers.items()}
    return LoadPlan(moves, chosen, float(shares.burdens().max()))


class _Heat:
    """What slots take, and how those that are too hot are divided.

    Attributes:
        demand: what each slot takes of each of its holders; see `Shares`.
        readers: places of the shards that read a hot slot beside its owner, the hottest slot first.

    Args:
        table: reads of every slot, a row for each zone.
        had: the readers of today.
        shards: how many shards there are.
    """

    def __init__(self, table: Floats, had: Mapping[int, list[int]], shards: int) -> None:
        self._had = had
        self._shards = shards
        self._total = table.sum(axis=0) / table.sum()
        room = np.full((1, limits.SLOTS), 1 / limits.SLOTS)
        self.demand = np.vstack([table / table.sum(axis=1, keepdims=True), room])
        least = np.full(limits.SLOTS, _WARM / shards)
        least[list(had)] *= _COOL
        warm = np.flatnonzero(self._total > least)
        order = np.argsort(-self._total[warm], kind="stable")[:_HOT_SLOTS_MAX]
        self.readers: dict[int, list[int]] = {int(slot): [] for slot in warm[order]}
        for slot in self.readers:
            self.demand[:-1, slot] = self._total[slot] / self._parts(slot)

    def _parts(self, slot: int) -> int:
        """Return among how many shards to divide a slot: as today if that will do."""
        needed = math.ceil(self._total[slot] * self._shards / _ALONE)
        today = len(self._had.get(slot, ())) + 1
        return min(today if needed <= today <= needed / _COOL else needed, self._shards)

    def spread(self, shares: Shares, bound: float) -> None:
        """Choose the readers of slots that are too much for one shard."""
        for slot in self.readers:
            parts = self._parts(slot)
            if parts == 1:
                return
            readers: list[int] = []
            for finer in _DIVISIONS:
                count = min(parts * finer, self._shards)
                shares.change(slot, self._total[slot] / count)
                readers, burden = self._coolest(shares, slot, count - 1, bound)
                if burden <= bound:
                    break
            self.readers[slot] = readers
            shares.used[:, readers] += self.demand[:, [slot]]

    def _coolest(
        self, shares: Shares, slot: int, count: int, bound: float
    ) -> tuple[list[int], float]:
        """Return who could best read a slot besides its owner, and the greatest burden then.

        Who reads it today goes on unless that is too much.
        """
        after = shares.burdens_with(self.demand[:, slot])
        after[shares.owners[slot]] = np.inf
        order = after.copy()
        order[[place for place in self._had.get(slot, ()) if after[place] <= bound]] = 0.0
        chosen = np.argsort(order, kind="stable")[:count]
        return [int(place) for place in chosen], float(after[chosen].max())


def _empty(shares: Shares) -> None:
    """Give away what belongs to shards that shall own nothing, the hottest slots first."""
    homeless = np.flatnonzero(shares.owners < 0)
    heat = shares.demand[:, homeless].sum(axis=0)
    for slot in homeless[np.argsort(-heat, kind="stable")]:
        shares.move(slot, int(shares.burdens_with(shares.demand[:, slot]).argmin()))


def _fill(shares: Shares, bound: float) -> None:
    """Give shards that own far too few slots, such as new ones, what is their due."""
    for taker in map(int, np.flatnonzero(shares.room() < 1 / bound)):
        wanted = math.floor(shares.capacity[taker] * limits.SLOTS + _ROUNDING)
        for left in range(wanted - len(shares.of(taker)), 0, -1):
            burdens = shares.burdens()
            burdens[shares.room() <= 1.0] = 0.0  # a shard keeps what is its own due
            giver = int(burdens.argmax())
            mine = shares.of(giver)
            due = (shares.capacity[taker] - shares.used[:, taker]) / left
            rest = _rest(shares, giver, mine, bound)
            unlike = np.abs(shares.demand[:, mine] - due[:, None]).sum(axis=0)
            shares.move(mine[np.lexsort((unlike, rest))[0]], taker)


def _relieve(shares: Shares, readers: Mapping[int, Sequence[int]], bound: float) -> None:
    """Have shards that are over the bound give slots away while somebody can bear them."""
    stuck: list[int] = []
    while True:
        burdens = shares.burdens()
        burdens[stuck] = 0.0
        giver = int(burdens.argmax())
        if burdens[giver] <= bound:
            return
        mine = shares.of(giver)
        size = shares.demand[:, mine].sum(axis=0)
        for slot in mine[np.lexsort((size, _rest(shares, giver, mine, bound)))]:
            after = shares.burdens_with(shares.demand[:, slot])
            after[[giver, *readers.get(int(slot), ())]] = np.inf
            if after.min() <= bound:
                shares.move(slot, int(after.argmin()))
                break
        else:
            stuck.append(giver)


def _rest(shares: Shares, giver: int, slots: Integers, bound: float) -> Floats:
    """Return what a shard would still bear beyond the bound without each of some of its slots."""
    over = np.maximum(shares.used[:, giver] - bound * shares.capacity[giver], 0.0)
    rest: Floats = np.maximum(over[:, None] - shares.demand[:, slots], 0.0).sum(axis=0)
    return rest


def _loads(loads: npt.ArrayLike) -> Floats:
    """Return the reads of every slot, a row for each zone in which there are any."""
    table = np.atleast_2d(np.asarray(loads, dtype=np.float64))
    if table.ndim != 2 or table.shape[1] != limits.SLOTS:
        raise InvalidArgumentError(
            f"the loads have the shape {table.shape}",
            field="loads",
            limit=f"{limits.SLOTS} slots in each row",
        )
    if not np.isfinite(table).all() or (table < 0).any():
        raise InvalidArgumentError("a load is no number", field="loads", limit="0 or more")
    table = table[table.any(axis=1)]
    return table if len(table) else np.ones((1, limits.SLOTS))


def _active(capacities: Mapping[int, float]) -> list[int]:
    """Return the shards that shall own slots."""
    for shard, capacity in capacities.items():
        check_shard(shard, "capacities")
        if not 0 <= capacity < math.inf:
            raise InvalidArgumentError(
                f"shard {shard} has the capacity {shown(capacity)}",
                field="capacities",
                limit="0 or more",
            )
    active = sorted(shard for shard, capacity in capacities.items() if capacity)
    if not active:
        raise InvalidArgumentError("no shard can bear anything", field="capacities", limit="one")
    return active
