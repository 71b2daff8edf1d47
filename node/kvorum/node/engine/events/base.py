"""The `Event` base class, the value types that events carry, and the effects."""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, Generic, NamedTuple, TypeAlias, TypeVar

from kvorum.core.fingerprint import Fingerprint
from kvorum.core.lookups.miss_reason import MissReason

ReplyT_co = TypeVar("ReplyT_co", covariant=True)
_ValueT = TypeVar("_ValueT")
Miss: TypeAlias = MissReason


class Event(Generic[ReplyT_co]):
    """An input to the engine; `ReplyT_co` is the type of its reply."""

    __slots__ = ()


class NamespaceId(NamedTuple):
    """Cluster-wide name of a namespace; a tuple because every event hashes it."""

    tenant: str
    name: str


@dataclass(frozen=True, slots=True)
class Policy:
    """Retention and replication policy of a namespace; 0 disables a TTL or quota.

    `codec` is the `CodecPolicy` number for clients. `adaptive_ttl` predicts each block's idle TTL
    between `idle_ttl_ms` and `ttl_ms`. `tier` is 1 for eventual and 2 for strong consistency; the
    engine holds no strong blocks. `at_writer` keeps a store in the writer's zone. With it,
    `local` lets other zones have their own copies, and `prefer_latency` lets clients read across
    zones at any price. `on_hosts` sends clients to host nodes; members treat it as spread.
    `host_lease_ms` is how long those serve without the members; 0 selects the default.
    """

    replicas: int
    ttl_ms: int = 0
    idle_ttl_ms: int = 0
    quota_bytes: int = 0
    codec: int = 1
    adaptive_ttl: bool = False
    tier: int = 1
    at_writer: bool = False
    local: bool = False
    prefer_latency: bool = False
    on_hosts: bool = False
    host_lease_ms: int = 0


@dataclass(frozen=True, slots=True)
class NamespaceRecord:
    """A namespace at one revision, or its tombstone.

    `created` increases when a name is deleted and created again. The new namespace has none of the
    old blocks and supersedes every revision of the old one.
    """

    id: NamespaceId
    fingerprint: Fingerprint
    policy: Policy
    revision: int
    deleted: bool = False
    created: int = 1


Records: TypeAlias = tuple[NamespaceRecord, ...]
"""All records of a node. The engine and its drivers return the same tuple until one changes."""


def cached_by_records(compute: Callable[[Records], _ValueT]) -> Callable[[Records], _ValueT]:
    """Make a function of all records repeat its last result until it gets another tuple.

    `functools.cache` would hash every record in each call.
    """
    last: tuple[Records, _ValueT] | None = None

    @functools.wraps(compute)
    def cached(records: Records) -> _ValueT:
        nonlocal last
        known = last
        if known is None or known[0] is not records:
            known = last = records, compute(records)
        return known[1]

    return cached


@cached_by_records
def host_leases_ms(records: Records) -> Mapping[NamespaceId, int]:
    """Return the `host_lease_ms` of each live namespace with the locality `host`."""
    live = (one for one in records if one.policy.on_hosts and not one.deleted)
    return {one.id: one.policy.host_lease_ms for one in live}


@cached_by_records
def longest_host_lease_ms(records: Records) -> int:
    """Return the greatest of `host_leases_ms`; 0 if there is none."""
    return max(host_leases_ms(records).values(), default=0)


class BlockView(NamedTuple):
    """A block's state in a lookup reply."""

    miss: Miss | None
    size_bytes: int = 0
    parts: int = 0
    group: int = 0


class Extent(NamedTuple):
    """A contiguous range of arena bytes, with the size and checksum of each frame."""

    offset: int
    frame_sizes: tuple[int, ...]
    frame_crc32c: tuple[int, ...]
    codec: int = 0

    @property
    def size(self) -> int:
        """Total size in bytes."""
        return sum(self.frame_sizes)


class Condition(enum.Enum):
    """Precondition of a write."""

    IF_ABSENT = enum.auto()
    OVERWRITE = enum.auto()
    IF_GROUP = enum.auto()


class Outcome(enum.Enum):
    """Result of writing a part; numbers equal `kvorum.v1.PutOutcome`."""

    STORED = 1
    ALREADY_STORED = 2
    STAGED = 3


class BlockInfo(NamedTuple):
    """A block's metadata in a `Stat` reply; this node's compression saves `saved_bytes` of it."""

    miss: Miss | None
    size_bytes: int = 0
    parts: int = 0
    group: int = 0
    age_ms: int = 0
    idle_ms: int = 0
    lease_ms: int = 0
    pinned: bool = False
    digest: int = 0
    saved_bytes: int = 0
    pin_s: float = 0.0


class WriteItem(NamedTuple):
    """Describes one part of a block that is about to be written.

    `parent` is the previous key in the chain and `index` the block's position. Checksums are
    integers, or packed as 4 little-endian bytes per frame. `codec` is a `kvorum.core.codecs.Codec`
    number, 0 for raw. A tuple because a frozen dataclass takes four times as long to construct.
    """

    key: bytes
    parent: bytes
    index: int  # type: ignore[assignment]  # shadows the unused `tuple.index`
    slot: int
    part: int
    parts: int
    frame_sizes: tuple[int, ...]
    frame_crc32c: tuple[int, ...] | bytes
    if_group: int = 0
    codec: int = 0


class WriteReply(NamedTuple):
    """Result of a write; `group` is the stored part group, 0 while parts are missing."""

    outcome: Outcome
    group: int
    replicas: int


class ReplicaBlock(NamedTuple):
    """Metadata of a whole block, as exchanged with peers and the cold tier.

    `codecs` has one entry per part, or none if all are 0. `created` is the namespace's creation
    number, 0 if unknown. The sender has applied all deletes up to `sender_lag_ms` ago; None if that
    is unknown. It is not stored. For `owner`, see `kvorum.core.owners`.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    key: bytes
    parent: bytes
    index: int  # type: ignore[assignment]  # shadows `tuple.index`
    slot: int
    group: int
    clock: int
    stored_ms: int
    overwrite: bool
    frame_sizes: tuple[tuple[int, ...], ...]
    frame_crc32c: tuple[tuple[int, ...], ...]
    codecs: tuple[int, ...] = ()
    created: int = 0
    sender_lag_ms: int | None = None
    owner: bytes = b""


@dataclass(frozen=True, slots=True)
class FilterView:
    """A Bloom filter of the blocks present in a namespace.

    Attributes:
        version: increases with each rebuild; 0 if there is no filter yet.
        hashes: bits set per key.
        bits: see `kvorum.core.structures.bloom`; empty if there is no filter or the caller has
            this version.
        built_ms: Unix time at which the build started.
    """

    version: int
    hashes: int
    bits: bytes
    built_ms: int


class Replicate(NamedTuple):
    """Effect: send this block to the other replicas of its slot."""

    namespace: NamespaceId
    key: bytes
    slot: int
    replicas: int
    clock: int
    size_bytes: int
    overwrite: bool


RUN_KEYS_MAX: Final = 256
"""Keys in a *run* of tombstones, which have one slot and one timestamp, and travel together."""


class ReplicateTombstone(NamedTuple):
    """Effect: persist the delete of up to `RUN_KEYS_MAX` blocks, and send it to their shard."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]
    slot: int
    replicas: int
    clock: int


class PersistTombstone(NamedTuple):
    """Effect: persist a delete received from a peer."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]
    slot: int
    clock: int


class Refetch(NamedTuple):
    """Effect: fetch this block from a member of the shard that owns it.

    The local copy was corrupt, or (`is_extra`) the slot is hot and readers keep missing it here.
    """

    namespace: NamespaceId
    key: bytes
    slot: int
    replicas: int
    size_bytes: int
    is_extra: bool = False


class SegmentEvicted(NamedTuple):
    """Effect: a segment's last block was evicted; prune its successors if no replica has it."""

    namespace: NamespaceId
    key: bytes
    successors: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class DropCold:
    """Effect: delete the cold copy `handle`, because its block was dropped or replaced."""

    handle: int


class ReadAhead(NamedTuple):
    """Effect: a lookup leased these cold blocks, so start to read them."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]


Effect: TypeAlias = (
    Replicate
    | ReplicateTombstone
    | PersistTombstone
    | Refetch
    | DropCold
    | SegmentEvicted
    | ReadAhead
)
