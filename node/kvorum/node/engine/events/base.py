"""What every event of the engine is; see `events`, which lists them all.

The nouns of the engine's events and effects; see `events`, which exports these names too.

What the engine asks its driver to carry out; see `events`, which exports these names too.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Generic, NamedTuple, TypeAlias, TypeVar

from kvorum.core.fingerprint import Fingerprint

ReplyT_co = TypeVar("ReplyT_co", covariant=True)


class Event(Generic[ReplyT_co]):
    """Something that happened; `ReplyT_co` is what the engine answers."""

    __slots__ = ()


class Miss(enum.IntEnum):
    """Why a block is absent; numbers equal `kvorum.v1.MissReason`."""

    NEVER_STORED = 1
    EVICTED = 2
    EXPIRED = 3
    INVALIDATED = 4
    NODE_DOWN = 5
    CHECKSUM = 6
    FINGERPRINT = 7
    STALE_EPOCH = 8
    TIMEOUT = 9
    DENIED = 10
    OFFLOADED = 11


class NamespaceId(NamedTuple):
    """A namespace's name in the cluster; a tuple, because every event looks one up by it."""

    tenant: str
    name: str


@dataclass(frozen=True, slots=True)
class Policy:
    """How a namespace's blocks are kept; times in milliseconds, 0 for never or no limit.

    `codec` is the number of the `CodecPolicy` that asks clients to encode; nodes never do.
    `adaptive_ttl` lets a predictor choose how long an unused block stays, between the two times.
    `tier` is 1 for the eventual tier, 2 for the strong one, whose blocks no engine holds.
    `at_writer` keeps the only copy of a block in the zone where it was stored.
    """

    replicas: int
    ttl_ms: int = 0
    idle_ttl_ms: int = 0
    quota_bytes: int = 0
    codec: int = 1
    adaptive_ttl: bool = False
    tier: int = 1
    at_writer: bool = False


@dataclass(frozen=True, slots=True)
class NamespaceRecord:
    """A namespace at one revision, or its tombstone.

    `created` is the number of its creation. A namespace that was deleted and made again under its
    name has a greater one, and none of the blocks from before; what has a greater one goes before
    every revision of what has a smaller one.
    """

    id: NamespaceId
    fingerprint: Fingerprint
    policy: Policy
    revision: int
    deleted: bool = False
    created: int = 1


class BlockView(NamedTuple):
    """A block as a lookup sees it."""

    miss: Miss | None
    size_bytes: int = 0
    parts: int = 0
    group: int = 0


@dataclass(frozen=True, slots=True)
class Extent:
    """A run of arena bytes with the checksums of its frames, all made by one codec."""

    offset: int
    frame_sizes: tuple[int, ...]
    frame_crc32c: tuple[int, ...]
    codec: int = 0

    @property
    def size(self) -> int:
        """Bytes of the run."""
        return sum(self.frame_sizes)

    def is_same(self, frame_sizes: tuple[int, ...], frame_crc32c: tuple[int, ...]) -> bool:
        """Return whether frames of these sizes and checksums are what the run holds."""
        return self.frame_sizes == frame_sizes and self.frame_crc32c == frame_crc32c


class Condition(enum.Enum):
    """When a block is stored."""

    IF_ABSENT = enum.auto()
    OVERWRITE = enum.auto()
    IF_GROUP = enum.auto()


class Outcome(enum.Enum):
    """What became of a written part; numbers equal `kvorum.v1.PutOutcome`."""

    STORED = 1
    ALREADY_STORED = 2
    STAGED = 3


@dataclass(frozen=True, slots=True)
class BlockInfo:
    """Everything about a block; ages in milliseconds."""

    miss: Miss | None
    size_bytes: int = 0
    parts: int = 0
    group: int = 0
    age_ms: int = 0
    idle_ms: int = 0
    lease_ms: int = 0
    pinned: bool = False
    digest: int = 0


@dataclass(frozen=True, slots=True)
class ReadItem:
    """One part of one block; `group` 0 means any."""

    key: bytes
    part: int
    group: int = 0


class WriteItem(NamedTuple):
    """One part of one block, announced.

    `parent` is the key before in the chain, `index` the block's position in it. The checksums are
    numbers, or the same packed, 4 little-endian bytes a frame. `codec` is the number of the
    `kvorum.core.codecs.Codec` that made the frames; 0 for the bytes as they are in the layout.

    A tuple: a batch has hundreds of them, and a frozen dataclass takes four times as long to make.
    """

    key: bytes
    parent: bytes
    index: int  # type: ignore[assignment]  # nobody looks for a member of this tuple
    slot: int
    part: int
    parts: int
    frame_sizes: tuple[int, ...]
    frame_crc32c: tuple[int, ...] | bytes
    if_group: int = 0
    codec: int = 0


class WriteReply(NamedTuple):
    """The end of a write; `group` is what is stored now, 0 while parts are missing."""

    outcome: Outcome
    group: int
    replicas: int


@dataclass(frozen=True, slots=True)
class ReplicaBlock:
    """A whole block as a peer sends it; `codecs` has one for each part, or none if all are 0.

    `created` is that of the namespace's record, 0 if unknown.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    key: bytes
    parent: bytes
    index: int
    slot: int
    group: int
    clock: int
    stored_ms: int
    overwrite: bool
    frame_sizes: tuple[tuple[int, ...], ...]
    frame_crc32c: tuple[tuple[int, ...], ...]
    codecs: tuple[int, ...] = ()
    created: int = 0


@dataclass(frozen=True, slots=True)
class FilterView:
    """A filter of present blocks as it is handed out.

    Attributes:
        version: larger for a later filter; 0 if there is none yet.
        hashes: bits that each key sets.
        bits: see `kvorum.core.bloom`; empty if there is none, or if the asker has this version.
        built_ms: Unix milliseconds of this node when it began to be built.
    """

    version: int
    hashes: int
    bits: bytes
    built_ms: int


class Replicate(NamedTuple):
    """Carry this block, as it is now, to the other replicas of its slot."""

    namespace: NamespaceId
    key: bytes
    slot: int
    replicas: int
    clock: int
    size_bytes: int
    overwrite: bool


class ReplicateTombstone(NamedTuple):
    """Tell the other replicas of the slot that this block was deleted, and remember it."""

    namespace: NamespaceId
    key: bytes
    slot: int
    replicas: int
    clock: int


class KeepTombstone(NamedTuple):
    """Remember across restarts that a peer deleted this block, as with `ReplicateTombstone`."""

    namespace: NamespaceId
    key: bytes
    slot: int
    clock: int


class Refetch(NamedTuple):
    """Fetch this block from another member of the shard.

    This node lost it to damage, or `is_extra`: it need not hold it, but readers ask for it here.
    """

    namespace: NamespaceId
    key: bytes
    slot: int
    replicas: int
    size_bytes: int
    is_extra: bool = False


class SegmentEvicted(NamedTuple):
    """The last block of a segment was evicted; prune its successors if no replica has it."""

    namespace: NamespaceId
    key: bytes
    successors: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class DropCold:
    """Nothing needs the cold copy `handle` any more: its block is gone for ever, or replaced."""

    handle: int


Effect: TypeAlias = (
    Replicate | ReplicateTombstone | KeepTombstone | Refetch | DropCold | SegmentEvicted
)
