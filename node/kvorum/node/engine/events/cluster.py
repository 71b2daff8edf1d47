"""Events for anti-entropy, slot migration and hot slots.

Blocks are compared by key and group; cold blocks count too. Each node pushes what its peer lacks:
1. `GetDigest` on both nodes finds the buckets whose sums differ.
2. `GetSketch` on the peer encodes the slots of those buckets.
3. `FindMissing` decodes the difference and returns the blocks to replicate.
Eviction makes full replicas differ legitimately. For them `ListBlocks` pages through local metadata
and `CheckClaims` on the peer reports only deletes and conflicts, not absence.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.node.engine.events.base import (
    Event,
    Miss,
    NamespaceId,
    Replicate,
    ReplicateTombstone,  # noqa: F401  # named in a string
)

BUCKETS: Final = 240
"""Digest buckets per namespace; slot `s` is in bucket `s % 240`.

240 is divisible by 1 to 6, so with that many zones a bucket's slots share their replica zones.
"""
COMPARED_MAX: Final = 4_096
"""Blocks compared per event, which takes 2 ms plus 10 µs per missing block."""
CLAIMS_MAX: Final = 512
"""Blocks returned per `ListBlocks`."""
SEARCHED_MAX: Final = 65_536
"""Index rows scanned per `ListBlocks`."""
PINS_MAX: Final = 512
"""Marks per `ListPins` and `MergePins`."""
DROPPED_MAX: Final = 512
"""Blocks dropped per `DropSlots`."""
IN_USE_MS: Final = 300_000
"""How long a block that is only on disk counts as in use after a lookup."""
USES_MIN: Final = 32
"""Lookups from which a block counts as much used."""
HOT_MAX: Final = 32
"""Hot slots reported; at most 20 slots can each have the 5 % of reads that makes a slot hot."""


def slots_of(bucket: int) -> range:
    """Return the slots of a bucket."""
    return range(bucket, limits.SLOTS, BUCKETS)


class NamespaceDigest(NamedTuple):
    """Summary of a node's blocks in one namespace.

    Attributes:
        sums: one per bucket; equal sums imply equal blocks.
        blocks: number of blocks.
        has_room: whether blocks can be added without losing others. If not, missing blocks may have
            been evicted and would be again.
        room_bytes: with `has_room`, how much can be added; 0 if unknown.
    """

    sums: tuple[int, ...]
    blocks: int
    has_room: bool
    room_bytes: int = 0


class NamespaceVersion(NamedTuple):
    """A hash of all that decides a comparison of one namespace, and whether it has nothing to send.

    Versions of different nodes or runs cannot be compared.
    """

    namespace: NamespaceId
    version: int
    is_empty: bool


@dataclass(frozen=True, slots=True)
class ListVersions(Event["tuple[NamespaceVersion, ...]"]):
    """Return the version of every namespace. `disk_state` changes with the cold tier's room.

    With `wanted`, the reply may lack the empty namespaces that are not among those.
    """

    disk_state: tuple[bool, ...] = ()
    wanted: tuple[NamespaceId, ...] | None = None


@dataclass(frozen=True, slots=True)
class GetDigest(Event[NamespaceDigest]):
    """Return the digest of a namespace. `disk_room_bytes` is what the cold tier can take now."""

    namespace: NamespaceId
    disk_room_bytes: int = 0


@dataclass(frozen=True, slots=True)
class GetSketch(Event[bytes]):
    """Encode the blocks of some slots as a `kvorum.core.structures.set_sketch`.

    Raises:
        TooLargeError: the slots have more than `COMPARED_MAX` blocks.
    """

    namespace: NamespaceId
    slots: tuple[int, ...]
    width: int


@dataclass(frozen=True, slots=True)
class FindMissing(Event["tuple[Replicate, ...] | None"]):
    """Return the local blocks that a peer's sketch lacks, or None if the sketch is too narrow.

    Blocks older than the tombstone TTL are omitted unless `aged` is set, as it is for migration.

    Raises:
        TooLargeError: the slots have more than `COMPARED_MAX` blocks.
    """

    namespace: NamespaceId
    slots: tuple[int, ...]
    sketch: bytes
    aged: bool = False


class Claim(NamedTuple):
    """States that a node holds this group of a block, stored at HLC timestamp `clock`."""

    key: bytes
    slot: int
    group: int
    clock: int
    overwrite: bool


class ClaimResults(NamedTuple):
    """Claims that conflict with local state, identified by position.

    Attributes:
        deleted: claims deleted since, with the HLC timestamp of the delete.
        doubtful: claims not held here that an expired tombstone may have covered.
        better: claims that would replace the local group.
    """

    deleted: dict[int, int]
    doubtful: list[int]
    better: list[int]


class Page(NamedTuple):
    """Blocks with their groups; `following` is the next `start`, or 0 after the last page."""

    blocks: tuple[Replicate, ...]
    groups: tuple[int, ...]
    following: int


@dataclass(frozen=True, slots=True)
class ListBlocks(Event[Page]):
    """Return a page of the blocks in some slots. A block present throughout is never skipped.

    `in_use_only` leaves out cold blocks, unless `Retention.are_in_use` within `IN_USE_MS`.
    """

    namespace: NamespaceId
    slots: tuple[int, ...]
    start: int
    in_use_only: bool = False


@dataclass(frozen=True, slots=True)
class CheckClaims(Event[ClaimResults]):
    """Compare a peer's claims with local blocks and tombstones, without counting an access."""

    namespace: NamespaceId
    claims: tuple[Claim, ...]


class PinMark(NamedTuple):
    """A pin or unpin at HLC timestamp `clock`.

    Attributes:
        size_bytes: what a pinned block takes in an arena.
        ttl_ms: time until a pin expires; 0 for never.
    """

    key: bytes
    slot: int
    clock: int
    pinned: bool
    size_bytes: int = 0
    ttl_ms: int = 0


class PinPage(NamedTuple):
    """Marks in the order of their last change; `last` is the next `after`."""

    marks: tuple[PinMark, ...]
    last: int
    more: bool


class PinResults(NamedTuple):
    """Findings on a peer's pins, identified by position.

    Attributes:
        lacking: pins that wait for a copy of their block or of one of its ancestors.
        unpinned: pins that have ended, with the HLC timestamp of the unpin or delete.
    """

    lacking: list[int]
    unpinned: dict[int, int]


@dataclass(frozen=True, slots=True)
class ListPins(Event[PinPage]):
    """Return a page of the pins and unpins in some slots, or in all for None.

    `after` is 0 for the first page. Serials count the changes of all namespaces.
    """

    namespace: NamespaceId
    slots: tuple[int, ...] | None
    after: int


@dataclass(frozen=True, slots=True)
class ListChangedPins(Event["tuple[list[NamespaceId], int]"]):
    """Return the namespaces with a pin or unpin after serial `after`, and the next `after`."""

    after: int


@dataclass(frozen=True, slots=True)
class MergePins(Event[PinResults]):
    """Apply a peer's marks if they belong to this creation number of the namespace.

    A pin that would exceed the pin limit is skipped. The peer has applied all unpins up to
    `sender_lag_ms` ago; None if that is unknown.
    """

    namespace: NamespaceId
    created: int
    marks: tuple[PinMark, ...]
    sender_lag_ms: int | None = None


@dataclass(frozen=True, slots=True)
class FindSavedPins(Event["list[int]"]):
    """Return the positions of those pins that the cold tier would restore after a restart.

    The data process first waits up to `wait_s` for the blocks that are not written yet.
    """

    namespace: NamespaceId
    marks: tuple[PinMark, ...]
    wait_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ReleasePins(Event[None]):
    """Drop this node's copy of some pins, unless they were renewed. It records no unpin."""

    namespace: NamespaceId
    marks: tuple[PinMark, ...]


@dataclass(frozen=True, slots=True)
class ListPrefixes(Event["tuple[Replicate, ...]"]):
    """Return some blocks and their ancestors in the segment, parents first."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class ListMostUsed(Event["tuple[Replicate, ...]"]):
    """Return up to `CLAIMS_MAX` blocks with at least `USES_MIN` lookups, the most used first."""

    namespace: NamespaceId


@dataclass(frozen=True, slots=True)
class ListTombstones(Event["tuple[ReplicateTombstone, ...]"]):
    """Return the tombstones of some slots in all namespaces."""

    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class DropBlocks(Event[int]):
    """Drop handed-off blocks, except those that were rewritten, have children or are leased.

    Records no tombstone or miss reason. Reply: the number dropped.
    """

    namespace: NamespaceId
    blocks: tuple[Replicate, ...]


@dataclass(frozen=True, slots=True)
class GetHeldSlots(Event[bytes]):
    """Return a bit for each slot, set if it has blocks of host namespaces; b"" if none has."""


@dataclass(frozen=True, slots=True)
class StampPins(Event[tuple[int, list[PinMark | Miss]]]):
    """Return a timestamp, and the marks that would pin some blocks at it. It pins nothing."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]
    ttl_ms: int


@dataclass(frozen=True, slots=True)
class SetPinDisk(Event[None]):
    """Set what a member's disks can hold of pins, which replaces `pinned_bytes_max` as limit."""

    capacity_bytes: int


@dataclass(frozen=True, slots=True)
class GetPinRoom(Event[int]):
    """Return the bytes that can still be pinned in a namespace, within its quotas."""

    namespace: NamespaceId


@dataclass(frozen=True, slots=True)
class ListOccupiedSlots(Event["tuple[int, ...]"]):
    """Return those of the slots that contain blocks."""

    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class DropSlots(Event[int]):
    """Drop blocks of slots that moved to another shard, even if pinned or leased.

    Records no tombstone or miss reason; open reads stay valid. Reply: the number dropped. Repeat
    until it is 0.
    """

    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class DropSuspects(Event[int]):
    """Drop a namespace's blocks that changes with unknown keys may have named, even if pinned.

    Those are the blocks of `slots` whose timestamp is at most that slot's entry in `clocks`. Reply:
    the number dropped. Repeat until it is 0.
    """

    namespace: NamespaceId
    slots: tuple[int, ...]
    clocks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SetHotSlots(Event[None]):
    """Replace the set of hot slots."""

    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SetMirroredSlots(Event[None]):
    """Serve copies of these slots of other shards, until `until_ms`."""

    slots: tuple[int, ...]
    until_ms: int


@dataclass(frozen=True, slots=True)
class GetReadLoad(Event[tuple[int, tuple[tuple[int, int, int], ...]]]):
    """Return the recent block reads, and (slot, reads, much-used blocks) of the most read slots."""

    half_life_ms: int


class Block(NamedTuple):
    """Identifies a block."""

    namespace: NamespaceId
    key: bytes
    slot: int


@dataclass(frozen=True, slots=True)
class Invalidate(Event[None]):
    """Drop copies of another node's blocks and their descendants, leaving no tombstone."""

    blocks: tuple[Block, ...]


@dataclass(frozen=True, slots=True)
class DropOlder(Event[bool]):
    """Apply a past change to a copy from before it, leaving no tombstone. Reply: whether one went.

    A delete also drops the older descendants of an absent block.
    """

    namespace: NamespaceId
    key: bytes
    clock: int
    is_delete: bool


@dataclass(frozen=True, slots=True)
class ListLastUse(Event[tuple[bytes, bytes]]):
    """Return the groups and last uses, as 64-bit columns, of the used blocks with an idle TTL."""


@dataclass(frozen=True, slots=True)
class SetLastUse(Event[None]):
    """Set the last use of blocks that were just restored from disk, by key."""

    namespace: NamespaceId
    times_ms: dict[bytes, int]
