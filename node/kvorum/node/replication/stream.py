"""Link: carries this node's history to one peer, and reconnects for as long as it lives.

The pipe decides what is sent and remembers what is not acknowledged. A link is over when either
side is silent for too long; the next one begins with what was not acknowledged.

HistoryWriter: steps of this node's history as frames, with the blocks' bytes from the arena.

A block is read when its turn comes. One that is gone by then is passed over: nobody needs it any
more, or it was lost to the peer, which is counted.

Ration: how much may go into a pipe beside what is stored anew, and how fast.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import grpc.aio

from kvorum.core import limits
from kvorum.core.checksum import verify
from kvorum.core.errors import ChecksumError, KvorumError, OverloadedError, UnavailableError
from kvorum.node.cluster.channels import PeerChannels
from kvorum.node.cluster.membership import Membership, MemberState
from kvorum.node.config import NodeConfig
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import (
    Corrupt,
    EndRead,
    Miss,
    NamespaceId,
    Replicate,
    ReplicateTombstone,
    Snapshot,
)
from kvorum.node.engine.replication_queue import Pipe, PipeEntry
from kvorum.node.frame_packer import FRAME_HEAD_BYTES, FramePacker
from kvorum.node.ipc.messages import TakeSnapshot
from kvorum.node.lifecycle import Lifecycle
from kvorum.node.replication.compression import WIRE_CODECS, Coded, Compressor
from kvorum.placement import Member
from kvorum.v1 import common_pb2, replication_pb2, status
from kvorum.v1.frames import Frame, replicate_frames

Write: TypeAlias = "Callable[[Frame[replication_pb2.ReplicateRequest]], Awaitable[None]]"

_LOST: Final = frozenset({Miss.EVICTED, Miss.CHECKSUM, Miss.OFFLOADED})
"""Why a block is absent that the peer should have had."""

_ENTRY_HEAD_BYTES: Final = 512
_NOTHING: Final = memoryview(b"")

_LOG: Final = logging.getLogger(__name__)

_Call: TypeAlias = "grpc.aio.StreamStreamCall[Any, Any]"

IDLE_S: Final = 1.0
"""Seconds between two messages on an idle link; each is answered, so silence is noticed."""

ANSWER_S: Final = 10.0
"""Seconds that a peer may take to acknowledge, or to read on."""

BACKOFF_S_MIN: Final = 0.1
BACKOFF_S_MAX: Final = 2.0


_FILL_MAX: Final = 0.5
"""Share of a pipe from which on it counts as filling up."""
_RUN_ENTRIES: Final = 64
_RUN_BYTES: Final = 4 << 20
QUEUED_MAX: Final = 1_024
QUEUED_BYTES: Final = 16 << 20
"""Entries and bytes of a pipe with which it waits, so that new stores don't wait behind it.

At most a quarter of what the pipe holds: what was there before must never push anything new out.
"""

PLACE_S: Final = 20.0
"""Seconds that a pipe may take until it has a place: its peer may be gone for long."""
_POLL_S: Final = 0.01
_LATE_S_MAX: Final = 0.05
"""Seconds of a pause that took too long which are made up for: a busy loop wakes late each time."""


@dataclass(slots=True)
class TrafficStats:
    """What went to one peer.

    Attributes:
        payload_bytes: payload before compression.
        wire_bytes: payload as it travelled, by namespace.
        compressing_s: seconds that the pipe waited for compression.
        writing_s: seconds that it waited for the peer and the way there.
    """

    payload_bytes: int = 0
    wire_bytes: Counter[NamespaceId] = field(default_factory=Counter)
    compressing_s: float = 0.0
    writing_s: float = 0.0


class ReplicationEncoder:
    """Writes one connection's worth of history.

    Attributes:
        compressor: compresses blocks; None while they go as they are.

    Args:
        driver: reads blocks.
        write: hands a frame to gRPC, which has copied the bytes when it returns.
        lose: hears of each block that went before its turn, for room or by damage.
        traffic: counts payload.
    """

    def __init__(
        self,
        driver: AsyncDriver,
        write: Write,
        lose: Callable[[], None],
        traffic: TrafficStats,
    ) -> None:
        self.compressor: Compressor | None = None
        self._driver = driver
        self._write = write
        self._lose = lose
        self._traffic = traffic
        self._frame = FramePacker(replication_pb2.ReplicateRequest())
        self._reading: set[int] = set()
        self._opened: dict[int, Snapshot | Miss] = {}
        self._coded: dict[int, Coded] = {}
        self._packed: list[int] = []

    async def open(self, entries: Sequence[PipeEntry]) -> None:
        """Open the reads of the next entries in one go; `send` opens what this did not."""
        effects = {one.sequence: one.effect for one in entries if isinstance(one.effect, Replicate)}
        asked = [TakeSnapshot(effect.namespace, effect.key) for effect in effects.values()]
        answers = await self._driver.tell_all(asked)
        for sequence, answer in zip(effects, answers, strict=True):
            if not isinstance(answer, KvorumError):
                self._opened[sequence] = answer
                if isinstance(answer, Snapshot):
                    self._reading.add(answer.grant_id)
        if self.compressor is not None:
            opened = {at: self._opened.get(at) for at in effects}
            found = {at: one for at, one in opened.items() if isinstance(one, Snapshot)}
            begun_s = time.monotonic()
            try:
                self._coded.update(await self.compressor.compress(self._driver, found))
            finally:  # also if it took so long that the link broke: the next one is to know
                self._traffic.compressing_s += time.monotonic() - begun_s

    async def send(self, entry: PipeEntry) -> bool:
        """Send one step; return False if it was passed over.

        Raises:
            OverloadedError: too many reads are open.
        """
        effect = entry.effect
        if isinstance(effect, ReplicateTombstone):
            await self._send_tombstone(entry, effect)
            return True
        snapshot = await self._read(entry)
        if isinstance(snapshot, Miss):
            if snapshot in _LOST:
                self._lose()
            return False
        await self._send_block(entry.sequence, snapshot)
        return True

    async def flush(self) -> None:
        """Send what is in the frame, and end the reads whose last bytes are in it."""
        frame, self._frame = self._frame, FramePacker(replication_pb2.ReplicateRequest())
        if not frame.empty:
            begun_s = time.monotonic()
            await self._write(frame.frame())
            self._traffic.writing_s += time.monotonic() - begun_s
        for grant_id in self._packed:
            self._end(grant_id)
        self._packed.clear()

    def close(self) -> None:
        """End every read."""
        for grant_id in tuple(self._reading):
            self._end(grant_id)

    async def _read(self, entry: PipeEntry) -> Snapshot | Miss:
        """Return a block that may be sent, or why there is none."""
        for _ in range(2):  # a block whose bytes are wrong may have a good copy in the cold tier
            if entry.sequence not in self._opened:
                await self.open((entry,))
            if entry.sequence not in self._opened:
                raise OverloadedError("the block cannot be read now", field="engine.open_reads_max")
            snapshot = self._opened.pop(entry.sequence)
            if isinstance(snapshot, Miss) or self._is_right(snapshot):
                return snapshot
            self._coded.pop(entry.sequence, None)
        return Miss.CHECKSUM

    def _is_right(self, snapshot: Snapshot) -> bool:
        """Return whether the bytes are what they should be; say so to the engine if not."""
        try:
            for extent in snapshot.extents:
                verify(self._driver.view(extent), extent.frame_sizes, extent.frame_crc32c)
        except ChecksumError:
            self._driver.post(Corrupt(snapshot.grant_id))
            self._end(snapshot.grant_id)
            return False
        return True

    def _end(self, grant_id: int) -> None:
        self._reading.discard(grant_id)
        self._driver.post(EndRead(grant_id))

    async def _send_block(self, sequence: int, snapshot: Snapshot) -> None:
        block = snapshot.block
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
        coded = self._coded.pop(sequence, (None,) * len(snapshot.extents))
        for sizes, checksums, extent, made in zip(
            block.frame_sizes, block.frame_crc32c, snapshot.extents, coded, strict=True
        ):
            message.parts.add(
                frame_sizes=sizes,
                frame_crc32c=checksums,
                codec=extent.codec,
                wire_codec=made and made.codec,
                wire_sizes=made and made.sizes,
            )
        frames = sum(len(part.frame_sizes) + len(part.wire_sizes) for part in message.parts)
        await self._begin(message, frames)
        for part, (extent, made) in enumerate(zip(snapshot.extents, coded, strict=True)):
            data = self._driver.view(extent) if made is None else memoryview(made.data)
            await self._send_part(sequence, part, data)
            self._traffic.payload_bytes += extent.size
            self._traffic.wire_bytes[block.namespace] += data.nbytes
        self._packed.append(snapshot.grant_id)

    async def _send_tombstone(self, entry: PipeEntry, effect: ReplicateTombstone) -> None:
        message = replication_pb2.ReplicateEntry(
            sequence=entry.sequence,
            tenant=effect.namespace.tenant,
            namespace=effect.namespace.name,
            block=common_pb2.BlockRef(key=effect.key, slot=effect.slot),
            clock=effect.clock,
            age_ms=max(self._driver.clock.now_ms() - entry.pushed_ms, 0),
            tombstone=True,
        )
        await self._begin(message, 0)

    async def _begin(self, message: replication_pb2.ReplicateEntry, frames: int) -> None:
        packer = await self._room()
        packer.head.entries.append(message)
        packer.add(_NOTHING, _ENTRY_HEAD_BYTES + FRAME_HEAD_BYTES * frames)

    async def _send_part(self, sequence: int, part: int, data: memoryview) -> None:
        offset = 0
        while offset < data.nbytes:
            packer = await self._room()
            end = min(offset + packer.room, data.nbytes)
            packer.head.chunks.add(sequence=sequence, part=part, offset=offset, length=end - offset)
            packer.add(data[offset:end])
            offset = end

    async def _room(self) -> FramePacker[replication_pb2.ReplicateRequest]:
        if self._frame.full:
            await self.flush()
        return self._frame


class ReplicationStream:
    """The link to one peer.

    Attributes:
        peer: the other member.
        pipe: what the peer still has to be told.
        connected: whether the peer takes it in at present.
        traffic: payload that was sent.

    Args:
        peer: the other member.
        pipe: what the peer still has to be told.
        channels: opens a connection for this link alone.
        driver: reads blocks.
        lifecycle: who this node is.
        membership: whether the peer is up, and in which life.
    """

    def __init__(
        self,
        peer: Member,
        pipe: Pipe,
        channels: PeerChannels,
        driver: AsyncDriver,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        self.peer = peer
        self.pipe = pipe
        self.connected = False
        self.traffic = TrafficStats()
        self._replicate = replicate_frames(channels.open(peer))
        self._metadata = channels.metadata
        own = lifecycle.identity.member
        self._compressor = channels.compressor if channels.compressor.serves(own, peer) else None
        self._heard = asyncio.Event()
        self._peer_expands = False
        self._driver = driver
        self._lifecycle = lifecycle
        self._membership = membership
        self._wake = asyncio.Event()
        self._under_way: deque[tuple[int, bool]] = deque()

    @property
    def is_up(self) -> bool:
        """Whether the peer answers heartbeats."""
        return self._membership.state(self.peer.name) in (MemberState.UP, MemberState.DRAINING)

    @property
    def life(self) -> int:
        """The incarnation of the peer that was last heard of; 0 if it never was."""
        return self._membership.incarnation(self.peer.name)

    def offer(self, effect: Replicate | ReplicateTombstone) -> None:
        """Put a step of the history at the pipe's end."""
        self.pipe.push(effect, self._driver.clock.now_ms())
        self._wake.set()

    async def run(self) -> None:
        """Carry the history until cancelled."""
        backoff_s = BACKOFF_S_MIN
        while True:
            if self.is_up:
                worked = await self._session()
                backoff_s = BACKOFF_S_MIN if worked else min(2 * backoff_s, BACKOFF_S_MAX)
            await asyncio.sleep(backoff_s)

    async def _session(self) -> bool:
        """Carry the history until the connection breaks; return whether it ever worked."""
        self.pipe.reconnect()
        self._under_way.clear()
        self._heard.clear()
        call = self._replicate(metadata=self._metadata)
        writer = ReplicationEncoder(
            self._driver, lambda frame: _write(call, frame), self._lose, self.traffic
        )
        try:
            async with asyncio.TaskGroup() as group:
                halves = [
                    group.create_task(self._until_broken(half), name=f"link {self.peer.name}")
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

    async def _until_broken(self, half: Coroutine[Any, Any, None]) -> None:
        """Run one direction of a link until it breaks, and log why."""
        try:
            await half
        except grpc.aio.AioRpcError as error:
            reason = status.from_rpc_error(error, self.peer.name)
            _LOG.warning("link broke: peer=%s: %s", self.peer.name, reason)
        except (asyncio.InvalidStateError, TimeoutError, KvorumError) as error:
            # InvalidStateError: there was something to write on a call that has just ended.
            _LOG.warning("link broke: peer=%s: %s %s", self.peer.name, type(error).__name__, error)

    async def _send(self, call: _Call, writer: ReplicationEncoder) -> None:
        await _write(call, Frame(self._opening()))
        if self._compressor is not None:
            # The answer says what the peer expands; one of an earlier release expands nothing.
            await _write(call, Frame(replication_pb2.ReplicateRequest()))
            await self._heard.wait()
        while True:
            entries = self.pipe.take()
            for run in runs(entries):
                writer.compressor = self._compressor if self._compresses() else None
                await writer.open(run)
                for entry in run:
                    sent = await writer.send(entry)
                    self._under_way.append((entry.sequence, sent))
                    if not sent:
                        self._acknowledge(self.pipe.acknowledged)
            await writer.flush()
            if not entries:
                await self._rest(call)

    def _compresses(self) -> bool:
        """Return whether the next blocks go compressed.

        Not if that keeps a pipe from emptying that fills up: bytes are cheaper than lost copies.
        """
        is_held_up = self.traffic.compressing_s > self.traffic.writing_s
        return self._peer_expands and not (is_held_up and self.pipe.fill > _FILL_MAX)

    def _lose(self) -> None:
        self.pipe.overflowed += 1

    async def _rest(self, call: _Call) -> None:
        """Wait for something to send; keep the link alive meanwhile."""
        self._wake.clear()
        try:
            async with asyncio.timeout(IDLE_S):
                await self._wake.wait()
        except TimeoutError:
            await _write(call, Frame(replication_pb2.ReplicateRequest()))

    async def _receive(self, call: _Call) -> None:
        while True:
            async with asyncio.timeout(ANSWER_S):
                response = await call.read()
            if not isinstance(response, replication_pb2.ReplicateResponse):
                raise UnavailableError(f"{self.peer.name} closed the link")
            if not self.connected:
                self.connected = True
                _LOG.info("link works: peer=%s", self.peer.name)
            self._peer_expands = set(response.wire_codecs) >= set(WIRE_CODECS)
            self._heard.set()
            self._acknowledge(response.acknowledged_sequence, set(response.refused_sequences))

    def _acknowledge(self, sequence: int, refused: frozenset[int] | set[int] = frozenset()) -> None:
        """Note what the peer has; what was passed over right behind it counts as had, too."""
        while self._under_way:
            position, sent = self._under_way[0]
            if sent and position > sequence:
                break
            sequence = max(sequence, position)
            self._under_way.popleft()
        if sequence > self.pipe.acknowledged:
            self.pipe.acknowledge(sequence, refused)
            self._wake.set()

    def _opening(self) -> replication_pb2.ReplicateRequest:
        return replication_pb2.ReplicateRequest(
            open=replication_pb2.ReplicateOpen(
                context=common_pb2.RequestContext(
                    protocol_version=limits.PROTOCOL_VERSION,
                    map_digest=self._lifecycle.identity.map_digest,
                    incarnation=self._membership.incarnation(self.peer.name),
                ),
                sender=self._lifecycle.answerer(),
            )
        )


def runs(entries: Sequence[PipeEntry]) -> Iterator[Sequence[PipeEntry]]:
    """Cut entries into runs that are opened in one go: small, as an open read keeps its memory."""
    start, size = 0, 0
    for index, entry in enumerate(entries):
        if index > start and (
            index - start >= _RUN_ENTRIES or size + entry.size_bytes > _RUN_BYTES
        ):
            yield entries[start:index]
            start, size = index, 0
        size += entry.size_bytes
    if start < len(entries):
        yield entries[start:]


async def _write(call: _Call, frame: Frame[replication_pb2.ReplicateRequest]) -> None:
    async with asyncio.timeout(ANSWER_S):
        await call.write(frame)


class BackfillThrottle:
    """Puts into pipes what was there before.

    Args:
        config: bounds of the pipes.
        bytes_per_s: what it may put into all of them together.
    """

    def __init__(self, config: NodeConfig, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._entries_max = min(QUEUED_MAX, max(config.pipe_entries_max // 4, 1))
        self._bytes_max = min(QUEUED_BYTES, config.pipe_bytes_max // 4)
        self._owed_s = 0.0

    async def offer(self, link: ReplicationStream, effect: Replicate | ReplicateTombstone) -> None:
        """Put a block or a delete into a pipe as soon as it may be.

        Raises:
            UnavailableError: the peer takes nothing in.
        """
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + PLACE_S
        while self.is_used_up(link):
            if loop.time() >= ends_s:
                raise UnavailableError(f"{link.peer.name} takes nothing in", field="pipe")
            await asyncio.sleep(_POLL_S)
        link.offer(effect)
        if isinstance(effect, Replicate):
            self._owed_s += effect.size_bytes / self._bytes_per_s
        if self._owed_s > _POLL_S:
            owed_s, self._owed_s = self._owed_s, 0.0
            due_s = loop.time() + owed_s
            await asyncio.sleep(owed_s)
            self._owed_s -= min(loop.time() - due_s, _LATE_S_MAX)

    def is_used_up(self, link: ReplicationStream) -> bool:
        """Whether a pipe holds so much that nothing is added to it."""
        lag = link.pipe.lag(0)
        return lag.entries >= self._entries_max or lag.bytes >= self._bytes_max
