"""The sending side of replication: one reconnecting stream per peer.

The replication queue decides what to send and keeps entries until they are acknowledged. A
connection is dropped when the peer stalls, and the next one resumes at the first unacknowledged
entry.

Blocks are read from the arena when they are sent. A block that is gone by then is skipped, and
counted as lost if the peer should have received it. An invalidation takes the place of such an
overwrite. Of a large block only the description is sent, if the peer can *pull* the payload from
this node's data process.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from kvorum.core.checksum import verify
from kvorum.core.errors import (
    ChecksumError,
    IncarnationError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.pacing.backoff import Backoff
from kvorum.node.cluster.channels import PeerChannels, request_context
from kvorum.node.cluster.compression import WIRE_CODECS, Coded, Compressor
from kvorum.node.cluster.membership import Membership, MemberState
from kvorum.node.cluster.peer import rpc_errors
from kvorum.node.cluster.peer_calls import BULK, PeerCall, PeerMethod
from kvorum.node.driver import EngineClient
from kvorum.node.engine.events import (
    Corrupt,
    EndRead,
    Miss,
    NamespaceId,
    ReplicaBlock,
    Replicate,
    ReplicateTombstone,
    Snapshot,
)
from kvorum.node.engine.events.blocks import DescribeReplicas, DropOverwritten
from kvorum.node.engine.replication_queue import Queued, QueueEntry, ReplicationQueue
from kvorum.node.frame_packer import FRAME_HEAD_BYTES, FramePacker
from kvorum.node.ipc.messages import TakeSnapshot
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.runtime import wait_for_event
from kvorum.placement import Member
from kvorum.v1 import common_pb2, replication_pb2
from kvorum.v1.bulk.calls import Method
from kvorum.v1.frames import Frame, replicate_frames

Write: TypeAlias = "Callable[[Frame[replication_pb2.ReplicateRequest]], Awaitable[None]]"

LOST: Final = frozenset({Miss.EVICTED, Miss.CHECKSUM, Miss.OFFLOADED})
"""Miss reasons for which the peer should have received the block."""

_ENTRY_HEAD_BYTES: Final = 512
_NOTHING: Final = memoryview(b"")
_DELETED: Final = NamespaceId("", "")

_LOG: Final = logging.getLogger(__name__)

KEEPALIVE_S: Final = 1.0
"""Keepalive interval. The peer answers each keepalive, so a stall is detected."""

PEER_TIMEOUT_S: Final = 10.0
"""Timeout for the peer to respond or to accept a write."""

PULLED_BYTES_MIN: Final = 32 << 10
"""Smaller blocks travel in the stream, which saves a round trip."""
_PULL_WINDOWS: Final = 4
"""By default, this gives each of eight stripes a block of 16 MiB."""
_LINGER_S: Final = 0.05
"""After a pull, how long new blocks may wait for a full batch: much of the work is per batch."""

BACKOFF_S_MIN: Final = 0.1
BACKOFF_S_MAX: Final = 2.0
GRPC_S_MIN: Final = 2.0
"""Age at which a gRPC stream is replaced if the bulk plane has become available."""


_FILL_MAX: Final = 0.5
_BACKLOG_BYTES_MAX: Final = 128 << 20
"""Slow compression is bypassed above either this backlog or that fill ratio."""
_BATCH_ENTRIES: Final = 64
_BATCH_BYTES: Final = 4 << 20
_POLL_S: Final = 0.01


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
        may_invalidate: whether the peer applies invalidations, which release 0.3.0 does not.

    Args:
        driver: reads blocks.
        write: sends a frame; the payload is no longer needed when it returns.
        on_lost: called for each block that was evicted or corrupted before it was sent.
        traffic: updated with the bytes sent.
    """

    def __init__(
        self, driver: EngineClient, write: Write, on_lost: Callable[[], None], traffic: TrafficStats
    ) -> None:
        self.compressor: Compressor | None = None
        self.may_pull = False
        self.may_invalidate = False
        self.pulled_bytes = 0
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
        if self.may_pull and self.compressor is None:
            large = [at for at, one in effects.items() if one.size_bytes >= PULLED_BYTES_MIN]
            await self._describe({at: effects.pop(at) for at in large})
        events = [TakeSnapshot(one.namespace, one.key, for_peer=True) for one in effects.values()]
        replies = await self._driver.apply_all(events)
        for sequence, reply in zip(effects, replies, strict=True):
            if not isinstance(reply, KvorumError):
                self._opened[sequence] = reply
                if isinstance(reply, Snapshot):
                    self._reading.add(reply.grant_id)
        if self.compressor is not None:
            opened = {at: self._opened.get(at) for at in effects}
            found = {at: one for at, one in opened.items() if isinstance(one, Snapshot)}
            self._traffic.offered_bytes += sum([effects[at].size_bytes for at in found])
            started_s = time.monotonic()
            try:
                self._coded.update(await self.compressor.compress(self._driver, found))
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
            await self._send_removal(entry, effect)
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
        for grant_id in self._packed:
            self._close_read(grant_id)
        self._packed.clear()

    def close(self) -> None:
        """Close all open reads."""
        for grant_id in tuple(self._reading):
            self._close_read(grant_id)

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
                self._close_read(snapshot.grant_id)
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
            self._close_read(snapshot.grant_id)
            return False
        return True

    def _close_read(self, grant_id: int) -> None:
        self._reading.discard(grant_id)
        self._driver.post(EndRead(grant_id))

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
        )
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
            await self._send_removal(entry, effect)
        return self.may_invalidate

    async def _send_removal(
        self, entry: QueueEntry, effect: ReplicateTombstone | DropOverwritten
    ) -> None:
        message = replication_pb2.ReplicateEntry(
            sequence=entry.sequence,
            tenant=effect.namespace.tenant,
            namespace=effect.namespace.name,
            block=common_pb2.BlockRef(key=effect.key, slot=effect.slot),
            clock=effect.clock,
            age_ms=max(self._driver.clock.now_ms() - entry.pushed_ms, 0),
            tombstone=isinstance(effect, ReplicateTombstone),
            invalidation=isinstance(effect, DropOverwritten),
        )
        await self._begin(message, 0)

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


class ReplicationStream:
    """The replication stream to one peer, on a dedicated channel.

    Attributes:
        queue: entries that the peer has not acknowledged.
        connected: whether the peer has responded on the current connection.
    """

    def __init__(
        self,
        peer: Member,
        queue: ReplicationQueue,
        channels: PeerChannels,
        driver: EngineClient,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        self.peer = peer
        self.queue = queue
        self.connected = False
        self.traffic = TrafficStats()
        self._replicate = replicate_frames(channels.open(peer))
        self._method = PeerMethod(
            Method.REPLICATE,
            channels.bulk(peer),
            lambda data: replication_pb2.ReplicateResponse.FromString(bytes(data)),
            channels.traffic,
        )
        self._channels = channels
        self._metadata = channels.metadata
        own = lifecycle.identity.member
        self._compressor = (
            channels.compressor if channels.compressor.applies_to(own, peer) else None
        )
        self._responded = asyncio.Event()
        self._peer_supports_codecs = self._peer_pulls = self._peer_invalidates = False
        self._driver = driver
        self._lifecycle = lifecycle
        self._membership = membership
        self._wake = asyncio.Event()
        self._batch_ready = asyncio.Event()
        self._reconnect = asyncio.Event()
        self._in_flight: deque[tuple[int, bool]] = deque()

    @property
    def is_up(self) -> bool:
        """Whether the peer responds to heartbeats."""
        return self._membership.state(self.peer.name) in (MemberState.UP, MemberState.DRAINING)

    @property
    def is_draining(self) -> bool:
        """Whether the peer is about to stop."""
        return self._membership.state(self.peer.name) is MemberState.DRAINING

    @property
    def peer_incarnation(self) -> int:
        """The peer's latest known incarnation; 0 if unknown."""
        return self._membership.incarnation(self.peer.name)

    def offer(self, effect: Queued) -> None:
        """Queue a block, a tombstone or an invalidation."""
        self.queue.push(effect, self._driver.clock.now_ms())
        self._wake.set()
        if self.queue.has_batch or not isinstance(effect, Replicate):
            self.flush()

    def flush(self) -> None:
        """Send the queued entries without waiting for more."""
        self._batch_ready.set()

    async def wait_acknowledged(self) -> None:
        """Wait for the entries queued so far; raises `UnavailableError` if the stream is broken."""
        last = self.queue.last
        self.flush()
        while len(self.queue) and self.queue.acknowledged < last:
            self.require_connected()
            await asyncio.sleep(_POLL_S)

    def require_connected(self) -> None:
        """Raise `UnavailableError` unless the peer has responded on the current connection."""
        if not self.connected:
            raise UnavailableError(f"no replication stream to {self.peer.name}", field="pipe")

    async def run(self) -> None:
        """Replicate, reconnecting as needed, until cancelled."""
        backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        delay_s = backoff.next_s()
        while True:
            if self.is_up:
                if await self._run_connection():
                    backoff.reset()
                delay_s = backoff.next_s()
            self._reconnect.clear()
            await wait_for_event(self._reconnect, delay_s)

    def reconnect_now(self) -> None:
        """End the backoff, because the peer is known to be back."""
        self._reconnect.set()

    async def _run_connection(self) -> bool:
        """Replicate until the connection breaks; return whether the peer ever responded."""
        self.queue.reconnect()
        self._in_flight.clear()
        self._responded.clear()
        self._peer_pulls = False
        if self._method.bulk is not None:
            await self._method.bulk.renew()
        call = PeerCall(self._method, lambda: self._replicate(metadata=self._metadata))
        writer = ReplicationEncoder(
            self._driver, lambda frame: _write(call, frame), self._on_lost, self.traffic
        )
        try:
            async with asyncio.TaskGroup() as group:
                halves = [
                    group.create_task(
                        self._run_direction(half), name=f"replication to {self.peer.name}"
                    )
                    for half in (self._send(call, writer), self._receive(call))
                ]
                await asyncio.wait(halves, return_when=asyncio.FIRST_COMPLETED)
                for half in halves:
                    half.cancel()
        finally:
            worked, self.connected = self.connected, False
            call.cancel()
            writer.close()
        return worked

    async def _run_direction(self, half: Coroutine[Any, Any, None]) -> None:
        """Run one direction of the stream and log why it fails."""
        try:
            with rpc_errors(self.peer.name):
                await half
        except KvorumError as reason:
            _LOG.warning("replication stream failed: peer=%s: %s", self.peer.name, reason)
            if isinstance(reason, IncarnationError):  # another node may have the peer's IP address
                self._channels.reopen(self.peer.name)
        except (asyncio.InvalidStateError, TimeoutError) as error:
            # InvalidStateError: a write on a call that has just ended.
            _LOG.warning(
                "replication stream failed: peer=%s: %s %s",
                self.peer.name,
                type(error).__name__,
                error,
            )

    async def _send(self, call: PeerCall, writer: ReplicationEncoder) -> None:
        await _write(call, Frame(self._opening()))
        await _wait_acknowledged(call)  # so that a fallback to gRPC has no payload to repeat
        # The first response says whether the peer decompresses and pulls.
        await _write(call, Frame(replication_pb2.ReplicateRequest()))
        await _wait_acknowledged(call)
        await self._responded.wait()
        writer.may_invalidate = self._peer_invalidates
        replace_at_s = time.monotonic() + GRPC_S_MIN
        while not self._should_replace(call, replace_at_s):
            self._batch_ready.clear()
            entries = self.queue.take(_PULL_WINDOWS if self._peer_pulls else 1)
            writer.may_pull = self._peer_pulls and self._method.bulk is not None
            is_pulled = writer.may_pull and not (self._compressor and self._should_compress())
            for run in read_batches(entries, is_pulled=is_pulled):
                compresses = not is_pulled and self._should_compress()
                writer.compressor = self._compressor if compresses else None
                await writer.open(run)
                for entry in run:
                    sent = await writer.send(entry)
                    self._in_flight.append((entry.sequence, sent))
                    if not sent:
                        self._acknowledge(self.queue.acknowledged)
            await writer.flush()
            if writer.pulled_bytes:
                # The peer stripes one message at a time, so let the next one grow meanwhile.
                self._method.traffic[BULK] += writer.pulled_bytes
                writer.pulled_bytes, started_s = 0, time.monotonic()
                await _wait_acknowledged(call)
                self.traffic.writing_s += time.monotonic() - started_s
                await asyncio.sleep(0)  # `_receive` frees the window
                if not self.queue.has_batch:
                    await wait_for_event(self._batch_ready, _LINGER_S)
            if not entries:
                await self._wait_idle(call)

    def _should_replace(self, call: PeerCall, replace_at_s: float) -> bool:
        """Return whether to reconnect: for new TLS keys, or to move from gRPC to the bulk plane.

        This also keeps the session alive.
        """
        if call.needs_new_keys:
            return True
        is_ready = self._method.bulk is not None and self._method.bulk.is_ready()
        return is_ready and call.grpc_call is not None and time.monotonic() >= replace_at_s

    def _should_compress(self) -> bool:
        """Return whether to compress the next blocks.

        Not while compression is the bottleneck of a filling queue: bandwidth is cheaper than lost
        replicas. Times are compared per byte, because not all payload is compressed.
        """
        traffic = self.traffic
        compressing_s = traffic.compressing_s / max(traffic.offered_bytes, 1)
        is_bottleneck = compressing_s > traffic.writing_s / max(traffic.payload_bytes, 1)
        is_behind = self.queue.fill > _FILL_MAX or self.queue.lag(0).bytes > _BACKLOG_BYTES_MAX
        return self._peer_supports_codecs and not (is_bottleneck and is_behind)

    def _on_lost(self) -> None:
        self.queue.overflowed += 1

    async def _wait_idle(self, call: PeerCall) -> None:
        """Wait for new entries, or send a keepalive after `KEEPALIVE_S`."""
        self._wake.clear()
        await _wait_acknowledged(call)
        if not await wait_for_event(self._wake, KEEPALIVE_S):
            await _write(call, Frame(replication_pb2.ReplicateRequest()))

    async def _receive(self, call: PeerCall) -> None:
        while True:
            async with asyncio.timeout(PEER_TIMEOUT_S):
                response = await call.read()
            if not isinstance(response, replication_pb2.ReplicateResponse):
                raise UnavailableError(f"{self.peer.name} closed the replication stream")
            if not self.connected:
                self.connected = True
                _LOG.info("replication stream connected: peer=%s", self.peer.name)
            self._peer_supports_codecs = set(response.wire_codecs) >= set(WIRE_CODECS)
            self._peer_pulls = response.pulls
            self._peer_invalidates = response.invalidates
            self._responded.set()
            self._acknowledge(response.acknowledged_sequence, set(response.refused_sequences))

    def _acknowledge(self, sequence: int, refused: frozenset[int] | set[int] = frozenset()) -> None:
        """Acknowledge up to `sequence` and any skipped entries that directly follow it."""
        while self._in_flight:
            position, sent = self._in_flight[0]
            if sent and position > sequence:
                break
            sequence = max(sequence, position)
            self._in_flight.popleft()
        if sequence > self.queue.acknowledged:
            self.queue.acknowledge(sequence, refused)
            self._wake.set()

    def _opening(self) -> replication_pb2.ReplicateRequest:
        return replication_pb2.ReplicateRequest(
            open=replication_pb2.ReplicateOpen(
                context=request_context(self._lifecycle.identity.map_digest, self.peer_incarnation),
                sender=self._lifecycle.answerer(),
            )
        )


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


async def _write(call: PeerCall, frame: Frame[replication_pb2.ReplicateRequest]) -> None:
    async with asyncio.timeout(PEER_TIMEOUT_S):
        await call.write(frame)


async def _wait_acknowledged(call: PeerCall) -> None:
    async with asyncio.timeout(PEER_TIMEOUT_S):
        await call.wait_acknowledged()
