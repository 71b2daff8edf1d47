"""Converts a `MirrorPlan` to and from its messages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeAlias

from kvorum.core import limits
from kvorum.v1 import cluster_pb2

_Plan: TypeAlias = Mapping[tuple[str, int], tuple[int, ...]]


def mirror_messages(plan: _Plan) -> list[cluster_pb2.SlotMirrors]:
    """Return one message for each entry."""
    return [
        cluster_pb2.SlotMirrors(zone=zone, slot=slot, shards=shards)
        for (zone, slot), shards in plan.items()
    ]


def parse_mirrors(messages: Iterable[cluster_pb2.SlotMirrors]) -> _Plan:
    """Return the plan, without invalid entries."""
    return {
        (one.zone, one.slot): tuple(one.shards)
        for one in messages
        if one.slot < limits.SLOTS and one.shards
    }
