"""The slot map: an explicit owner for each of the 16,384 slots, so that each can move alone."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from typing import Self

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, shown


@dataclass(frozen=True, slots=True)
class SlotRun:
    """`count` consecutive slots that `shard` owns."""

    count: int
    shard: int


@dataclass(frozen=True, slots=True)
class SlotMap:
    """The owner of every slot.

    Attributes:
        owners: the shard of slot 0, of slot 1, and so on; exactly 16,384 entries.

    Raises:
        InvalidArgumentError: slots are missing or too many, or a shard number is out of range.
    """

    owners: tuple[int, ...]
    _runs: tuple[SlotRun, ...] = field(default=(), init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if len(self.owners) != limits.SLOTS:
            raise InvalidArgumentError(
                f"{len(self.owners)} slots have an owner",
                field="slots",
                limit=f"exactly {limits.SLOTS} slots",
            )
        kinds = set(map(type, self.owners))  # a set of values would treat 0.0 and False as 0
        for shard in self.owners if kinds != {int} else set(self.owners):
            check_shard(shard, "slots.shard")

    @classmethod
    def even(cls, shards: int) -> Self:
        """Spread the slots over shards 0 to `shards` - 1 in equal runs, to within one slot.

        Raises:
            InvalidArgumentError: `shards` is not between 1 and `limits.SHARDS_MAX`.
        """
        if not is_integer(shards) or not 1 <= shards <= limits.SHARDS_MAX:
            raise InvalidArgumentError(
                f"invalid shard count {shown(shards)}",
                field="shards",
                limit=f"1 to {limits.SHARDS_MAX}",
            )
        return cls(tuple(slot * shards // limits.SLOTS for slot in range(limits.SLOTS)))

    @classmethod
    def from_runs(cls, runs: Iterable[SlotRun]) -> Self:
        """Build a map from runs that cover the slots in order.

        Raises:
            InvalidArgumentError: a run is empty, or the runs do not cover the slots exactly.
        """
        owners: list[int] = []
        fewest: list[SlotRun] = []
        for index, run in enumerate(runs):
            room = limits.SLOTS - len(owners)
            if not is_integer(run.count) or not 1 <= run.count <= room:
                raise InvalidArgumentError(
                    f"run {index} has {shown(run.count)} slots where {room} are left",
                    field=f"slots[{index}].count",
                    limit=f"1 or more, together exactly {limits.SLOTS} slots",
                )
            check_shard(run.shard, f"slots[{index}].shard")
            owners += [run.shard] * run.count
            before = fewest.pop().count if fewest and fewest[-1].shard == run.shard else 0
            fewest.append(SlotRun(before + run.count, run.shard))
        if len(owners) < limits.SLOTS:
            return cls(tuple(owners))  # raises the error
        return cls._checked(owners, fewest)

    @classmethod
    def _checked(cls, owners: Iterable[int], runs: Iterable[SlotRun] = ()) -> Self:
        """Build a map without validating each slot; this runs while strong writes are frozen."""
        made = object.__new__(cls)
        object.__setattr__(made, "owners", tuple(owners))
        object.__setattr__(made, "_runs", tuple(runs))
        return made

    def given(self, slots: Iterable[int], shard: int) -> Self:
        """Return a copy with `slots` assigned to `shard`.

        Raises:
            InvalidArgumentError: the shard number is out of range.
        """
        check_shard(shard, "shard")
        owners = list(self.owners)
        for slot in slots:
            owners[slot] = shard
        return self._checked(owners)

    def runs(self) -> tuple[SlotRun, ...]:
        """Return the map as maximal runs."""
        if not self._runs:
            runs = (SlotRun(len(list(same)), shard) for shard, same in groupby(self.owners))
            object.__setattr__(self, "_runs", tuple(runs))
        return self._runs

    def counts(self) -> Mapping[int, int]:
        """Return how many slots each shard owns; a shard without slots is absent."""
        counts = Counter[int]()
        for run in self.runs():
            counts[run.shard] += run.count
        return counts

    def owner(self, slot: int) -> int:
        """Return the shard that owns `slot`.

        Raises:
            InvalidArgumentError: there is no such slot.
        """
        if not 0 <= slot < limits.SLOTS:
            raise InvalidArgumentError(
                f"invalid slot {shown(slot)}", field="slot", limit=f"0 to {limits.SLOTS - 1}"
            )
        return self.owners[slot]


def is_integer(value: object) -> bool:
    """Return whether `value` is an `int` and not a `bool`."""
    return isinstance(value, int) and not isinstance(value, bool)


def check_shard(shard: object, field: str) -> None:
    """Check a shard number.

    Raises:
        InvalidArgumentError: not an integer from 0 to `limits.SHARDS_MAX` - 1.
    """
    if isinstance(shard, bool) or not isinstance(shard, int) or not 0 <= shard < limits.SHARDS_MAX:
        raise InvalidArgumentError(
            f"invalid shard number {shown(shard)}",
            field=field,
            limit=f"0 to {limits.SHARDS_MAX - 1}",
        )
