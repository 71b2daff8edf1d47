"""What the engine can be told, and what it answers and asks for.

The engine decides and never acts: `Engine.handle(event, now_ms)` returns the reply to the event
and the effects that its driver must carry out. Bytes are the driver's: the engine hands out
extents of the arena (`ReadGrant`, `WriteGrant`), the driver copies and checks, and reports back.
Time is `now_ms`, milliseconds since the Unix epoch, never decreasing.

An event that is refused as a whole, because there is no such namespace for example, and whose
reply has no place for an error, makes `handle` raise it. A grant that is not open is a defect of
the driver and raises `InternalError`.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.core.errors import KvorumError  # noqa: F401  # named in the string arguments below
from kvorum.core.lookup_mode import LookupMode
from kvorum.node.engine.batches import (
    AbortWriteBatch,
    BeginReadBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    CorruptPart,
    MakeRoom,
    PartSpan,
    ReadBatch,
    WriteBatch,
    WriteSpan,
)
from kvorum.node.engine.cold import (
    AbortPromote,
    BeginPromote,
    Cold,
    ColdRows,
    CommitPromote,
    Demotable,
    Demotion,
    DemotionBatch,
    ForgetCold,
    PromoteGrant,
    RestoreCold,
    RestoreColdBatch,
    SetCold,
)
from kvorum.node.engine.comparison import AskDigest, AskMissing, AskOutline, Contents
from kvorum.node.engine.departure import AskDeletes, AskHeld, DropBlocks, DropSlots
from kvorum.node.engine.effects import (
    DropCold,
    Effect,
    KeepTombstone,
    Refetch,
    Replicate,
    ReplicateTombstone,
    SegmentEvicted,
)
from kvorum.node.engine.event import Event
from kvorum.node.engine.values import (
    BlockInfo,
    BlockView,
    Condition,
    Extent,
    FilterView,
    Miss,
    NamespaceId,
    NamespaceRecord,
    Outcome,
    Policy,
    ReadItem,
    ReplicaBlock,
    WriteItem,
    WriteReply,
)

__all__ = [
    "AbortPromote",
    "AbortReplica",
    "AbortWrite",
    "AbortWriteBatch",
    "ApplyNamespace",
    "ApplyTombstone",
    "AskDeletes",
    "AskDigest",
    "AskFilter",
    "AskHeld",
    "AskMissing",
    "AskOutline",
    "BeginPromote",
    "BeginRead",
    "BeginReadBatch",
    "BeginReplica",
    "BeginWrite",
    "BeginWriteBatch",
    "BlockInfo",
    "BlockView",
    "Cold",
    "ColdRows",
    "CommitPromote",
    "CommitReplica",
    "CommitWrite",
    "CommitWriteBatch",
    "Condition",
    "Contents",
    "Corrupt",
    "CorruptPart",
    "Delete",
    "Demotable",
    "Demotion",
    "DemotionBatch",
    "DropBlocks",
    "DropCold",
    "DropSlots",
    "Effect",
    "EndRead",
    "Event",
    "Extent",
    "FilterView",
    "ForgetCold",
    "KeepTombstone",
    "Lookup",
    "LookupReply",
    "MakeRoom",
    "Miss",
    "NamespaceId",
    "NamespaceRecord",
    "Outcome",
    "PartSpan",
    "Pin",
    "Policy",
    "PromoteGrant",
    "Prune",
    "ReadBatch",
    "ReadGrant",
    "ReadItem",
    "Refetch",
    "ReplicaBlock",
    "ReplicaGrant",
    "Replicate",
    "ReplicateTombstone",
    "RestoreCold",
    "RestoreColdBatch",
    "SegmentEvicted",
    "SetCold",
    "SetQuota",
    "SetSkew",
    "Snapshot",
    "Stat",
    "Tick",
    "Touch",
    "WriteBatch",
    "WriteGrant",
    "WriteItem",
    "WriteReply",
    "WriteSpan",
]


@dataclass(frozen=True, slots=True)
class ApplyNamespace(Event[bool]):
    """A namespace was made, changed or deleted here or elsewhere. Reply: whether it was news.

    The later creation wins, then the higher revision; at equal revisions a tombstone wins, then the
    greater canonical bytes, so that all members end equal whatever the order of arrival.
    """

    record: NamespaceRecord


@dataclass(frozen=True, slots=True)
class SetQuota(Event[None]):
    """A tenant may hold so many bytes of this arena from now on; 0 for any number.

    What it holds beyond that goes when it stores again.
    """

    tenant: str
    quota_bytes: int


# ---------------------------------------------------------------- reading


@dataclass(frozen=True, slots=True)
class LookupReply:
    """Longest prefix present, and every block's state.

    `present` counts blocks from the first without a gap. `lease_until_ms` is None if no lease was
    asked for or no block is present. `spans` has the place of every block if that was asked for,
    and is empty if one of them has none, or several; they are good as long as the ledger says so.
    """

    present: int
    blocks: tuple[BlockView, ...]
    lease_until_ms: int | None
    spans: tuple[PartSpan, ...] = ()


@dataclass(frozen=True, slots=True)
class Lookup(Event[LookupReply]):
    """Which of a prompt's blocks are here? `owned[i]` says whether block i's slot is this shard's.

    Blocks that are not owned are neither hits nor misses and do not end the walk of a later
    segment; their view is STALE_EPOCH. A block behind the first miss of its segment is a miss for
    the same reason. Present blocks count as used and are leased for `lease_ms`. Without `describe`
    the reply may leave the blocks' state out.

    `keys` may omit whole segments. `mode` changes the side effects; `RETAIN` and `ANNOUNCE` take
    `successors`, the first key after each segment, and describe no block.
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


@dataclass(frozen=True, slots=True)
class ReadGrant:
    """Leave to read an extent until `EndRead`; its bytes stay even if the block is dropped."""

    id: int
    extent: Extent
    group: int


@dataclass(frozen=True, slots=True)
class BeginRead(Event["tuple[ReadGrant | Miss, ...]"]):
    """A reader wants parts of blocks. Counts as use. One answer for each item, in order."""

    namespace: NamespaceId
    fingerprint_digest: bytes
    items: tuple[ReadItem, ...]


@dataclass(frozen=True, slots=True)
class EndRead(Event[None]):
    """A reader is done, or gone."""

    grant_id: int


@dataclass(frozen=True, slots=True)
class Corrupt(Event[None]):
    """The bytes under a read grant fail their checksum; see `engine.damage`."""

    grant_id: int


# ---------------------------------------------------------------- writing


@dataclass(frozen=True, slots=True)
class WriteGrant:
    """Leave to write an extent until `CommitWrite` or `AbortWrite`."""

    id: int
    extent: Extent


@dataclass(frozen=True, slots=True)
class BeginWrite(Event["tuple[WriteGrant | WriteReply | KvorumError, ...]"]):
    """A writer wants to store parts. One answer for each item, in order.

    A grant for what may be written; a `WriteReply` ALREADY_STORED for what need not be; an error
    for what may not be.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    writer: str
    condition: Condition
    items: tuple[WriteItem, ...]


@dataclass(frozen=True, slots=True)
class CommitWrite(Event["WriteReply | KvorumError"]):
    """All bytes of a grant arrived and match their checksums."""

    grant_id: int


@dataclass(frozen=True, slots=True)
class AbortWrite(Event[None]):
    """A write broke off, or its bytes fail their checksum; its memory comes back at once."""

    grant_id: int
    is_corrupt: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaGrant:
    """Leave to write all parts of a peer's block until `CommitReplica` or `AbortReplica`."""

    id: int
    extents: tuple[Extent, ...]


@dataclass(frozen=True, slots=True)
class BeginReplica(Event["ReplicaGrant | Outcome | KvorumError"]):
    """A peer offers a block; ALREADY_STORED if ours stays or a later tombstone covers it."""

    block: ReplicaBlock


@dataclass(frozen=True, slots=True)
class CommitReplica(Event["Outcome | KvorumError"]):
    """All bytes of a peer's block arrived and match."""

    grant_id: int


@dataclass(frozen=True, slots=True)
class AbortReplica(Event[None]):
    """The peer broke off, or its bytes fail their checksum."""

    grant_id: int
    is_corrupt: bool = False


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A whole block as `Engine.snapshot` gives it to the replicator, held until `EndRead`."""

    grant_id: int
    block: ReplicaBlock
    extents: tuple[Extent, ...]


# ---------------------------------------------------------------- keeping and dropping


@dataclass(frozen=True, slots=True)
class Delete(Event["tuple[int, ...]"]):
    """Delete blocks with their descendants. Reply: blocks that went, for each key."""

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
    """A peer deleted a block, at `clock` of its hybrid logical clock."""

    namespace: NamespaceId
    key: bytes
    slot: int
    clock: int


@dataclass(frozen=True, slots=True)
class Touch(Event["tuple[tuple[Miss | None, ...], int | None]"]):
    """Blocks were used. Reply: misses, and until when the others are leased."""

    namespace: NamespaceId
    fingerprint_digest: bytes
    keys: tuple[bytes, ...]
    lease_ms: int


@dataclass(frozen=True, slots=True)
class Pin(Event["tuple[Miss | None, ...] | KvorumError"]):
    """Keep blocks from eviction, or with `pinned` False no longer.

    An error if the pins would pass the limit; then no block is pinned.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    keys: tuple[bytes, ...]
    pinned: bool


@dataclass(frozen=True, slots=True)
class Stat(Event["tuple[BlockInfo, ...]"]):
    """Describe blocks; no use is counted."""

    namespace: NamespaceId
    fingerprint_digest: bytes
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class AskFilter(Event[FilterView]):
    """Hand out the filter of a namespace's blocks, and keep it current for a while."""

    namespace: NamespaceId
    version: int


@dataclass(frozen=True, slots=True)
class SetSkew(Event[None]):
    """The right time is ahead of the engine's by so much; `is_sure` if members agree on it."""

    skew_ms: int
    is_sure: bool


@dataclass(frozen=True, slots=True)
class Tick(Event[None]):
    """Time passed: expire blocks and abandoned writes, a bounded number a call."""
