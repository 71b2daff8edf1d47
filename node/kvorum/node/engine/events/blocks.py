"""Events that look up, read, write, replicate and delete blocks.

Reads and writes come in batches: one event and one grant cover many parts. All items of a
batch count as used at the same time, so a batch never evicts its own blocks; it fails as full
instead.

The events and replies of every request are not frozen, which would take as long as finding a block.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from kvorum.core.errors import KvorumError
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.node.engine.events.base import (
    BlockInfo,  # noqa: F401  # named in a string argument of `Event`
    BlockView,
    Condition,
    Event,
    Extent,
    FilterView,
    Miss,
    NamespaceId,
    NamespaceRecord,
    Outcome,  # noqa: F401  # likewise
    ReplicaBlock,
    Replicate,
    WriteItem,
    WriteReply,
)
from kvorum.node.engine.events.tiers import Cold

if TYPE_CHECKING:  # a control process does without NumPy
    import numpy as np
    from numpy.typing import NDArray


class PartSpan(NamedTuple):
    """Location of a readable part in the arena.

    `frame_crc32c` holds 4 little-endian bytes per frame. `codec` is 0 for raw frames.
    """

    offset: int
    size: int
    frame_sizes: tuple[int, ...]
    frame_crc32c: bytes
    group: int
    codec: int


class ReadBatch(NamedTuple):
    """A grant to read all spans until `EndRead`; `grant_id` is 0 if there is no span.

    The bytes stay valid even if their block is dropped meanwhile.
    """

    grant_id: int
    answers: list[PartSpan | Miss | Cold]


@dataclass(slots=True)
class BeginReadBatch(Event[ReadBatch]):
    """Open one read of several (key, part, group) items; group 0 matches any. Counts as access.

    With `stops_at_cold`, the answers end with the first `Cold`.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    items: Sequence[tuple[bytes, int, int]]
    stops_at_cold: bool = False


@dataclass(frozen=True, slots=True)
class CorruptPart(Event[bool]):
    """Discard a part that failed checksum verification; see `CorruptionHandler`.

    Ignored if the part's group or offset has changed. Reply: whether the part was still in use.
    """

    namespace: NamespaceId
    key: bytes
    part: int
    group: int
    offset: int


@dataclass(frozen=True, slots=True)
class EvictAhead(Event["int | None"]):
    """Evict one bounded step ahead of a large write, so that no single event runs long.

    The driver repeats this event and yields in between. `parts` holds the key and size of each
    part; `freed_bytes` is the previous reply, 0 at first. Reply: bytes evicted or moved so far, or
    None if the write should proceed. `may_wait` is as in `BeginWriteBatch`. `parents` are the keys
    of the blocks that the write extends, which are not evicted.
    """

    namespace: NamespaceId
    parts: Sequence[tuple[bytes, int]]
    freed_bytes: int = 0
    may_wait: bool = False
    parents: Sequence[bytes] = ()


class WriteSpan(NamedTuple):
    """Location of a writable part in the arena."""

    offset: int
    size: int


class WriteBatch(NamedTuple):
    """A grant to write each span until its commit or abort; `grant_id` is 0 if there is none."""

    grant_id: int
    answers: list[WriteSpan | WriteReply | KvorumError]


@dataclass(slots=True)
class BeginWriteBatch(Event[WriteBatch]):
    """Reserve memory for parts under one grant.

    Each item gets a span, a `WriteReply` if no transfer is needed, or an error.

    With `may_wait`, the caller tries again if memory is lacking, once the cold tier has written
    more. The rest of the same prompt is then not evicted before it has a copy.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    writer: str
    condition: Condition
    items: Sequence[WriteItem]
    may_wait: bool = False


@dataclass(slots=True)
class CommitWriteBatch(Event["list[WriteReply | KvorumError]"]):
    """Commit the items at `positions`, whose bytes are verified. One answer per position.

    A position without an open span gets an `InternalError`. The grant ends with its last span.
    `checksums` replaces the announced checksums of these items, in order, if the writer sent them
    after the payload; their number must not change.
    """

    grant_id: int
    positions: Sequence[int]
    checksums: bytes = b""


@dataclass(frozen=True, slots=True)
class AbortWriteBatch(Event[None]):
    """Release the memory of interrupted or corrupt writes.

    `positions=None` aborts all remaining spans and tolerates a grant that has already ended. A
    position without an open span raises `InternalError`.
    """

    grant_id: int
    positions: Sequence[int] | None = None
    is_corrupt: bool = False


@dataclass(frozen=True, slots=True)
class ApplyNamespace(Event[bool]):
    """Create, update or delete a namespace. Reply: whether the record superseded the known one.

    The later creation wins, then the higher revision, then a tombstone, then the greater canonical
    bytes, so members converge regardless of arrival order.
    """

    record: NamespaceRecord


@dataclass(frozen=True, slots=True)
class SetQuota(Event[None]):
    """Set a tenant's arena quota, 0 for none. Any excess is evicted at its next write."""

    tenant: str
    quota_bytes: int


@dataclass(slots=True)
class LookupReply:
    """Length of the present prefix, and the state of each block.

    `states` are packed as in `kvorum.core.lookups.block_states`; `blocks` repeats them for
    `describe`.
    `lease_until_ms` is None if no block was leased. `spans` is filled for `locate` if every block
    has exactly one resident part; a span is valid while its generation counter is unchanged.
    """

    present: int
    blocks: tuple[BlockView, ...]
    lease_until_ms: int | None
    spans: tuple[PartSpan, ...] = ()
    states: bytes = field(default=b"", compare=False, repr=False)


@dataclass(slots=True)
class Lookup(Event[LookupReply]):
    """Look up a prompt's blocks; `owned[i]` is whether this shard owns the segment of block i.

    Unowned blocks report STALE_EPOCH and count as neither hit nor miss, unless they are mirrored
    here. Blocks after the first miss of a segment miss too. Present blocks count as accessed and
    are leased for `lease_ms`. `keys` may omit whole segments. `mode` changes the side effects, and
    those after `PEEK` report no state. `RETAIN` and `ANNOUNCE` take `successors`, the first key
    after each segment. `shard` is copied into the states.

    With `is_tallied`, hits and misses are left to `AddTally`. With `is_repeated`, another replica
    samples the reuse distances of the missing blocks.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    keys: tuple[bytes, ...]
    owned: tuple[bool, ...]
    lease_ms: int
    describe: bool = True
    locate: bool = False
    mode: LookupMode = LookupMode.USE
    successors: tuple[bytes, ...] = ()
    shard: int = 0
    is_tallied: bool = False
    is_repeated: bool = False


@dataclass(slots=True)
class LocatedParts:
    """Arrays of [block, part]. A size is 0 unless the part is in the arena as one raw frame.

    A location is valid while its generation counter is unchanged, and at most until `until_ms`.
    """

    offsets: NDArray[np.uint64]
    sizes: NDArray[np.uint32]
    checksums: NDArray[np.uint32]
    until_ms: int


@dataclass(slots=True)
class LocateParts(Event[LocatedParts]):
    """Locate blocks that a lookup has just found and leased until `until_ms`.

    Unlike `Lookup.locate`, it does not keep them in the arena, so their readers must copy.
    """

    namespace: NamespaceId
    keys: Sequence[bytes]
    until_ms: int


@dataclass(slots=True)
class EndRead(Event[None]):
    """Release a read grant."""

    grant_id: int


@dataclass(slots=True)
class EndReads(Event[None]):
    """Release several read grants."""

    grant_ids: Sequence[int]


@dataclass(frozen=True, slots=True)
class Corrupt(Event[None]):
    """Discard the block of an open `Snapshot`, because its bytes failed verification."""

    grant_id: int


@dataclass(slots=True)
class ReplicaGrant:
    """A grant to write all parts of a peer's block until `CommitReplica` or `AbortReplica`."""

    id: int
    extents: tuple[Extent, ...]


@dataclass(frozen=True, slots=True)
class BeginReplica(Event["ReplicaGrant | Outcome | KvorumError"]):
    """Reserve memory for a peer's block; ALREADY_STORED if the local copy or a tombstone wins."""

    block: ReplicaBlock


@dataclass(frozen=True, slots=True)
class CommitReplica(Event["Outcome | KvorumError"]):
    """Commit a peer's block whose bytes are verified."""

    grant_id: int


@dataclass(frozen=True, slots=True)
class BeginReplicas(Event["list[ReplicaGrant | Outcome | KvorumError]"]):
    """`BeginReplica` for several blocks, each of which gets its own grant."""

    blocks: Sequence[ReplicaBlock]


@dataclass(frozen=True, slots=True)
class CommitReplicas(Event["list[Outcome | KvorumError]"]):
    """`CommitReplica` for several grants, in order."""

    grant_ids: Sequence[int]


@dataclass(frozen=True, slots=True)
class DescribeReplicas(Event["tuple[list[ReplicaBlock], dict[int, Miss]]"]):
    """Describe blocks for a peer that pulls them, without reading them or counting an access.

    Reply: the blocks that are present, and the miss reasons of the others by position.
    """

    blocks: Sequence[tuple[NamespaceId, bytes]]


@dataclass(frozen=True, slots=True)
class AbortReplica(Event[None]):
    """Release the memory of an interrupted or corrupt replica transfer."""

    grant_id: int
    is_corrupt: bool = False


@dataclass(slots=True)
class Snapshot:
    """A whole block returned by `Engine.snapshots`, readable until `EndRead`."""

    grant_id: int
    block: ReplicaBlock
    extents: tuple[Extent, ...]


class ErasedPage(NamedTuple):
    """What a step of an erasure has done.

    Attributes:
        blocks: how many it has removed.
        pinned: the key and the slot of each block that stays.
        following: the next `start`; None after the last step.
    """

    blocks: int
    pinned: list[tuple[bytes, int]]
    following: int | None


@dataclass(frozen=True, slots=True)
class EraseBlocks(Event[ErasedPage]):
    """Remove the next blocks that a tag of `kvorum.core.owners` covers, unless they are pinned.

    Attributes:
        clock: later blocks stay.
        rejects_copies: whether the node also refuses such blocks from now on.
        spared: blocks whose pins are not restored yet.
    """

    namespace: NamespaceId
    tag: int
    clock: int
    start: int = 0
    rejects_copies: bool = False
    spared: frozenset[bytes] = frozenset()


@dataclass(frozen=True, slots=True)
class Delete(Event["tuple[int, ...]"]):
    """Delete blocks and their descendants. Reply: the number of blocks removed per key."""

    namespace: NamespaceId
    fingerprint_digest: bytes
    keys: tuple[bytes, ...]
    slots: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Prune(Event[None]):
    """Evict the segments that start at `keys`, and later ones: their prefix is gone.

    Blocks stay if they are leased, pinned, or were used in the last `age_ms`: a store may be
    restoring the prefix.
    """

    namespace: NamespaceId
    keys: tuple[bytes, ...]
    age_ms: int


@dataclass(frozen=True, slots=True)
class ApplyTombstone(Event[None]):
    """Apply a peer's delete of blocks of one slot, with HLC timestamp `clock`."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]
    slot: int
    clock: int


@dataclass(frozen=True, slots=True)
class DropOverwritten(Event[None]):
    """Drop the copy that an overwrite at `clock` replaced, because the new block will not arrive.

    Unlike a delete it leaves no tombstone, which would cost a disk write and end the block's pin.
    """

    namespace: NamespaceId
    key: bytes
    slot: int
    clock: int

    @classmethod
    def of(cls, overwrite: Replicate) -> DropOverwritten:
        """Return the invalidation that stands in for an overwrite."""
        return cls(overwrite.namespace, overwrite.key, overwrite.slot, overwrite.clock)


@dataclass(frozen=True, slots=True)
class Touch(Event["tuple[tuple[Miss | None, ...], int | None]"]):
    """Count an access and lease blocks. Reply: each key's miss reason, and the lease expiry.

    A lease that is taken `for_reader` also ends when the block's other leases are released.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    keys: tuple[bytes, ...]
    lease_ms: int
    for_reader: bool = False


@dataclass(frozen=True, slots=True)
class Pin(Event["tuple[Miss | None, ...] | KvorumError"]):
    """Pin or unpin blocks. If the pins would exceed their limit, no block is pinned.

    With `slots`, one per key, the unpin of an absent block is recorded for peers that hold it.
    A pin ends after `ttl_ms` unless that is 0, whatever the TTL of an earlier pin was.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    keys: tuple[bytes, ...]
    pinned: bool
    slots: tuple[int, ...] = ()
    ttl_ms: int = 0


@dataclass(frozen=True, slots=True)
class Stat(Event["tuple[BlockInfo, ...]"]):
    """Return block metadata without counting an access."""

    namespace: NamespaceId
    fingerprint_digest: bytes
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class GetFilter(Event[FilterView]):
    """Return a namespace's Bloom filter and keep rebuilding it for a while."""

    namespace: NamespaceId
    version: int


@dataclass(frozen=True, slots=True)
class SetSkew(Event[None]):
    """Set the estimated clock skew; `is_sure` if the members agree on it."""

    skew_ms: int
    is_sure: bool


@dataclass(frozen=True, slots=True)
class Tick(Event[None]):
    """Run one bounded step of background work, such as expiring blocks and abandoned writes."""
