"""The shards that the directory and the pins need, whatever the traffic is."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final

from kvorum.autoscaler.model import Floor
from kvorum.placement.pin_room import PINNED_MAX, PinUsage, shortfalls
from kvorum.placement.plan import apply, plan
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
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
        self._usages = {
            member: {PINNED_MAX: PinUsage(report.pinned_bytes_max, report.pinned_bytes)}
            for member, report in reports.items()
            if report.pinned_bytes_max
        }

    def shards(self) -> float | None:
        """Return how many members the pins of the fullest zone fill; None if it is unknown."""
        if not self._usages:
            return None
        by_zone = Counter[str]()
        for member, usage in self._usages.items():
            for slot, size_bytes in usage[PINNED_MAX].slot_bytes.items():
                if self._slots.owner(slot) == member.shard:
                    by_zone[member.zone] += size_bytes
        bytes_max = min(usage[PINNED_MAX].limit_bytes for usage in self._usages.values())
        return max(by_zone.values(), default=0) / bytes_max

    def shards_min(self) -> int:
        """Return the size down to which the pins fit on every member.

        One prefix can be most of a member's room, so an average would not show that.
        """
        if (self.shards() or 0.0) <= FILL_MAX:
            return 1
        shards = len(self._slots.counts())
        while shards > 1 and self._fit_in(shards - 1):
            shards -= 1
        return shards

    def _fit_in(self, shards: int) -> bool:
        return not shortfalls(self._usages, self._slots, _slots_at(self._slots, shards), FILL_MAX)


def scale_in_floor(directory: float | None, pins: Pins) -> Floor:
    """Return the limit of a scale-in, given the result of `directory_shards`."""
    return max(
        Floor(math.ceil((directory or 0.0) / FILL_MAX), "the directory"),
        Floor(pins.shards_min(), "the pinned data"),
    )


@lru_cache(maxsize=64)
def _slots_at(slots: SlotMap, shards: int) -> SlotMap:
    """Return the owner of each slot after a scale-in, which keeps the lowest shards."""
    return apply(slots, plan(slots, sorted(slots.counts())[:shards]))
