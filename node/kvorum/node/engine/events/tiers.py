"""Events for the cold tier, the warm tier and scrubbing.

A visible block is *hot* (in the arena), hot with a cold copy, or *cold* (only the copy remains).
Lookups count a cold block as present; reads return `Cold` until it is promoted or in a read buffer.
The tier identifies each copy by an opaque *handle*.
    hot ──SetCold──▶ hot with copy ──evicted──▶ cold ──Begin/CommitPromote──▶ hot with copy
     ▲                     │                      │
     └─────ForgetCold──────┘                      └──ForgetCold──▶ gone (EVICTED or CHECKSUM)
The warm tier compresses hot blocks within the arena: `BeginRecode`, `StageRecode`, then
`CommitRecode` or `AbortRecode`. A concurrent read cancels the recode. A recoded block keeps all its
metadata, and is read like a cold one: its promotion decodes it. So no client or peer sees the
compressed form, which only the cold tier may copy.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import compress
from typing import Any, NamedTuple

from kvorum.core.structures.columns import records
from kvorum.node.engine.events.base import Event, Extent, NamespaceId, ReplicaBlock


class Cold(NamedTuple):
    """Read result for a cold or recoded block: promote it, then retry."""

    key: bytes
    part: int


class Demotion(NamedTuple):
    """A block to copy to the cold tier, and the extents of its parts, which may be recoded."""

    block: ReplicaBlock
    extents: tuple[Extent, ...]

    @property
    def is_recoded(self) -> bool:
        """Whether the extents have another form than the block's metadata says."""
        return self.extents[0].frame_sizes != self.block.frame_sizes[0]


class DemotionBatch(NamedTuple):
    """Blocks to copy, held until `EndRead(grant_id)`; `grant_id` is 0 if there is none."""

    grant_id: int
    blocks: tuple[Demotion, ...]


@dataclass(frozen=True, slots=True)
class BeginDemote(Event[DemotionBatch]):
    """Open a read of the next blocks to write to disk, parents first; see `WriteOrder`.

    Returns at most `blocks_max` blocks and `bytes_max` arena bytes, but at least one block. Does
    not count as an access.

    Attributes:
        slots: one byte per slot, nonzero for those to take blocks from; empty for all.
        block_bytes_max: larger blocks are skipped; 0 for no limit.
        is_final: whether the node is stopping, so that recently used blocks come first.
        recoding: namespaces whose new blocks are skipped until they are recoded, for a while.
        only_pinned: whether to take only pinned blocks and their ancestors.
    """

    bytes_max: int
    blocks_max: int = 1_024
    slots: bytes = b""
    block_bytes_max: int = 0
    is_final: bool = False
    recoding: Collection[NamespaceId] = ()
    only_pinned: bool = False


@dataclass(frozen=True, slots=True)
class DemoteBlocks(Event[DemotionBatch]):
    """Like `BeginDemote`, for given blocks. Those that have a copy and are idle become cold."""

    namespace: NamespaceId
    keys: tuple[bytes, ...]
    bytes_max: int


class NewCopy(NamedTuple):
    """A durable cold copy of a block's version `group`, `saved_bytes` smaller than the block."""

    key: bytes
    group: int
    handle: int
    saved_bytes: int = 0


@dataclass(frozen=True, slots=True)
class SetCold(Event[list[bool]]):
    """Register cold copies, parents first; eviction then frees only their blocks' arena bytes.

    Reply: False for each copy whose block is gone, has another group, already has a copy or does
    not fit in a quota. The tier must delete those.
    """

    namespace: NamespaceId
    copies: Sequence[NewCopy]


@dataclass(frozen=True, slots=True)
class SetColdCapacity(Event[None]):
    """Set the size of the cold tier, of which a quota grants the same share as of the arena."""

    capacity_bytes: int


class Promotion(NamedTuple):
    """A block whose `extents` are to be filled from the copy `handle`, or else from `sources`."""

    handle: int
    block: ReplicaBlock
    extents: tuple[Extent, ...]
    sources: tuple[Extent, ...]


class PromotionBatch(NamedTuple):
    """Blocks to fill until `CommitPromote(grant_id)`; `grant_id` is 0 if there is none.

    Attributes:
        taken: the number of leading keys that are among the blocks or need no promotion.
    """

    grant_id: int
    taken: int
    blocks: Sequence[Promotion] = ()


class Purpose(IntEnum):
    """Why a cold block is read, which decides where it goes.

    Attributes:
        WARM: it is popular. It goes to the arena.
        LOOKUP: a lookup leased it. It goes to the arena, and stays until its first read.
        READ: a client reads it. The same, but it goes to a read buffer if the arena has no room.
        COPY: a peer reads it. It goes to a read buffer if one is free, so repair evicts nothing.
    """

    WARM = 0
    LOOKUP = 1
    READ = 2
    COPY = 3


@dataclass(frozen=True, slots=True)
class BeginPromote(Event[PromotionBatch]):
    """Reserve memory for a run of the leading keys' blocks, which are all cold or all recoded.

    Blocks that are readable, absent or being read are skipped. The run ends once it has
    `bytes_max`, or before a block for which there is no memory.

    Blocks that no caller waits for get only a share of the memory. Those are all but the first, and
    with `is_ahead` that too.

    Raises:
        KvorumError: no memory is available for the first block.
    """

    namespace: NamespaceId
    keys: Sequence[bytes]
    purpose: Purpose = Purpose.WARM
    is_ahead: bool = False
    bytes_max: int = sys.maxsize


@dataclass(frozen=True, slots=True)
class CommitPromote(Event[list[int]]):
    """End a promotion, and make the blocks readable that were filled and verified.

    Reply: their positions in the batch, without those that were dropped or replaced meanwhile.

    Attributes:
        failed: the positions of the other blocks.
        corrupt: those of them whose `sources` are corrupt. A corrupt copy needs `ForgetCold`.
    """

    grant_id: int
    failed: Collection[int] = ()
    corrupt: Collection[int] = ()


class BlockVersion(NamedTuple):
    """The fields of a `ReplicaBlock` that show whether it was deleted or has expired."""

    key: bytes
    parent: bytes
    index: int  # type: ignore[assignment]  # shadows `tuple.index`
    slot: int
    clock: int
    stored_ms: int


class ColdRows(NamedTuple):
    """Cold blocks of one namespace found at startup, in columnar form; see `ReplicaBlock`.

    Checksums are packed. Blocks of the same shape share one `frame_sizes` object. `recoded` has
    the size and checksum of each compressed part in turn, and nothing for an uncompressed copy.
    """

    namespace: NamespaceId
    fingerprint_digest: bytes
    created: int
    keys: Sequence[bytes]
    parents: Sequence[bytes]
    indexes: Sequence[int]
    slots: Sequence[int]
    groups: Sequence[int]
    clocks: Sequence[int]
    stored_ms: Sequence[int]
    overwrites: Sequence[bool]
    frame_sizes: Sequence[tuple[tuple[int, ...], ...]]
    frame_crc32c: Sequence[tuple[bytes, ...]]
    codecs: Sequence[tuple[int, ...]]
    handles: Sequence[int]
    recoded: Sequence[tuple[int, ...]] = ()
    owners: Sequence[bytes] = ()

    def selected(self, wanted: Sequence[bool]) -> ColdRows:
        """Return the blocks for which `wanted` is true."""
        columns: list[list[Any]] = [list(compress(column, wanted)) for column in self[3:]]
        return ColdRows(self.namespace, self.fingerprint_digest, self.created, *columns)

    def versions(self) -> list[BlockVersion]:
        """Return each block's version, which is much cheaper than its `block`."""
        columns = self.keys, self.parents, self.indexes, self.slots, self.clocks, self.stored_ms
        return records(BlockVersion, zip(*columns, strict=True))

    def block(self, position: int) -> ReplicaBlock:
        """Return the block at `position`."""
        return ReplicaBlock(
            self.namespace,
            self.fingerprint_digest,
            self.keys[position],
            self.parents[position],
            self.indexes[position],
            self.slots[position],
            self.groups[position],
            self.clocks[position],
            self.stored_ms[position],
            self.overwrites[position],
            self.frame_sizes[position],
            tuple(
                struct.unpack(f"<{len(sums) // 4}I", sums) for sums in self.frame_crc32c[position]
            ),
            self.codecs[position] if any(self.codecs[position]) else (),
            self.created,
            owner=self.owners[position] if self.owners else b"",
        )


@dataclass(frozen=True, slots=True)
class RestoreColdBatch(Event[list[bool]]):
    """Register cold blocks found at startup. Reply: whether each was accepted; never raises.

    A block is rejected if it does not fit a known namespace, is present, deleted or expired, or the
    index is full; the tier must then delete its copy.
    Of two blocks with the same key, the later one is restored.
    """

    rows: ColdRows


@dataclass(frozen=True, slots=True)
class ForgetCold(Event[int]):
    """Unregister cold copies. Reply: the number of blocks dropped.

    Hot blocks only lose their copy. Cold blocks are dropped as EVICTED with their descendants, or
    alone as CHECKSUM if `is_corrupt`. `DropCold` follows only for the descendants. Unknown handles
    are ignored. `is_displaced` means that the disk is full; see `DISPLACED`.
    """

    handles: Sequence[int]
    is_corrupt: bool = False
    is_displaced: bool = False


@dataclass(frozen=True, slots=True)
class ListInUse(Event[list[int]]):
    """List the copies of blocks that are pinned, leased, or had a hit since `since_ms`.

    The most recently used come first, and each block after its prefix. Only `handles` are examined,
    or else the blocks in the arena. A `since_ms` of None means now.
    """

    since_ms: int | None
    handles: Sequence[int] | None = None
    blocks_max: int = 262_144


@dataclass(frozen=True, slots=True)
class ListUnpinnedCopies(Event[list[int]]):
    """List the copies of blocks that are neither pinned nor ancestors of a pinned one."""

    blocks_max: int


@dataclass(frozen=True, slots=True)
class MarkInUse(Event[list[tuple[NamespaceId, bytes, int]]]):
    """Count a hit for copies that were in use before a restart. Reply: (namespace, key, bytes)."""

    handles: Sequence[int]


class Recodable(NamedTuple):
    """A raw block to encode, held until `CommitRecode` or `AbortRecode` of its `id`."""

    id: int
    namespace: NamespaceId
    key: bytes
    group: int
    extents: tuple[Extent, ...]


class RecodedPart(NamedTuple):
    """An encoded part: bytes of each frame, and their CRC-32C, 4 little-endian bytes each."""

    frame_sizes: tuple[int, ...]
    frame_crc32c: bytes


@dataclass(frozen=True, slots=True)
class BeginRecode(Event[tuple[Recodable, ...]]):
    """Open reads of the next eviction victims that are raw and unread.

    Returns at most `blocks_max` blocks and `bytes_max` arena bytes, but at least one block. Does
    not count as an access. With `idle_ms`, takes blocks from the less recently used half instead,
    if they have been unused for that long. With `new_ms` too, it takes all such blocks, and before
    them those that have had no hit in the `new_ms` since their store.
    """

    namespaces: Collection[NamespaceId]
    bytes_max: int
    blocks_max: int
    idle_ms: int = 0
    new_ms: int | None = None


@dataclass(frozen=True, slots=True)
class StageRecode(Event["tuple[Extent, ...] | None"]):
    """Reserve memory for the encoded parts; allowed once per recode.

    None if the block was dropped, changed or is being read, or no memory is free; abort it then.
    """

    id: int
    parts: Sequence[RecodedPart]
    codec: int


@dataclass(frozen=True, slots=True)
class CommitRecode(Event[bool]):
    """Switch the block to its encoded parts. Reply: whether the switch took place."""

    id: int


@dataclass(frozen=True, slots=True)
class AbortRecode(Event[None]):
    """Cancel a recode; `is_futile` excludes the block from future recodes."""

    id: int
    is_futile: bool = False
