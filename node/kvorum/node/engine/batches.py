"""The events of batches: one event, and one grant, for many parts.

They say what `BeginRead` and `BeginWrite` say, for whoever moves hundreds of parts at once: the
bulk plane. A batch is one event, so all its items are used at the same time and a block that the
batch itself would have to evict is answered as full. See `events`, which exports these names too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvorum.core.errors import KvorumError
from kvorum.node.engine.cold import Cold
from kvorum.node.engine.event import Event
from kvorum.node.engine.values import Condition, Miss, NamespaceId, WriteItem, WriteReply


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
