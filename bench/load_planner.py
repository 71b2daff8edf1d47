"""Experimental planner that balances read load across shards with few slot moves.

The production `plan` balances slot counts, but shared prefixes make some slots far hotter than
others. `plan_by_load` gives a slot that is too hot for one shard extra readers that copy it, then
moves slots off shards that still exceed the bound. Real clusters do not run these plans;
`bench.heat` and `bench.scale` evaluate them.

All quantities are fractions: a slot's share of its zone's reads, and a shard's share of the
cluster's capacity. A shard's load ratio is load over capacity, so 1.0 is its fair share. Load
arrays have one row per zone, because a slot has replicas in only some zones, and a last row for
storage, of which every slot uses the same amount.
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
"""Default maximum load ratio of a node."""
_COPY_THRESHOLD: Final = 0.05
"""Fraction of a shard's fair load above which a slot is copied to every zone."""
_SPLIT_THRESHOLD: Final = 0.25
"""Fraction of a shard's fair load above which a slot is split among readers."""
_HYSTERESIS: Final = 0.25
"""Factor on both thresholds for undoing a decision, so that noise does not change the plan."""
_DIVISIONS: Final = (1, 2, 4)
"""Factors by which to split a slot further while its readers would exceed the bound."""
_ROUNDING: Final = 1e-6
_HOT_SLOTS_MAX: Final = 4_096
_NO_READERS: Final[Mapping[int, Sequence[int]]] = {}


class ShardLoads:
    """The slots and load of each shard. Shards are indexed by position, not by shard id.

    Attributes:
        owners: position of each slot's shard; -1 if that shard is being drained.
        demand: load of each slot, with a row per zone and one for storage.
        used: load of each shard, with the same rows.
        capacity: each shard's share of the cluster's capacity.
    """

    def __init__(self, owners: Integers, demand: Floats, capacity: Floats) -> None:
        self.owners = owners.copy()
        self.demand = demand
        self.capacity = capacity
        placed = owners >= 0
        self.used: Floats = np.stack(
            [np.bincount(owners[placed], row[placed], len(capacity)) for row in demand]
        )

    def load_ratios(self) -> Floats:
        """Return each shard's highest load ratio over all zones and storage."""
        most: Floats = (self.used / self.capacity).max(axis=0)
        return most

    def room(self) -> Floats:
        """Return each shard's slot count relative to its fair share."""
        room: Floats = self.used[-1] / self.capacity
        return room

    def of(self, shard: int) -> Integers:
        """Return the slots of a shard."""
        return np.flatnonzero(self.owners == shard)

    def load_ratios_with(self, taken: Floats) -> Floats:
        """Return the load ratio that each shard would have with the extra load `taken`."""
        most: Floats = ((self.used + taken[:, None]) / self.capacity).max(axis=0)
        return most

    def change(self, slot: int, reads: float) -> None:
        """Set a slot's load on its owner to `reads` in every zone."""
        rows = self.used[:-1, self.owners[slot]]
        rows += reads - self.demand[:-1, slot]
        self.demand[:-1, slot] = reads

    def move(self, slot: int, target: int) -> None:
        """Move a slot to another shard."""
        taken, source = self.demand[:, slot], self.owners[slot]
        if source >= 0:
            self.used[:, source] -= taken
        self.used[:, target] += taken
        self.owners[slot] = target


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """The result of `plan_by_load`.

    Attributes:
        moves: slots that change owner.
        readers: for each hot slot, the shards that share its reads equally with the owner. Hot
            slots are held in every zone.
        load_ratio: the highest load of any node after the plan, as a multiple of its fair share.
    """

    moves: tuple[Move, ...]
    readers: Mapping[int, tuple[int, ...]]
    load_ratio: float


def plan_by_load(
    slots: SlotMap,
    loads: npt.ArrayLike,
    capacities: Mapping[int, float],
    *,
    bound: float = BOUND,
    readers: Mapping[int, Sequence[int]] = _NO_READERS,
) -> LoadPlan:
    """Plan the fewest moves that keep every node within `bound` times its fair share of reads.

    A node's fair share is its zone's reads times its shard's fraction of the total capacity. Each
    shard also keeps between 1 / `bound` and `bound` times its fair number of slots. A cluster
    within these limits is left unchanged. If the bound is unreachable, the plan gets close and
    reports the ratio reached. The result is deterministic.

    Args:
        slots: the current slot map.
        loads: reads per slot in any unit, as one row or one row per zone.
        capacities: capacity per shard in any unit. Shards that are absent or have 0 lose all slots.
        bound: greater than 1. Use slightly less than the threshold that triggers planning, or the
            next measurement will trigger it again.
        readers: the readers of the previous plan.

    Raises:
        InvalidArgumentError: a load, a capacity or the bound is out of range.
    """
    table, active = _loads(loads), _active(capacities)
    if not 1.0 < bound < math.inf:
        raise InvalidArgumentError(f"invalid bound {bound}", field="bound", limit="greater than 1")
    capacity = np.array([capacities[shard] for shard in active], dtype=np.float64)
    capacity /= capacity.sum()
    places = {shard: place for place, shard in enumerate(active)}
    before = np.array([places.get(shard, -1) for shard in slots.owners], dtype=np.int64)
    had = {
        slot: [places[shard] for shard in shards if shard in places]
        for slot, shards in readers.items()
    }
    heat = _HotSlots(table, had, len(active))
    shares = ShardLoads(before, heat.demand, capacity)
    _drain(shares)
    _fill(shares, bound)
    heat.spread(shares, bound)
    _shed_load(shares, heat.readers, bound)
    moves = tuple(
        Move(int(slot), slots.owners[slot], active[shares.owners[slot]])
        for slot in np.flatnonzero(shares.owners != before)
    )
    chosen = {slot: tuple(active[at] for at in sorted(held)) for slot, held in heat.readers.items()}
    return LoadPlan(moves, chosen, float(shares.load_ratios().max()))


class _HotSlots:
    """Computes the load of each slot and splits hot slots among readers.

    Attributes:
        demand: each slot's load on each of its holders; see `ShardLoads`.
        readers: positions of each hot slot's extra readers, hottest slot first.

    Args:
        table: reads per slot, one row per zone.
        had: the current readers.
        shards: number of shards.
    """

    def __init__(self, table: Floats, had: Mapping[int, list[int]], shards: int) -> None:
        self._had = had
        self._shards = shards
        self._total = table.sum(axis=0) / table.sum()
        room = np.full((1, limits.SLOTS), 1 / limits.SLOTS)
        self.demand = np.vstack([table / table.sum(axis=1, keepdims=True), room])
        least = np.full(limits.SLOTS, _COPY_THRESHOLD / shards)
        least[list(had)] *= _HYSTERESIS
        warm = np.flatnonzero(self._total > least)
        order = np.argsort(-self._total[warm], kind="stable")[:_HOT_SLOTS_MAX]
        self.readers: dict[int, list[int]] = {int(slot): [] for slot in warm[order]}
        for slot in self.readers:
            self.demand[:-1, slot] = self._total[slot] / self._parts(slot)

    def _parts(self, slot: int) -> int:
        """Return how many shards should share a slot, keeping the current number if it suffices."""
        needed = math.ceil(self._total[slot] * self._shards / _SPLIT_THRESHOLD)
        today = len(self._had.get(slot, ())) + 1
        return min(today if needed <= today <= needed / _HYSTERESIS else needed, self._shards)

    def spread(self, shares: ShardLoads, bound: float) -> None:
        """Choose readers for the slots that are too hot for one shard."""
        for slot in self.readers:
            parts = self._parts(slot)
            if parts == 1:
                return
            readers: list[int] = []
            for finer in _DIVISIONS:
                count = min(parts * finer, self._shards)
                shares.change(slot, self._total[slot] / count)
                readers, load_ratio = self._least_loaded(shares, slot, count - 1, bound)
                if load_ratio <= bound:
                    break
            self.readers[slot] = readers
            shares.used[:, readers] += self.demand[:, [slot]]

    def _least_loaded(
        self, shares: ShardLoads, slot: int, count: int, bound: float
    ) -> tuple[list[int], float]:
        """Return the `count` least loaded readers for a slot and their highest new load ratio.

        Current readers are kept unless they would exceed the bound.
        """
        after = shares.load_ratios_with(self.demand[:, slot])
        after[shares.owners[slot]] = np.inf
        order = after.copy()
        order[[place for place in self._had.get(slot, ()) if after[place] <= bound]] = 0.0
        chosen = np.argsort(order, kind="stable")[:count]
        return [int(place) for place in chosen], float(after[chosen].max())


def _drain(shares: ShardLoads) -> None:
    """Reassign the slots of drained shards, hottest first."""
    unowned = np.flatnonzero(shares.owners < 0)
    heat = shares.demand[:, unowned].sum(axis=0)
    for slot in unowned[np.argsort(-heat, kind="stable")]:
        shares.move(slot, int(shares.load_ratios_with(shares.demand[:, slot]).argmin()))


def _fill(shares: ShardLoads, bound: float) -> None:
    """Bring shards with far too few slots, such as new ones, up to their fair share."""
    for recipient in map(int, np.flatnonzero(shares.room() < 1 / bound)):
        wanted = math.floor(shares.capacity[recipient] * limits.SLOTS + _ROUNDING)
        for left in range(wanted - len(shares.of(recipient)), 0, -1):
            load_ratios = shares.load_ratios()
            load_ratios[shares.room() <= 1.0] = 0.0  # never take a shard below its fair share
            donor = int(load_ratios.argmax())
            mine = shares.of(donor)
            due = (shares.capacity[recipient] - shares.used[:, recipient]) / left
            rest = _excess(shares, donor, mine, bound)
            unlike = np.abs(shares.demand[:, mine] - due[:, None]).sum(axis=0)
            shares.move(mine[np.lexsort((unlike, rest))[0]], recipient)


def _shed_load(shares: ShardLoads, readers: Mapping[int, Sequence[int]], bound: float) -> None:
    """Move slots off shards that exceed the bound while another shard can take them."""
    stuck: list[int] = []
    while True:
        load_ratios = shares.load_ratios()
        load_ratios[stuck] = 0.0
        donor = int(load_ratios.argmax())
        if load_ratios[donor] <= bound:
            return
        mine = shares.of(donor)
        size = shares.demand[:, mine].sum(axis=0)
        for slot in mine[np.lexsort((size, _excess(shares, donor, mine, bound)))]:
            after = shares.load_ratios_with(shares.demand[:, slot])
            after[[donor, *readers.get(int(slot), ())]] = np.inf
            if after.min() <= bound:
                shares.move(slot, int(after.argmin()))
                break
        else:
            stuck.append(donor)


def _excess(shares: ShardLoads, donor: int, slots: Integers, bound: float) -> Floats:
    """Return, for each of `slots`, the shard's load above the bound after removing that slot."""
    over = np.maximum(shares.used[:, donor] - bound * shares.capacity[donor], 0.0)
    rest: Floats = np.maximum(over[:, None] - shares.demand[:, slots], 0.0).sum(axis=0)
    return rest


def _loads(loads: npt.ArrayLike) -> Floats:
    """Validate `loads` and return one row per zone that has reads."""
    table = np.atleast_2d(np.asarray(loads, dtype=np.float64))
    if table.ndim != 2 or table.shape[1] != limits.SLOTS:
        raise InvalidArgumentError(
            f"invalid loads shape {table.shape}",
            field="loads",
            limit=f"{limits.SLOTS} slots in each row",
        )
    if not np.isfinite(table).all() or (table < 0).any():
        raise InvalidArgumentError(
            "a load is negative or not finite", field="loads", limit="0 or more"
        )
    table = table[table.any(axis=1)]
    return table if len(table) else np.ones((1, limits.SLOTS))


def _active(capacities: Mapping[int, float]) -> list[int]:
    """Validate `capacities` and return the shards with a capacity above 0."""
    for shard, capacity in capacities.items():
        check_shard(shard, "capacities")
        if not 0 <= capacity < math.inf:
            raise InvalidArgumentError(
                f"invalid capacity {shown(capacity)} for shard {shard}",
                field="capacities",
                limit="0 or more",
            )
    active = sorted(shard for shard, capacity in capacities.items() if capacity)
    if not active:
        raise InvalidArgumentError(
            "no shard has a capacity above 0", field="capacities", limit="one"
        )
    return active
