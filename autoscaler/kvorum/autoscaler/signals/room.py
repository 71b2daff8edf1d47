"""The shards that the directory and the pins need, whatever the traffic is."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final

from kvorum.autoscaler.model import Floor
from kvorum.core import limits
from kvorum.placement import Member, SlotMap
from kvorum.placement.plan import apply, plan
from kvorum.v1.load_pb2 import GetLoadResponse

FILL_MAX: Final = 0.8
"""A scale-in must leave each member's directory, and its room for pins, at most this full."""


def directory_shards(reports: Iterable[GetLoadResponse]) -> float | None:
    """Return how many directories the hosts' blocks fill; None in a cluster without hosts."""
    known = [report for report in reports if report.directory_capacity]
    if not known:
        return None
    return max(one.host_blocks for one in known) / min(one.directory_capacity for one in known)


class Pins:
    """The pinned bytes of each slot. A slot that is migrating counts only at its owner."""

    def __init__(self, slots: SlotMap, reports: Mapping[Member, GetLoadResponse]) -> None:
        self._slots = slots
        # Releases up to 0.5.0 do not report their pins.
        known = {member: one for member, one in reports.items() if one.pinned_bytes_max}
        self._bytes_max = min((one.pinned_bytes_max for one in known.values()), default=0)
        self._bytes = {
            (member.zone, slot): size_bytes
            for member, report in known.items()
            for slot, size_bytes in report.pinned_bytes.items()
            if slots.owner(slot) == member.shard
        }

    def shards(self) -> float | None:
        """Return how many members the pins of the fullest zone fill; None if it is unknown."""
        return self._fill((0,) * limits.SLOTS) if self._bytes_max else None

    def shards_min(self) -> int:
        """Return the size down to which the pins fit on every member.

        One prefix can be most of a member's room, so an average would not show that.
        """
        if (self.shards() or 0.0) <= FILL_MAX:
            return 1
        shards = len(self._slots.counts())
        while shards > 1 and self._fill(_owners_at(self._slots, shards - 1)) <= FILL_MAX:
            shards -= 1
        return shards

    def _fill(self, owners: tuple[int, ...]) -> float:
        by_member = Counter[tuple[str, int]]()
        for (zone, slot), size_bytes in self._bytes.items():
            by_member[zone, owners[slot]] += size_bytes
        return max(by_member.values(), default=0) / self._bytes_max


def scale_in_floor(directory: float | None, pins: Pins) -> Floor:
    """Return the limit of a scale-in, given the result of `directory_shards`."""
    return max(
        Floor(math.ceil((directory or 0.0) / FILL_MAX), "the directory"),
        Floor(pins.shards_min(), "the pinned data"),
    )


@lru_cache(maxsize=64)
def _owners_at(slots: SlotMap, shards: int) -> tuple[int, ...]:
    """Return the owner of each slot after a scale-in, which keeps the lowest shards."""
    return apply(slots, plan(slots, sorted(slots.counts())[:shards])).owners
