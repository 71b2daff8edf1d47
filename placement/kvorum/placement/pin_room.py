"""Decides whether pins fit after slots have moved. Every plan and the autoscaler use it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias

from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member

PINNED_MAX: Final = "pinned_max"
"""How members name the limit on all their pins, which follows their disks. Others are quotas."""


class PinUsage(NamedTuple):
    """A limit of one member, and the pinned bytes that count toward it, by slot."""

    limit_bytes: int
    slot_bytes: Mapping[int, int]


PinUsages: TypeAlias = "Mapping[Member, Mapping[str, PinUsage]]"
"""By member, and by the name of the limit."""


class Shortfall(NamedTuple):
    """A limit that a member's own pins and those that move to it would exceed."""

    member: Member
    limit: str
    limit_bytes: int
    own_bytes: int
    incoming_bytes: int


def shortfalls(
    usages: PinUsages, before: SlotMap, after: SlotMap, fill_max: float = 1.0
) -> list[Shortfall]:
    """Return the limits that moving pins would fill beyond `fill_max`, the largest excess first.

    Pins stay in their zone. A slot counts only at its owner, because both shards have it during a
    migration. Members that are absent from `usages` are not checked.
    """
    kept, incoming = Counter[tuple[int, str, str]](), Counter[tuple[int, str, str]]()
    limits: dict[str, int] = {}  # a member without pins under a quota does not report it
    for member, by_limit in usages.items():
        for name, usage in by_limit.items():
            limits[name] = usage.limit_bytes
            for slot, size_bytes in usage.slot_bytes.items():
                if before.owners[slot] == member.shard:
                    owner = after.owners[slot]
                    totals = kept if owner == member.shard else incoming
                    totals[owner, member.zone, name] += size_bytes
    members = {(one.shard, one.zone): one for one in usages}
    found = []
    for (shard, zone, name), incoming_bytes in incoming.items():
        if (target := members.get((shard, zone))) is None:
            continue
        own = usages[target].get(name)
        limit_bytes = limits[name] if own is None else own.limit_bytes
        own_bytes = kept[shard, zone, name]
        if own_bytes + incoming_bytes > fill_max * limit_bytes:
            found.append(Shortfall(target, name, limit_bytes, own_bytes, incoming_bytes))
    return sorted(found, key=lambda one: one.limit_bytes - one.own_bytes - one.incoming_bytes)
