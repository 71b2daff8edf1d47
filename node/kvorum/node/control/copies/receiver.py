"""The receiving side of a copy between nodes: stores the entries of a stream.

Entries arrive in order, each followed by its payload. An entry that cannot be stored is rejected
and its payload skipped. Entries that are uncommitted when the stream ends are aborted, and the
sender resends them. The payload of a *pulled* entry does not pass through this process.

Independent entries of one message go to the engine as a batch. One round trip per entry would
exceed the sender's timeout on a busy machine.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import (
    ChecksumError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.validation import check_count, check_range
from kvorum.node.control.blocks.put_stream import PartWriter, check_next
from kvorum.node.control.cluster.peer_calls import PeerBulk
from kvorum.node.control.copies.encoder import LOST
from kvorum.node.control.rpc.proto_conversion import check_payload, check_replica
from kvorum.node.engine.events.base import Extent, Miss, NamespaceId, Outcome, ReplicaBlock
from kvorum.node.engine.events.blocks import (
    AbortReplica,
    ApplyTombstone,
    BeginReplicas,
    CommitReplicas,
    DropOverwritten,
    ReplicaGrant,
)
from kvorum.node.ipc.messages import PullReplicas, SyncDeletes
from kvorum.node.runtime.driver import EngineClient
from kvorum.v1 import replication_pb2
from kvorum.v1.frames import Frame

_LOG: Final = logging.getLogger(__name__)
_Reply: TypeAlias = "ReplicaGrant | Outcome | KvorumError"
_AGE_MS_MAX: Final = 2**62
_CODING: Final = "kvorum.node.control.copies.wire_codec"


@dataclass(frozen=True, slots=True)
class WireEncoding:
    """How a part is compressed on the wire.

    Attributes:
        sizes: wire size of each frame; equal to the raw size if the frame is not compressed.
        expand: see `wire_codec.Expand`.
    """

    sizes: Sequence[int]
    expand: Callable[[memoryview, memoryview, int], Awaitable[None]]


class CompressedPartWriter:
    """Like `PartWriter`, but decompresses each frame once its last byte has arrived.

    Decompression takes at most about 3 ms. Only the event loop writes to the arena, so that nothing
    does after the stream is aborted.
    """

    def __init__(
        self,
        view: memoryview,
        frame_sizes: Sequence[int],
        frame_crc32c: Sequence[int],
        encoding: WireEncoding,
    ) -> None:
        self.written = 0
        self._view = view
        self._frame_sizes = frame_sizes
        self._frame_crc32c = frame_crc32c
        self._sums = FrameSums(frame_sizes)
        self._encoding = encoding
        self._size = sum(encoding.sizes)
        self._frame = 0
        self._filled = 0
        self._held = bytearray()

    async def write(self, offset: int, data: memoryview) -> None:
        """Receive the next chunk and decompress the frames that it completes.

        Raises:
            InvalidArgumentError: the offset is out of order.
            TooLargeError: the chunk exceeds the declared size.
            ChecksumError: a frame cannot be decompressed or has the wrong CRC-32C.
        """
        check_next(self.written, offset, data.nbytes, self._size)
        self.written += data.nbytes
        while data.nbytes:
            left = self._encoding.sizes[self._frame] - len(self._held)
            piece, data = data[:left], data[left:]
            if piece.nbytes < left:
                self._held += piece
            elif self._held:
                self._held += piece
                await self._end_frame(memoryview(self._held))
                self._held = bytearray()
            else:
                await self._end_frame(piece)

    async def _end_frame(self, data: memoryview) -> None:
        size = self._frame_sizes[self._frame]
        target = self._view[self._filled : self._filled + size]
        if data.nbytes == size:
            target[:] = data
        else:
            await self._encoding.expand(data, target, self._frame_crc32c[self._frame])
        self._sums.update(target)
        self._sums.verify(self._frame_crc32c)
        self._filled += size
        self._frame += 1


@dataclass(slots=True)
class _Entry:
    """An entry being received.

    Attributes:
        left: payload bytes still expected.
        happened_ms: time of the original store or delete, on this node's clock.
        grant_id: the engine's write grant; None if the payload is skipped.
        parts: one writer per part; empty if the payload is skipped.
    """

    sequence: int
    left: int
    happened_ms: int
    grant_id: int | None = None
    parts: list[PartWriter | CompressedPartWriter] = field(default_factory=list)


class ReplicaStream:
    """Receives one `Replicate` stream.

    Attributes:
        acknowledged: all entries up to this sequence number are stored or rejected.

    Args:
        driver: stores the entries.
        quiet: log no warning about rejected entries.
        peer: the sender's bulk plane, for pulled entries.
    """

    def __init__(
        self, driver: EngineClient, *, quiet: bool = False, peer: PeerBulk | None = None
    ) -> None:
        self._peer = peer
        self.acknowledged = 0
        self._rejected: list[int] = []
        self._has_rejected = quiet
        self._driver = driver
        self._begun = 0
        self._entry: _Entry | None = None
        self._prepared: dict[int, _Reply] = {}
        self._runs: dict[int, list[bytes]] = {}  # the current message's; see `fold_tombstones`
        self._complete: list[_Entry] = []
        self._has_deleted = False
        self._has_expanded = False
        self._coding: Any = None

    @property
    def behind_since_ms(self) -> int | None:
        """Origin time of the partly received entry, or None."""
        return None if self._entry is None else self._entry.happened_ms

    async def receive(self, frame: Frame[replication_pb2.ReplicateRequest]) -> None:
        """Process one message of entry headers and payload chunks.

        Raises:
            InvalidArgumentError: the message is malformed, so the stream cannot continue.
            TooLargeError: it has more than 1 MiB of payload, or too many entries or chunks.
        """
        head = frame.head
        check_count(head.entries, limits.BATCH_ITEMS_MAX, "entries", low=0)
        check_count(head.chunks, limits.BATCH_ITEMS_MAX, "chunks", low=0)
        check_payload(frame.payload.nbytes, [chunk.length for chunk in head.chunks])
        entries, self._runs = fold_tombstones(head.entries)
        start = 0
        for chunk in head.chunks:
            while entries and entries[0].sequence <= chunk.sequence:
                await self._begin_first(entries)
            end = start + chunk.length
            await self._write(chunk, frame.payload[start:end])
            start = end
            if self._has_expanded:  # yield to the loop: a message may expand a hundredfold
                self._has_expanded = False
                await asyncio.sleep(0)
        while entries:
            await self._begin_first(entries)
        await self._commit()
        if self._has_deleted:  # deletes must be durable before they are acknowledged
            await self._driver.apply(SyncDeletes())
            self._has_deleted = False

    def abort(self) -> None:
        """Release the memory of all uncommitted entries."""
        for entry in (self._entry, *self._complete):
            if entry is not None:
                self._abort_entry(entry)
        for reply in self._prepared.values():
            if isinstance(reply, ReplicaGrant):
                self._driver.post(AbortReplica(reply.id))
        self._entry = None
        self._complete.clear()
        self._prepared.clear()

    def pop_rejected(self) -> list[int]:
        """Remove and return the rejected entries that are now acknowledged.

        A rejection must be reported together with its acknowledgement. The sender would ignore an
        earlier one, consider the block stored and possibly drop its own copy.
        """
        refused = [sequence for sequence in self._rejected if sequence <= self.acknowledged]
        self._rejected = [sequence for sequence in self._rejected if sequence > self.acknowledged]
        return refused

    async def _begin_first(self, entries: deque[replication_pb2.ReplicateEntry]) -> None:
        """Start the next entry, first preparing its whole batch if it begins one."""
        if entries[0].sequence not in self._prepared:
            await self._commit()  # the batch may depend on earlier entries
            await self._prepare(independent_prefix(entries))
        self._begin(entries.popleft())

    async def _prepare(self, run: Sequence[replication_pb2.ReplicateEntry]) -> None:
        """Allocate memory for a batch of blocks, or else pull it, or apply its tombstones."""
        if self._coding is None and any(part.wire_sizes for one in run for part in one.parts):
            # Slow to import, and needed only on nodes that receive compressed blocks.
            self._coding = await asyncio.to_thread(importlib.import_module, _CODING)
        removals: dict[int, ApplyTombstone | DropOverwritten] = {}
        blocks: dict[int, ReplicaBlock] = {}
        for message in run:
            try:
                check_replica(message)
            except KvorumError as error:
                self._prepared[message.sequence] = error
                continue
            if message.tombstone or message.invalidation:
                removals[message.sequence] = self._removal(message)
                self._has_deleted |= message.tombstone
            else:
                blocks[message.sequence] = self._block(message)
        errors = await self._driver.apply_all(list(removals.values()))
        for sequence, refusal in zip(removals, errors, strict=True):
            self._prepared[sequence] = refusal or Outcome.STORED
        if not blocks:
            return
        if _is_pulled(run[0]):
            replies = await self._pull(list(blocks.values()))
        else:
            replies = await self._driver.apply(BeginReplicas(list(blocks.values())))
        self._prepared.update(zip(blocks, replies, strict=True))

    async def _pull(self, blocks: Sequence[ReplicaBlock]) -> list[_Reply]:
        """Have the data process store blocks. After a failure the sender includes the payload."""
        source = None if self._peer is None else self._peer.pull_source()
        if self._peer is None or source is None:
            raise UnavailableError("cannot pull from the sender", field="entries.pulled")
        try:
            with self._peer.pulling():
                replies = await self._driver.apply(PullReplicas(source, tuple(blocks)))
        except KvorumError as error:
            if await self._peer.has_restarted(source):  # it does not know the earlier session
                return await self._pull(blocks)
            _LOG.warning("replica pull failed: peer=%s: %s", source.node, error)
            self._peer.pause_pulls()
            raise UnavailableError(f"pull failed: {error}", field="entries.pulled") from error
        return [_missed(reply) if isinstance(reply, Miss) else reply for reply in replies]

    def _begin(self, message: replication_pb2.ReplicateEntry) -> None:
        if self._entry is not None or self._sequences(message.sequence).start <= self._begun:
            raise InvalidArgumentError(
                f"entry {message.sequence} is out of order after entry {self._begun}",
                field="entries.sequence",
                hint="sequence numbers must increase, and each entry must follow the previous "
                "payload",
            )
        self._begun = message.sequence
        parts = () if message.pulled else message.parts
        size = sum(sum(part.wire_sizes or part.frame_sizes) for part in parts)
        happened_ms = self._happened_ms(message)
        self._entry = entry = _Entry(message.sequence, size, happened_ms)
        try:
            self._admit(entry, self._prepared.pop(message.sequence), message)
        except UnavailableError:
            raise  # not specific to this entry
        except KvorumError as error:
            self._reject(entry, error)
        if not entry.left:
            self._end(entry)

    def _admit(self, entry: _Entry, reply: _Reply, message: replication_pb2.ReplicateEntry) -> None:
        if isinstance(reply, KvorumError):
            raise reply
        if isinstance(reply, ReplicaGrant):
            entry.grant_id = reply.id
            entry.parts = [
                self._writer(message, part, extent)
                for part, extent in zip(message.parts, reply.extents, strict=True)
            ]

    def _writer(
        self,
        message: replication_pb2.ReplicateEntry,
        part: replication_pb2.ReplicatePart,
        extent: Extent,
    ) -> PartWriter | CompressedPartWriter:
        """Return the writer for a part."""
        whole = self._driver.view(extent), extent.frame_sizes, extent.frame_crc32c
        if not part.wire_sizes:
            return PartWriter(*whole)
        fingerprint = self._driver.namespace(
            NamespaceId(message.tenant, message.namespace)
        ).fingerprint
        expand = self._coding.expander(part.wire_codec, fingerprint, self._driver.offloader)
        return CompressedPartWriter(*whole, WireEncoding(tuple(part.wire_sizes), expand))

    def _removal(self, message: replication_pb2.ReplicateEntry) -> ApplyTombstone | DropOverwritten:
        namespace, block = NamespaceId(message.tenant, message.namespace), message.block
        if message.tombstone:
            keys = tuple(self._runs[message.sequence])
            return ApplyTombstone(namespace, keys, block.slot, message.clock)
        return DropOverwritten(namespace, block.key, block.slot, message.clock)

    def _block(self, message: replication_pb2.ReplicateEntry) -> ReplicaBlock:
        return ReplicaBlock(
            namespace=NamespaceId(message.tenant, message.namespace),
            fingerprint_digest=message.fingerprint_digest,
            key=message.block.key,
            parent=message.parent,
            index=message.index,
            slot=message.block.slot,
            group=message.group,
            clock=message.clock,
            stored_ms=self._happened_ms(message),
            overwrite=message.overwrite,
            frame_sizes=tuple(tuple(part.frame_sizes) for part in message.parts),
            frame_crc32c=tuple(tuple(part.frame_crc32c) for part in message.parts),
            codecs=tuple(part.codec for part in message.parts),
            created=message.created,
            sender_lag_ms=message.lag_ms if message.HasField("lag_ms") else None,
            owner=message.owner,
        )

    def _happened_ms(self, message: replication_pb2.ReplicateEntry) -> int:
        return max(self._driver.clock.now_ms() - min(message.age_ms, _AGE_MS_MAX), 0)

    async def _write(self, chunk: replication_pb2.ReplicateChunk, data: memoryview) -> None:
        entry = self._entry
        if entry is None or chunk.sequence != entry.sequence or data.nbytes > entry.left:
            raise InvalidArgumentError(
                f"unexpected chunk of {data.nbytes} bytes for entry {chunk.sequence}",
                field="chunks.sequence",
                hint="a chunk must belong to the current entry and fit its declared size",
            )
        entry.left -= data.nbytes
        if entry.grant_id is not None:
            try:
                check_range(chunk.part, 0, len(entry.parts) - 1, "chunks.part")
                part = entry.parts[chunk.part]
                if isinstance(part, CompressedPartWriter):
                    self._has_expanded = True
                    await part.write(chunk.offset, data)
                else:
                    part.write(chunk.offset, data)
            except KvorumError as error:
                self._reject(entry, error)
        if not entry.left:
            self._end(entry)

    def _end(self, entry: _Entry) -> None:
        """Mark the entry as fully received."""
        self._complete.append(entry)
        self._entry = None

    async def _commit(self) -> None:
        """Commit and acknowledge the fully received entries, in order."""
        done, self._complete = self._complete, []
        # No part accepts more than its size, so all parts are complete. The engine owns them from
        # here on, so a cancellation must not abort them.
        granted = [entry for entry in done if entry.grant_id is not None]
        grant_ids = [entry.grant_id for entry in granted if entry.grant_id is not None]
        try:
            outcomes = await self._driver.apply(CommitReplicas(grant_ids)) if grant_ids else []
        except OverloadedError:
            self._complete = done  # the commit was not sent
            raise
        for entry, outcome in zip(granted, outcomes, strict=True):
            entry.grant_id = None
            if isinstance(outcome, KvorumError):
                self._reject(entry, outcome)
        if done:
            self.acknowledged = done[-1].sequence

    def _reject(self, entry: _Entry, error: KvorumError) -> None:
        # An overloaded node rejects many entries. The sender counts them; one warning gives the
        # reason.
        level = logging.DEBUG if self._has_rejected else logging.WARNING
        self._has_rejected = True
        _LOG.log(level, "replica rejected: sequence=%d: %s", entry.sequence, error)
        self._rejected += self._sequences(entry.sequence)
        self._abort_entry(entry, is_corrupt=isinstance(error, ChecksumError))

    def _sequences(self, last: int) -> range:
        """Return the sequence numbers for which an entry stands."""
        count = len(self._runs[last]) if last in self._runs else 1
        return range(last - count + 1, last + 1)

    def _abort_entry(self, entry: _Entry, *, is_corrupt: bool = False) -> None:
        if entry.grant_id is not None:
            self._driver.post(AbortReplica(entry.grant_id, is_corrupt))
        entry.grant_id = None
        entry.parts = []


def _is_pulled(entry: replication_pb2.ReplicateEntry) -> bool:
    return entry.pulled and not (entry.tombstone or entry.invalidation)


def _missed(reason: Miss) -> _Reply:
    """Reject a block that the sender lost before it was pulled; skip one that is obsolete."""
    if reason in LOST:
        return KvorumError(f"the sender no longer has this version: {reason.name.lower()}")
    return Outcome.ALREADY_STORED


def fold_tombstones(
    entries: Iterable[replication_pb2.ReplicateEntry],
) -> tuple[deque[replication_pb2.ReplicateEntry], dict[int, list[bytes]]]:
    """Let the last tombstone of each run stand for all. Also return their keys, by its number."""
    kept = deque[replication_pb2.ReplicateEntry]()
    runs: dict[int, list[bytes]] = {}
    previous: tuple[object, ...] = ()
    for entry in entries:
        if not entry.tombstone:
            previous = ()
            kept.append(entry)
            continue
        sequence, block = entry.sequence, entry.block
        run = entry.tenant, entry.namespace, block.slot, entry.clock
        keys = []
        if run == previous and kept[-1].sequence == sequence - 1:
            keys = runs.pop(kept.pop().sequence)
        keys.append(block.key)
        runs[sequence] = keys
        kept.append(entry)
        previous = () if entry.parts else run  # that is invalid, and must be rejected
    return kept, runs


def independent_prefix(
    entries: Iterable[replication_pb2.ReplicateEntry],
) -> list[replication_pb2.ReplicateEntry]:
    """Return the longest prefix of independent entries: distinct blocks, or removals."""
    run: list[replication_pb2.ReplicateEntry] = []
    keys = set[bytes]()
    for entry in entries:
        if run and (entry.tombstone != run[0].tombstone or entry.sequence <= run[-1].sequence):
            break
        if run and _is_pulled(entry) != _is_pulled(run[0]):
            break
        if not entry.tombstone and entry.block.key in keys:
            break
        keys.add(entry.block.key)
        run.append(entry)
    return run
