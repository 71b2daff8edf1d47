"""The events by which two nodes find out which blocks of a namespace only one of them has.

A block counts with its key and its group: replicas that took different groups of one block differ.
A cold block counts as any other.

    here                                                   there
    AskDigest ─▶ sums of buckets ◀── are compared ──▶ sums of buckets ◀─ AskDigest
    AskMissing, of the slots whose sums differ ◀──── sketch of these slots ◀─ AskOutline
       └─▶ effects that carry there what only this node has

The other node does the same: each brings what the other lacks.

The events by which a node has another one check what it holds, whatever either has evicted.

    here                                                   there
    AskPage ─▶ a claim for each block, without its bytes ─▶ CheckClaims
                      findings: deleted, doubtful, better ◀──┘

That the other node merely lacks a block is no finding.

The events by which slots leave a node: what another shard has to know of them, and their end.

What the engine and the control process tell each other of the slots that are read most.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.node.engine.events.base import (
    Event,
    NamespaceId,
    Replicate,
    ReplicateTombstone,  # noqa: F401  # named in a string
)

BUCKETS: Final = 240
"""Parts that each namespace's slots are summed in: slot `s` in bucket `s % 240`.

So many, because the slots of one bucket have their replicas in the same zones then, if the number
of zones divides it, as 1 to 6 do.
"""
COMPARED_MAX: Final = 4_096
"""Blocks that one event looks at: 2 ms, and 10 µs more for each that is missing there."""
CLAIMS_MAX: Final = 512
"""Blocks that one event names."""
SEARCHED_MAX: Final = 65_536
"""Rows of the index among which one `AskPage` looks for them."""
DROPPED_MAX: Final = 512
"""Blocks that one `DropSlots` lets go."""
HOT_MAX: Final = 32
"""Slots that are told of: more cannot have a twentieth of a node's reads each, which is what
`kvorum.placement.heat` divides or holds in every zone."""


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


class Claim(NamedTuple):
    """A node holds this group of a block, stored at the hybrid time `clock`."""

    key: bytes
    slot: int
    group: int
    clock: int
    overwrite: bool


class Findings(NamedTuple):
    """What a node has to say to claims, each named by its position.

    Attributes:
        deleted: those that were deleted since, with the hybrid time of that.
        doubtful: those whose group it doesn't hold, and of which it may have forgotten a delete.
        better: those that it would take in place of the group that it holds.
    """

    deleted: dict[int, int]
    doubtful: list[int]
    better: list[int]


class Page(NamedTuple):
    """Blocks, the group of each, and the `start` of the next page; 0 after the last."""

    blocks: tuple[Replicate, ...]
    groups: tuple[int, ...]
    following: int


@dataclass(frozen=True, slots=True)
class AskPage(Event[Page]):
    """Name blocks of some slots. One that stays from the first page to the last is on one of them.

    Raises:
        NamespaceNotFoundError: there is no such namespace.
        InvalidArgumentError: no such slot.
    """

    namespace: NamespaceId
    slots: tuple[int, ...]
    start: int


@dataclass(frozen=True, slots=True)
class CheckClaims(Event[Findings]):
    """Hold another node's blocks against blocks and deletes here; it is no use of any.

    Raises:
        NamespaceNotFoundError: there is no such namespace.
        InvalidArgumentError: no such slot.
    """

    namespace: NamespaceId
    claims: tuple[Claim, ...]


@dataclass(frozen=True, slots=True)
class AskDeletes(Event["tuple[ReplicateTombstone, ...]"]):
    """Say what is remembered of deletes in some slots, of all namespaces.

    Raises:
        InvalidArgumentError: no such slot.
    """

    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class DropBlocks(Event[int]):
    """Let go of blocks that others hold, but for those stored anew since, continued here or leased.

    The reply counts those that went. Nobody is told of it, and no reason is remembered.

    Raises:
        NamespaceNotFoundError: there is no such namespace.
    """

    namespace: NamespaceId
    blocks: tuple[Replicate, ...]


@dataclass(frozen=True, slots=True)
class AskHeld(Event["tuple[int, ...]"]):
    """Say in which of some slots there are blocks.

    Raises:
        InvalidArgumentError: no such slot.
    """

    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class DropSlots(Event[int]):
    """Let go of blocks of some slots, whoever holds them, as another shard has them now.

    The reply counts those that went; there may be more unless it is 0. Nobody is told of it, and
    no reason is remembered. Readers that are under way keep what they read.

    Raises:
        InvalidArgumentError: no such slot.
    """

    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SetHot(Event[None]):
    """These slots are hot from now on, and no others; see `kvorum.node.cluster.membership`."""

    slots: tuple[int, ...]
