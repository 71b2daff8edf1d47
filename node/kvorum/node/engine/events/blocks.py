"""Block events.

The events of batches: one event, and one grant, for many parts.

They say what `BeginRead` and `BeginWrite` say, for whoever moves hundreds of parts at once: the
bulk plane. A batch is one event, so all its items are used at the same time and a block that the
batch itself would have to evict is answered as full. See `events`, which exports these names too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvorum.core.errors import KvorumError
from kvorum.core.lookup_mode import LookupMode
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
    ReadItem,
    ReplicaBlock,
    WriteItem,
    WriteReply,
)
from kvorum.node.engine.events.tiers import Cold


class PartSpan(NamedTuple):
    """One part that may be read.

    Attributes:
        offset: first byte in the arena.
        size: bytes of all frames.
        frame_sizes: bytes of each frame; one shared tuple where the namespace's shape is fixed.
        frame_crc32c: checksums of the frames, 4 little-endian bytes each.
        group: the group that the part belongs to.
        codec: number of the codec that made the frames, 0 for none.
    """

    offset: int
    size: int
    frame_sizes: tuple[int, ...]
    frame_crc32c: bytes
    group: int
    codec: int


class ReadBatch(NamedTuple):
    """Leave to read all spans until `EndRead(grant_id)`; `grant_id` is 0 if there is no span."""

    grant_id: int
    answers: list[PartSpan | Miss | Cold]


@dataclass(frozen=True, slots=True)
class BeginReadBatch(Event[ReadBatch]):
    """A reader wants parts of blocks: (key, part, group) each, group 0 for any. Counts as use.

    The spans count as one open read, whatever their number.

    Raises:
        NamespaceNotFoundError: there is no such namespace.
        OverloadedError: too many reads are open.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    items: Sequence[tuple[bytes, int, int]]


@dataclass(frozen=True, slots=True)
class CorruptPart(Event[bool]):
    """The bytes of a part are wrong, as the driver has made sure; see `engine.damage`.

    Nothing happens if the part's group, or its place in the arena, is another one by now. Reply:
    whether these bytes were still in use.
    """

    namespace: NamespaceId
    key: bytes
    part: int
    group: int
    offset: int


@dataclass(frozen=True, slots=True)
class MakeRoom(Event["int | None"]):
    """Evict some blocks for a store that is about to come, lest its own event take long.

    A store over thousands of small blocks evicts them all. Its driver tells this first, again and
    again, and lets others have their turn in between.

    Attributes:
        namespace: where it is to be stored.
        parts: key and bytes of each part; those of blocks that are here need no room.
        freed_bytes: the reply to the last event of the same store, 0 at first.

    The reply is what went for it so far, in bytes; None if nothing more needs to go ahead of the
    store, or may go.
    """

    namespace: NamespaceId
    parts: Sequence[tuple[bytes, int]]
    freed_bytes: int = 0


class WriteSpan(NamedTuple):
    """One part that may be written."""

    offset: int
    size: int


class WriteBatch(NamedTuple):
    """Leave to write all spans, each until it is committed or aborted; 0 if there is no span."""

    grant_id: int
    answers: list[WriteSpan | WriteReply | KvorumError]


@dataclass(frozen=True, slots=True)
class BeginWriteBatch(Event[WriteBatch]):
    """A writer wants to store parts. One answer for each item, in order, as of `BeginWrite`."""

    namespace: NamespaceId
    fingerprint_digest: bytes
    writer: str
    condition: Condition
    items: Sequence[WriteItem]


@dataclass(frozen=True, slots=True)
class CommitWriteBatch(Event["list[WriteReply | KvorumError]"]):
    """All bytes of these items arrived and match. One answer for each position, in that order.

    `positions` count the items of the batch from 0. A position that has no span, or is committed
    or aborted already, is answered with an `InternalError`. The grant ends with its last span.

    `checksums` are for a batch of one whole block whose writer told them only after its bytes:
    they take the place of those announced, and are as many.

    Raises:
        InternalError: no such grant is open.
    """

    grant_id: int
    positions: Sequence[int]
    checksums: bytes = b""


@dataclass(frozen=True, slots=True)
class AbortWriteBatch(Event[None]):
    """Writes broke off, or their bytes are wrong; the memory comes back at once.

    `positions` None means all that are left; then a grant that has ended already is no error.

    Raises:
        InternalError: no such grant is open, or a position of it has no span.
    """

    grant_id: int
    positions: Sequence[int] | None = None
    is_corrupt: bool = False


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
