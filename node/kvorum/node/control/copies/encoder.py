"""The sending side of a copy between nodes: turns blocks into the messages of a stream.

Blocks are read from the arena when they are sent. A block that is gone by then is skipped, and
counted as lost if the peer should have received it. An invalidation takes the place of such an
overwrite. Of a large block only the description is sent, if the peer can *pull* the payload from
this node's data process.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.checksum import verify
from kvorum.core.errors import ChecksumError, KvorumError, OverloadedError
from kvorum.node.control.blocks.frame_packer import FRAME_HEAD_BYTES, FramePacker
from kvorum.node.control.cluster.compression import Coded, Compressor, CompressPart
from kvorum.node.engine.events.base import (
    Miss,
    NamespaceId,
    ReplicaBlock,
    Replicate,
    ReplicateTombstone,
)
from kvorum.node.engine.events.blocks import (
    Corrupt,
    DescribeReplicas,
    DropOverwritten,
    EndReads,
    Snapshot,
)
from kvorum.node.engine.replication_queue import QueueEntry
from kvorum.node.ipc.messages import TakeSnapshots
from kvorum.node.runtime.driver import EngineClient
from kvorum.v1 import common_pb2, replication_pb2
from kvorum.v1.frames import Frame

Write: TypeAlias = "Callable[[Frame[replication_pb2.ReplicateRequest]], Awaitable[None]]"
LOST: Final = frozenset({Miss.EVICTED, Miss.CHECKSUM, Miss.OFFLOADED})
"""Miss reasons for which the peer should have received the block."""
_ENTRY_HEAD_BYTES: Final = limits.FRAME_BYTES // limits.BATCH_ITEMS_MAX
"""More than an entry needs, so that a message also keeps to the limit on their number."""
_NOTHING: Final = memoryview(b"")
_DELETED: Final = NamespaceId("", "")
PULLED_BYTES_MIN: Final = 32 << 10
"""Smaller blocks travel in the stream, which saves a round trip."""
_BATCH_ENTRIES: Final = 64
_BATCH_BYTES: Final = 4 << 20


@dataclass(slots=True)
class TrafficStats:
    """Traffic sent to one peer.

    Attributes:
        payload_bytes: before compression.
        wire_bytes: after compression, by namespace.
        compressing_s: time spent waiting for compression.
        offered_bytes: the payload that was offered for compression in that time.
        writing_s: time spent waiting for the network and the peer.
    """

    payload_bytes: int = 0
    wire_bytes: Counter[NamespaceId] = field(default_factory=Counter)
    compressing_s: float = 0.0
    offered_bytes: int = 0
    writing_s: float = 0.0


class ReplicationEncoder:
    """Encodes queue entries into frames for one connection.

    Attributes:
        compressor: None to send blocks uncompressed.
        may_pull: whether the peer pulls large uncompressed blocks.
        pulled_bytes: their payload, for the caller to reset.
        may_invalidate: whether the peer applies invalidations: a replica does, a fill does not.
        keeps_owners: whether the peer does. If not, it could not erase a block that has one.

    Args:
        driver: reads blocks.
        write: sends a frame; the payload is no longer needed when it returns.
        on_lost: called for each block that was evicted or corrupted before it was sent.
        traffic: updated with the bytes sent.
        current_ms: returns the time up to which this node has applied all deletes; 0 if unknown.
        follows: whether that applies to a slot.
    """

    def __init__(
        self,
        driver: EngineClient,
        write: Write,
        on_lost: Callable[[], None],
        traffic: TrafficStats,
        *,
        current_ms: Callable[[], int] = lambda: 0,
        follows: Callable[[int], bool] = lambda _: True,
    ) -> None:
        self.compressor: Compressor | None = None
        self.may_pull = False
        self.may_invalidate = False
        self.keeps_owners = True
        self.pulled_bytes = 0
        self._current_ms = current_ms
        self._follows = follows
        self._opened_current_ms = 0
        self._driver = driver
        self._write = write
        self._on_lost = on_lost
        self._traffic = traffic
        self._frame = FramePacker(replication_pb2.ReplicateRequest())
        self._reading: set[int] = set()
        self._opened: dict[int, Snapshot | ReplicaBlock | Miss] = {}
        self._coded: dict[int, Coded] = {}
        self._packed: list[int] = []

    async def open(self, entries: Sequence[QueueEntry]) -> None:
        """Open the blocks of `entries` in one batch. `send` opens any that failed."""
        effects = {one.sequence: one.effect for one in entries if isinstance(one.effect, Replicate)}
        if not self._opened:  # a later value may be due to a delete of a block that is open
            self._opened_current_ms = self._current_ms()
        if self.may_pull and self.compressor is None:
            large = [at for at, one in effects.items() if one.size_bytes >= PULLED_BYTES_MIN]
            await self._describe({at: effects.pop(at) for at in large})
        by_namespace = defaultdict[NamespaceId, dict[int, bytes]](dict)
        for sequence, effect in effects.items():
            by_namespace[effect.namespace][sequence] = effect.key
        events = [
            TakeSnapshots(namespace, list(keys.values()), for_peer=True)
            for namespace, keys in by_namespace.items()
        ]
        replies = await self._driver.apply_all(events)
        for keys, reply in zip(by_namespace.values(), replies, strict=True):
            if not isinstance(reply, KvorumError):
                self._opened.update(zip(keys, reply, strict=True))
                self._reading.update([one.grant_id for one in reply if isinstance(one, Snapshot)])
        if self.compressor is not None:
            opened = {at: self._opened.get(at) for at in effects}
            found = {at: one for at, one in opened.items() if isinstance(one, Snapshot)}
            self._traffic.offered_bytes += sum([effects[at].size_bytes for at in found])
            started_s = time.monotonic()
            try:
                coded = await self.compressor.compress(self._driver, found, _load_codec)
                self._coded.update(coded)
            finally:  # also if compression timed the stream out, so that the next one can skip it
                self._traffic.compressing_s += time.monotonic() - started_s

    async def _describe(self, effects: Mapping[int, Replicate]) -> None:
        """Open blocks that the peer pulls, by sequence number. They need no read here."""
        if not effects:
            return
        names = [(effect.namespace, effect.key) for effect in effects.values()]
        blocks, misses = await self._driver.apply(DescribeReplicas(names))
        found = iter(blocks)
        for position, sequence in enumerate(effects):
            self._opened[sequence] = misses[position] if position in misses else next(found)

    async def send(self, entry: QueueEntry) -> bool:
        """Send one entry; return False if it was skipped."""
        effect = entry.effect
        if isinstance(effect, ReplicateTombstone):
            await self._send_removals(entry, effect, effect.keys)
            return True
        if isinstance(effect, DropOverwritten):
            return await self._send_invalidation(entry, effect)
        found = await self._read(entry)
        if isinstance(found, Miss):
            if found in LOST:
                self._on_lost()
            if effect.overwrite:
                return await self._send_invalidation(entry, DropOverwritten.of(effect))
            return False
        block = found.block if isinstance(found, Snapshot) else found
        if block.owner and not self.keeps_owners:
            return False
        if isinstance(found, Snapshot):
            await self._send_block(entry.sequence, found)
        else:
            await self._send_description(entry.sequence, found)
        return True

    async def flush(self) -> None:
        """Send the current frame and close the reads that it completes."""
        frame, self._frame = self._frame, FramePacker(replication_pb2.ReplicateRequest())
        if not frame.empty:
            started_s = time.monotonic()
            await self._write(frame.frame())
            self._traffic.writing_s += time.monotonic() - started_s
        self._close_reads(self._packed)
        self._packed.clear()

    def close(self) -> None:
        """Close all open reads."""
        self._close_reads(self._reading)

    async def _read(self, entry: QueueEntry) -> Snapshot | ReplicaBlock | Miss:
        """Return the entry's verified block, only its description if it is pulled, or a miss."""
        for _ in range(2):  # a corrupt block may have an intact copy in the cold tier
            if entry.sequence not in self._opened:
                await self.open((entry,))
            if entry.sequence not in self._opened:
                raise OverloadedError(
                    "too many open reads to replicate the block", field="engine.open_reads_max"
                )
            snapshot = self._opened.pop(entry.sequence)
            if not isinstance(snapshot, Snapshot):
                return snapshot
            if self._is_pulled(entry.sequence, snapshot):  # it did not compress
                self._close_reads([snapshot.grant_id])
                return snapshot.block
            if await self._verify(snapshot):
                return snapshot
            self._coded.pop(entry.sequence, None)
        return Miss.CHECKSUM

    def _is_pulled(self, sequence: int, snapshot: Snapshot) -> bool:
        """If the peer then finds the block corrupt, it stops pulling, and `_verify` runs."""
        is_large = sum([extent.size for extent in snapshot.extents]) >= PULLED_BYTES_MIN
        return self.may_pull and is_large and sequence not in self._coded

    async def _verify(self, snapshot: Snapshot) -> bool:
        """Verify a block's checksums and report corruption to the engine."""
        offloader = self._driver.offloader
        try:
            for extent in snapshot.extents:
                part = self._driver.view(extent), extent.frame_sizes, extent.frame_crc32c
                if offloader is None or not await asyncio.to_thread(offloader.is_intact, *part):
                    verify(*part)
        except ChecksumError:
            self._driver.post(Corrupt(snapshot.grant_id))
            self._close_reads([snapshot.grant_id])
            return False
        return True

    def _close_reads(self, grant_ids: Collection[int]) -> None:
        if grant_ids:
            event = EndReads(list(grant_ids))
            self._reading.difference_update(event.grant_ids)
            self._driver.post(event)

    async def _send_description(self, sequence: int, block: ReplicaBlock) -> None:
        message = self._message(sequence, block)
        message.pulled = True
        await self._begin(message, sum(map(len, block.frame_sizes)))
        size = sum(map(sum, block.frame_sizes))
        self.pulled_bytes += size
        self._count_sent(block.namespace, size, size)

    async def _send_block(self, sequence: int, snapshot: Snapshot) -> None:
        message = self._message(sequence, snapshot.block)
        coded = self._coded.pop(sequence, (None,) * len(snapshot.extents))
        for part, compressed in zip(message.parts, coded, strict=True):
            if compressed is not None:
                part.wire_codec = replication_pb2.WireCodec.ValueType(compressed.codec)
                part.wire_sizes.extend(compressed.sizes)
        frames = sum(len(part.frame_sizes) + len(part.wire_sizes) for part in message.parts)
        await self._begin(message, frames)
        for number, (extent, compressed) in enumerate(zip(snapshot.extents, coded, strict=True)):
            data = self._driver.view(extent) if compressed is None else memoryview(compressed.data)
            await self._send_part(sequence, number, data)
            self._count_sent(snapshot.block.namespace, extent.size, data.nbytes)
        self._packed.append(snapshot.grant_id)

    def _message(self, sequence: int, block: ReplicaBlock) -> replication_pb2.ReplicateEntry:
        message = replication_pb2.ReplicateEntry(
            sequence=sequence,
            tenant=block.namespace.tenant,
            namespace=block.namespace.name,
            fingerprint_digest=block.fingerprint_digest,
            block=common_pb2.BlockRef(key=block.key, slot=block.slot),
            parent=block.parent,
            index=block.index,
            group=block.group,
            clock=block.clock,
            age_ms=max(self._driver.clock.now_ms() - block.stored_ms, 0),
            overwrite=block.overwrite,
            created=block.created,
            owner=block.owner,
        )
        if self._opened_current_ms and self._follows(block.slot):
            message.lag_ms = max(self._driver.clock.now_ms() - self._opened_current_ms, 0)
        for sizes, checksums, codec in zip(
            block.frame_sizes, block.frame_crc32c, block.codecs, strict=True
        ):
            message.parts.add(frame_sizes=sizes, frame_crc32c=checksums, codec=codec)
        return message

    def _count_sent(self, namespace: NamespaceId, size: int, wire_bytes: int) -> None:
        """Count sent bytes. Deleted namespaces share one entry, which keeps the total."""
        self._traffic.payload_bytes += size
        sent = self._traffic.wire_bytes
        if namespace not in sent:
            for known in list(sent):
                record = self._driver.record(known)
                if known != _DELETED and (record is None or record.deleted):
                    sent[_DELETED] += sent.pop(known)
        sent[namespace] += wire_bytes

    async def _send_invalidation(self, entry: QueueEntry, effect: DropOverwritten) -> bool:
        if self.may_invalidate:
            await self._send_removals(entry, effect, (effect.key,))
        return self.may_invalidate

    async def _send_removals(
        self, entry: QueueEntry, effect: ReplicateTombstone | DropOverwritten, keys: Sequence[bytes]
    ) -> None:
        """Add an entry for each key, all to one message: the peer accepts or refuses them all."""
        head_bytes = _ENTRY_HEAD_BYTES * len(keys)
        if self._frame.full or self._frame.head_room < head_bytes:
            await self.flush()
        message = replication_pb2.ReplicateEntry(
            tenant=effect.namespace.tenant,
            namespace=effect.namespace.name,
            block=common_pb2.BlockRef(slot=effect.slot),
            clock=effect.clock,
            age_ms=max(self._driver.clock.now_ms() - entry.pushed_ms, 0),
            tombstone=isinstance(effect, ReplicateTombstone),
            invalidation=isinstance(effect, DropOverwritten),
        )
        block, append = message.block, self._frame.head.entries.append
        for sequence, key in enumerate(keys, entry.sequence - len(keys) + 1):
            message.sequence, block.key = sequence, key
            append(message)  # a copy
        self._frame.add(_NOTHING, head_bytes)

    async def _begin(self, message: replication_pb2.ReplicateEntry, frames: int) -> None:
        packer = await self._frame_with_room()
        packer.head.entries.append(message)
        packer.add(_NOTHING, _ENTRY_HEAD_BYTES + FRAME_HEAD_BYTES * frames)

    async def _send_part(self, sequence: int, part: int, data: memoryview) -> None:
        offset = 0
        while offset < data.nbytes:
            packer = await self._frame_with_room()
            end = min(offset + packer.room, data.nbytes)
            packer.head.chunks.add(sequence=sequence, part=part, offset=offset, length=end - offset)
            packer.add(data[offset:end])
            offset = end

    async def _frame_with_room(self) -> FramePacker[replication_pb2.ReplicateRequest]:
        if self._frame.full:
            await self.flush()
        return self._frame


def read_batches(
    entries: Sequence[QueueEntry], *, is_pulled: bool = False
) -> Iterator[Sequence[QueueEntry]]:
    """Split entries into batches to open together; small, since an open read pins its block.

    A pulled block is not read, so its size does not count.
    """
    start, size = 0, 0
    for index, entry in enumerate(entries):
        is_full = not is_pulled and size + entry.size_bytes > _BATCH_BYTES
        if index > start and (index - start >= _BATCH_ENTRIES or is_full):
            yield entries[start:index]
            start, size = index, 0
        size += entry.size_bytes
    if start < len(entries):
        yield entries[start:]


def _load_codec() -> CompressPart:
    from kvorum.node.control.copies import wire_codec  # noqa: PLC0415  # the codecs take memory

    return wire_codec.compress_part
