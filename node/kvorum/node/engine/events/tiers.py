"""The events of the cold tier: blocks with a copy outside the arena.

A visible block is *hot* (its bytes lie in the arena), *hot with a cold copy*, or *cold*: only the
copy is left, the block is still visible, lookups count it as present, and a read of it answers
`Cold` until it was promoted. The engine knows a copy by its *handle*, a number that the tier
chose; what it stands for is the tier's business.

    hot ──SetCold──▶ hot with copy ──evicted──▶ cold ──Begin/CommitPromote──▶ hot with copy
     ▲                     │                      │
     └─────ForgetCold──────┘                      └──ForgetCold──▶ gone (EVICTED or CHECKSUM)

See `events`, which exports these names too.

The events of the warm tier: blocks whose parts are encoded in the arena, to take less of it.

The engine chooses what is encoded next and hands out memory; its driver encodes. The block stays
what it was: group, times and digest are of what its writer stored, so replicas still agree, and a
reader decodes by the part's codec. Whoever reads the block while it is encoded keeps it as it is.

    BeginRecode ──▶ Recodable ──StageRecode──▶ extents ──CommitRecode──▶ encoded
                        └───────────────AbortRecode──────────────▶ as it was
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Any, NamedTuple

from kvorum.node.engine.events.base import Event, Extent, NamespaceId, ReplicaBlock


class Cold(NamedTuple):
    """Answer to a read: the part's block is cold. Promote it, then ask again."""

    key: bytes
    part: int


class Demotion(NamedTuple):
    """A block that should get a cold copy, and where its parts lie."""

    block: ReplicaBlock
    extents: tuple[Extent, ...]


class DemotionBatch(NamedTuple):
    """Blocks to copy, held until `EndRead(grant_id)`; `grant_id` is 0 if there is none."""

    grant_id: int
    blocks: tuple[Demotion, ...]


@dataclass(frozen=True, slots=True)
class Demotable(Event[DemotionBatch]):
    """Which blocks should be copied to the cold tier next?

    Those that the eviction policy would let go first and that have no copy yet, each after those
    that it continues, of `bytes_max`
    bytes in the arena at most (but at least one block) and `blocks_max` in number. It counts as
    no use of them.

    Raises:
        OverloadedError: too many reads are open.
    """

    bytes_max: int
    blocks_max: int = 1_024


@dataclass(frozen=True, slots=True)
class SetCold(Event[bool]):
    """A copy of a block was written durably. Eviction only frees its arena bytes from now on.

    Reply: whether the engine took it. It does not if the block is gone, has another group, or has
    another copy than `replaces` names: the tier must drop this copy then. A tier that moves a
    copy names its old handle in `replaces`; no `DropCold` follows for that.
    """

    namespace: NamespaceId
    key: bytes
    group: int
    handle: int
    replaces: int = 0


@dataclass(frozen=True, slots=True)
class PromoteGrant:
    """Leave to fill the parts of a cold block until `CommitPromote` or `AbortPromote`."""

    id: int
    handle: int
    block: ReplicaBlock
    extents: tuple[Extent, ...]


@dataclass(frozen=True, slots=True)
class BeginPromote(Event["PromoteGrant | None"]):
    """Somebody wants a cold block's bytes. None if the block is not cold: gone, or hot again.

    Only one promotion of a block runs at a time: while one is open the answer is None too.

    Raises:
        NamespaceNotFoundError: there is no such namespace.
        KvorumError: there is no room, as for a write.
    """

    namespace: NamespaceId
    key: bytes


@dataclass(frozen=True, slots=True)
class CommitPromote(Event[bool]):
    """All bytes of a cold block are in the arena and match. Reply: whether it is hot now.

    It is not if the block went, or was replaced, meanwhile; its memory came back then.

    Raises:
        InternalError: no such grant is open.
    """

    grant_id: int


@dataclass(frozen=True, slots=True)
class AbortPromote(Event[None]):
    """The copy could not be read; the block stays cold. If it is corrupt, `ForgetCold` it.

    Raises:
        InternalError: no such grant is open.
    """

    grant_id: int


@dataclass(frozen=True, slots=True)
class RestoreCold(Event[bool]):
    """The tier found a block at its start. Reply: whether the engine took it, cold.

    It does not if the namespace is unknown or has another fingerprint, the block is stored
    already, or it was deleted or has expired: the tier must drop the copy then.

    Raises:
        InvalidArgumentError: the block is none of its namespace.
        OverloadedError: what describes the blocks has no more room.
    """

    block: ReplicaBlock
    handle: int


class ColdRows(NamedTuple):
    """Blocks of one namespace that the tier found at its start, in columns of equal length.

    Attributes:
        namespace: of all of them.
        fingerprint_digest: of all of them.
        created: of all of them, as in `ReplicaBlock`.
        keys: one name each.
        parents: the key before each.
        indexes: position of each in its chain.
        slots: slot of each.
        groups: group of each.
        clocks: hybrid time of the store of each.
        stored_ms: when each was stored.
        overwrites: whether each replaced another group.
        frame_sizes: of each, the frame sizes of each part; blocks of one shape share one object.
        frame_crc32c: of each, the checksums of each part, packed.
        codecs: of each, the codec of each part.
        handles: of the copies.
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

    def selected(self, wanted: Sequence[bool]) -> ColdRows:
        """Return those of the blocks that `wanted` is true for."""
        columns: list[list[Any]] = [list(compress(column, wanted)) for column in self[3:]]
        return ColdRows(self.namespace, self.fingerprint_digest, self.created, *columns)

    def block(self, position: int) -> ReplicaBlock:
        """Return one of the blocks by itself."""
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
        )


@dataclass(frozen=True, slots=True)
class RestoreColdBatch(Event[list[bool]]):
    """As `RestoreCold`, for many blocks at once. One answer for each; it raises nothing.

    A block that is none of its namespace, or for which there is no room, is not taken. Of two
    with one key the later one is.
    """

    rows: ColdRows


@dataclass(frozen=True, slots=True)
class ForgetCold(Event[int]):
    """Copies are gone. Hot blocks just lose theirs; cold ones go.

    They go as EVICTED with all that continue them, or alone as CHECKSUM if the copies turned out
    corrupt. No `DropCold` follows for these handles; those of blocks that go with them do get one.
    Unknown handles are left alone. Reply: blocks that went.
    """

    handles: Sequence[int]
    is_corrupt: bool = False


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
    """Which blocks of these namespaces should be encoded next?

    Those that the eviction policy would let go first, that are raw, that nobody reads and that
    have no cold copy (which is of the bytes as they are), of `bytes_max` bytes in the arena at most
    but at least one, and `blocks_max` in number. It counts as no use of them.

    Raises:
        OverloadedError: too many reads are open.
    """

    namespaces: Collection[NamespaceId]
    bytes_max: int
    blocks_max: int


@dataclass(frozen=True, slots=True)
class StageRecode(Event["tuple[Extent, ...] | None"]):
    """A block was encoded: where do its parts go? None if it went, changed, or is read.

    None, too, if there is no room. `AbortRecode` it then.

    Raises:
        InternalError: no such encoding is open, or it has memory already.
    """

    id: int
    parts: Sequence[RecodedPart]
    codec: int


@dataclass(frozen=True, slots=True)
class CommitRecode(Event[bool]):
    """The encoded parts are in their extents. Reply: whether the block has them now.

    Raises:
        InternalError: no such encoding is open.
    """

    id: int


@dataclass(frozen=True, slots=True)
class AbortRecode(Event[None]):
    """A block stays as it is; with `is_futile` it is not asked for again.

    Raises:
        InternalError: no such encoding is open.
    """

    id: int
    is_futile: bool = False
