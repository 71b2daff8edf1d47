"""The events by which two nodes find out which blocks of a namespace only one of them has.

A block counts with its key and its group: replicas that took different groups of one block differ.
A cold block counts as any other.

    here                                                   there
    AskDigest ─▶ sums of buckets ◀── are compared ──▶ sums of buckets ◀─ AskDigest
    AskMissing, of the slots whose sums differ ◀──── sketch of these slots ◀─ AskOutline
       └─▶ effects that carry there what only this node has

The other node does the same: each brings what the other lacks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.node.engine.effects import Replicate  # noqa: F401  # named in the string below
from kvorum.node.engine.event import Event
from kvorum.node.engine.values import NamespaceId

BUCKETS: Final = 240
"""Parts that each namespace's slots are summed in: slot `s` in bucket `s % 240`.

So many, because the slots of one bucket have their replicas in the same zones then, if the number
of zones divides it, as 1 to 6 do.
"""
COMPARED_MAX: Final = 4_096
"""Blocks that one event looks at: 2 ms, and 10 µs more for each that is missing there."""


def slots_of(bucket: int) -> range:
    """Return the slots of a bucket."""
    return range(bucket, limits.SLOTS, BUCKETS)


class Contents(NamedTuple):
    """What a node holds of a namespace.

    Attributes:
        sums: one for each bucket: where they are equal, so are the blocks.
        blocks: how many there are.
        has_room: whether more could be taken in without evicting any. If not, what is missing may
            have been evicted, and would be again.
    """

    sums: tuple[int, ...]
    blocks: int
    has_room: bool


@dataclass(frozen=True, slots=True)
class AskDigest(Event[Contents]):
    """Sum up the blocks of a namespace."""

    namespace: NamespaceId


@dataclass(frozen=True, slots=True)
class AskOutline(Event[bytes]):
    """Sketch the blocks of some slots; see `kvorum.core.set_sketch`.

    Raises:
        InvalidArgumentError: no such slot or width.
        TooLargeError: the slots have more than `COMPARED_MAX` blocks.
    """

    namespace: NamespaceId
    slots: tuple[int, ...]
    width: int


@dataclass(frozen=True, slots=True)
class AskMissing(Event["tuple[Replicate, ...] | None"]):
    """Say which blocks of some slots are here and not in another node's sketch of them.

    Those that were stored longer ago than deletes are remembered are left out, unless `aged`: of a
    slot that moves, all that its shard holds counts.

    The reply is None if the sketch is too narrow to tell.

    Raises:
        InvalidArgumentError: no such slot, or that is no sketch.
        TooLargeError: the slots have more than `COMPARED_MAX` blocks.
    """

    namespace: NamespaceId
    slots: tuple[int, ...]
    sketch: bytes
    aged: bool = False
