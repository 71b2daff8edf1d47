"""ReplicaStream: takes the history of one peer, in order, and says how far it has come.

Entries arrive one after the other, each followed by its bytes. An entry that cannot be kept is
refused and its bytes are passed over; the peer counts it. What is not committed when the stream
ends is aborted: the peer sends it again.

The engine is asked for what one message needs in few turns: for all entries of a run at once, in
which none depends on another. Asking for each alone would take a busy machine longer than a peer
waits.

Expanding: bytes of one part that travel compressed, made whole in the arena, frame by frame.

ReplicationService: what other members say to this one.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    DrainingError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    PermissionDeniedError,
    UnavailableError,
)
from kvorum.node.cluster.membership import Membership
from kvorum.node.cluster.prefix_pruner import handle_prune
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import (
    BUCKETS,
    CLAIMS_MAX,
    AbortReplica,
    ApplyTombstone,
    AskDigest,
    AskOutline,
    BeginReplica,
    CheckClaims,
    Claim,
    CommitReplica,
    Extent,
    NamespaceId,
    Outcome,
    ReplicaBlock,
    ReplicaGrant,
    slots_of,
)
from kvorum.node.ipc.messages import Settle
from kvorum.node.replication.compression import WIRE_CODECS
from kvorum.node.service.context import ServiceContext
from kvorum.node.service.interceptor import Context
from kvorum.node.service.proto_conversion import (
    check_count,
    check_payload,
    check_range,
    check_replica,
)
from kvorum.node.service.put_stream import PartWriter, check_next
from kvorum.v1 import common_pb2, replication_pb2, replication_pb2_grpc
from kvorum.v1.frames import Frame

_LOG: Final = logging.getLogger(__name__)

_Answer: TypeAlias = "ReplicaGrant | Outcome | KvorumError"

_AGE_MS_MAX: Final = 2**62
_CODING: Final = "kvorum.node.replication.wire_codec"
Resend: TypeAlias = "Callable[[str, NamespaceId, Mapping[bytes, int]], Awaitable[list[bytes]]]"
"""Puts blocks, named with their slots, into the pipe to a peer; returns those that are here."""

SILENCE_S_MAX: Final = 15.0
"""Seconds without a message, or without reading one, after which a pipe is broken.

A living peer sends one each second, and reads as fast as it can.
"""
INFORMED_S_MAX: Final = 2.0
"""Seconds that a pipe waits at its beginning for a node that has just started."""


@dataclass(frozen=True, slots=True)
class WireEncoding:
    """How a part travels.

    Attributes:
        sizes: bytes of each frame on the way; its own if it travels as it is.
        expand: fills its second argument with what the first was made of.
    """

    sizes: Sequence[int]
    expand: Callable[[memoryview, memoryview], None]


class CompressedPartWriter:
    """The place of one part in the arena, and how far it is filled; like `Writing`.

    A frame is expanded when its last byte has come, on the loop, so that nothing writes to the
    arena once the stream is given up. It takes some 3 ms at most.

    Args:
        view: the extent.
        frame_sizes: bytes of each layer frame.
        frame_crc32c: CRC-32C that each must have, expanded.
        travelling: how it travels.
    """

    def __init__(
        self,
        view: memoryview,
        frame_sizes: Sequence[int],
        frame_crc32c: Sequence[int],
        travelling: WireEncoding,
    ) -> None:
        self.written = 0
        self._view = view
        self._frame_sizes = frame_sizes
        self._frame_crc32c = frame_crc32c
        self._travelling = travelling
        self._size = sum(travelling.sizes)
        self._frame = 0
        self._filled = 0
        self._held = bytearray()

    def take(self, offset: int, data: memoryview) -> None:
        """Take the next bytes, and expand the frames that they end.

        Raises:
            InvalidArgumentError: they are not the next ones.
            TooLargeError: they are more than was announced.
            ChecksumError: a frame cannot be expanded, or has another CRC-32C than announced.
        """
        check_next(self.written, offset, data.nbytes, self._size)
        self.written += data.nbytes
        while data.nbytes:
            left = self._travelling.sizes[self._frame] - len(self._held)
            piece, data = data[:left], data[left:]
            if piece.nbytes < left:
                self._held += piece
            elif self._held:
                self._held += piece
                self._end_frame(memoryview(self._held))
                self._held = bytearray()
            else:
                self._end_frame(piece)

    def _end_frame(self, data: memoryview) -> None:
        size = self._frame_sizes[self._frame]
        target = self._view[self._filled : self._filled + size]
        if data.nbytes == size:
            target[:] = data
        else:
            self._travelling.expand(data, target)
        if crc32c(target) != self._frame_crc32c[self._frame]:
            raise ChecksumError(
                f"frame {self._frame} of {len(self._frame_sizes)} has another CRC-32C than "
                "announced",
                field="payload",
            )
        self._filled += size
        self._frame += 1


@dataclass(slots=True)
class _Entry:
    """The block that is arriving.

    Attributes:
        sequence: its position in the peer's history.
        left: bytes that are still to come.
        happened_ms: when it was stored or deleted at its origin, by this node's clock.
        grant_id: leave to write it; None if its bytes are passed over.
        parts: where its parts go; empty if they are passed over.
    """

    sequence: int
    left: int
    happened_ms: int
    grant_id: int | None = None
    parts: list[PartWriter | CompressedPartWriter] = field(default_factory=list)


class ReplicaStream:
    """One `Replicate`, from one peer.

    Attributes:
        acknowledged: all entries up to this position are done with.

    Args:
        driver: gives leave to write.
    """

    def __init__(self, driver: AsyncDriver) -> None:
        self.acknowledged = 0
        self._refused: list[int] = []
        self._has_refused = False
        self._driver = driver
        self._begun = 0
        self._entry: _Entry | None = None
        self._ahead: dict[int, _Answer] = {}
        self._complete: list[_Entry] = []
        self._has_deleted = False
        self._has_expanded = False
        self._coding: Any = None

    @property
    def behind_since_ms(self) -> int | None:
        """When what is half here happened at its origin; None if nothing is."""
        return None if self._entry is None else self._entry.happened_ms

    async def take(self, frame: Frame[replication_pb2.ReplicateRequest]) -> None:
        """Take one message: entries that begin, and bytes of theirs.

        Raises:
            InvalidArgumentError: the message does not fit the stream, so that nothing behind it
                can be understood.
            TooLargeError: more than 1 MiB of payload, or too many entries or chunks.
        """
        head = frame.head
        check_count(head.entries, limits.BATCH_ITEMS_MAX, "entries", low=0)
        check_count(head.chunks, limits.BATCH_ITEMS_MAX, "chunks", low=0)
        check_payload(frame.payload.nbytes, [chunk.length for chunk in head.chunks])
        entries = deque(head.entries)
        start = 0
        for chunk in head.chunks:
            while entries and entries[0].sequence <= chunk.sequence:
                await self._begin_first(entries)
            end = start + chunk.length
            self._write(chunk, frame.payload[start:end])
            start = end
            if self._has_expanded:  # a message may come to a hundred times its size
                self._has_expanded = False
                await asyncio.sleep(0)
        while entries:
            await self._begin_first(entries)
        await self._commit()
        if self._has_deleted:  # what is acknowledged stays deleted
            await self._driver.tell(Settle())
            self._has_deleted = False

    def abort(self) -> None:
        """Give back the memory of everything that is half here."""
        for entry in (self._entry, *self._complete):
            if entry is not None:
                self._give_up(entry)
        for answer in self._ahead.values():
            if isinstance(answer, ReplicaGrant):
                self._driver.post(AbortReplica(answer.id))
        self._entry = None
        self._complete.clear()
        self._ahead.clear()

    def take_refused(self) -> list[int]:
        """Return the refused entries that are acknowledged by now, each once.

        The peer forgets an entry with its acknowledgement. Of one whose bytes still come, a refusal
        would tell it nothing: it would take the block for kept here, and might let its own copy go.
        """
        refused = [sequence for sequence in self._refused if sequence <= self.acknowledged]
        self._refused = [sequence for sequence in self._refused if sequence > self.acknowledged]
        return refused

    async def _begin_first(self, entries: deque[replication_pb2.ReplicateEntry]) -> None:
        """Begin the next entry of a message; at a run's begin, ask for all of the run."""
        if entries[0].sequence not in self._ahead:
            await self._commit()  # the run may depend on what was before it
            await self._ask(first_run(entries))
        self._begin(entries.popleft())

    async def _ask(self, run: Sequence[replication_pb2.ReplicateEntry]) -> None:
        """Ask for the memory of a run's blocks, or have its deletes done."""
        if self._coding is None and any(part.wire_sizes for one in run for part in one.parts):
            # Only nodes that are sent something compressed need it, and it takes long to load.
            self._coding = await asyncio.to_thread(importlib.import_module, _CODING)
        wanted: dict[int, ApplyTombstone | BeginReplica] = {}
        for message in run:
            try:
                check_replica(message)
            except KvorumError as error:
                self._ahead[message.sequence] = error
            else:
                wanted[message.sequence] = self._event(message)
                self._has_deleted |= message.tombstone
        answers = await self._driver.tell_all(list(wanted.values()))
        for sequence, answer in zip(wanted, answers, strict=True):
            self._ahead[sequence] = Outcome.STORED if answer is None else answer

    def _begin(self, message: replication_pb2.ReplicateEntry) -> None:
        if self._entry is not None or message.sequence <= self._begun:
            raise InvalidArgumentError(
                f"entry {message.sequence} begins after entry {self._begun}",
                field="entries.sequence",
                limit="growing, each after the bytes of the one before",
            )
        self._begun = message.sequence
        size = sum(sum(part.wire_sizes or part.frame_sizes) for part in message.parts)
        happened_ms = self._happened_ms(message)
        self._entry = entry = _Entry(message.sequence, size, happened_ms)
        try:
            self._admit(entry, self._ahead.pop(message.sequence), message)
        except UnavailableError:
            raise  # it is not the entry's fault
        except KvorumError as error:
            self._refuse(entry, error)
        if not entry.left:
            self._end(entry)

    def _admit(
        self, entry: _Entry, answer: _Answer, message: replication_pb2.ReplicateEntry
    ) -> None:
        if isinstance(answer, KvorumError):
            raise answer
        if isinstance(answer, ReplicaGrant):
            entry.grant_id = answer.id
            entry.parts = [
                self._place(message, part, extent)
                for part, extent in zip(message.parts, answer.extents, strict=True)
            ]

    def _place(
        self,
        message: replication_pb2.ReplicateEntry,
        part: replication_pb2.ReplicatePart,
        extent: Extent,
    ) -> PartWriter | CompressedPartWriter:
        """Return what takes the bytes of a part."""
        whole = self._driver.view(extent), extent.frame_sizes, extent.frame_crc32c
        if not part.wire_sizes:
            return PartWriter(*whole)
        fingerprint = self._driver.namespace(
            NamespaceId(message.tenant, message.namespace)
        ).fingerprint
        expand = self._coding.expander(part.wire_codec, fingerprint)
        return CompressedPartWriter(*whole, WireEncoding(tuple(part.wire_sizes), expand))

    def _event(self, message: replication_pb2.ReplicateEntry) -> ApplyTombstone | BeginReplica:
        namespace, block = NamespaceId(message.tenant, message.namespace), message.block
        if message.tombstone:
            return ApplyTombstone(namespace, block.key, block.slot, message.clock)
        return BeginReplica(self._block(namespace, message))

    def _block(
        self, namespace: NamespaceId, message: replication_pb2.ReplicateEntry
    ) -> ReplicaBlock:
        return ReplicaBlock(
            namespace=namespace,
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
        )

    def _happened_ms(self, message: replication_pb2.ReplicateEntry) -> int:
        return max(self._driver.clock.now_ms() - min(message.age_ms, _AGE_MS_MAX), 0)

    def _write(self, chunk: replication_pb2.ReplicateChunk, data: memoryview) -> None:
        entry = self._entry
        if entry is None or chunk.sequence != entry.sequence or data.nbytes > entry.left:
            raise InvalidArgumentError(
                f"{data.nbytes} bytes of entry {chunk.sequence} came out of order",
                field="chunks.sequence",
                limit="the entry that began last, and its size",
            )
        entry.left -= data.nbytes
        if entry.grant_id is not None:
            try:
                check_range(chunk.part, 0, len(entry.parts) - 1, "chunks.part")
                part = entry.parts[chunk.part]
                self._has_expanded |= isinstance(part, CompressedPartWriter)
                part.take(chunk.offset, data)
            except KvorumError as error:
                self._refuse(entry, error)
        if not entry.left:
            self._end(entry)

    def _end(self, entry: _Entry) -> None:
        """All bytes of the entry came."""
        self._complete.append(entry)
        self._entry = None

    async def _commit(self) -> None:
        """Make visible what is complete, in order, and acknowledge it."""
        done, self._complete = self._complete, []
        # No part takes more than its own bytes, so all parts are complete. From here on they are
        # the engine's: they must not be aborted if we are cancelled.
        granted = [entry for entry in done if entry.grant_id is not None]
        commits = [CommitReplica(entry.grant_id) for entry in granted if entry.grant_id is not None]
        try:
            outcomes = await self._driver.tell_all(commits)
        except OverloadedError:
            self._complete = done  # the engine never heard of it
            raise
        for entry, outcome in zip(granted, outcomes, strict=True):
            entry.grant_id = None
            if isinstance(outcome, KvorumError):
                self._refuse(entry, outcome)
        if done:
            self.acknowledged = done[-1].sequence

    def _refuse(self, entry: _Entry, error: KvorumError) -> None:
        # An overloaded node refuses many; the peer counts all of them, one line tells why.
        level = logging.DEBUG if self._has_refused else logging.WARNING
        self._has_refused = True
        _LOG.log(level, "replica refused: sequence=%d: %s", entry.sequence, error)
        self._refused.append(entry.sequence)
        self._give_up(entry, is_corrupt=isinstance(error, ChecksumError))

    def _give_up(self, entry: _Entry, *, is_corrupt: bool = False) -> None:
        if entry.grant_id is not None:
            self._driver.post(AbortReplica(entry.grant_id, is_corrupt))
        entry.grant_id = None
        entry.parts = []


def first_run(
    entries: Iterable[replication_pb2.ReplicateEntry],
) -> list[replication_pb2.ReplicateEntry]:
    """Return the entries at the front of which none depends on what becomes of another.

    They are blocks with keys of their own, or deletes.
    """
    run: list[replication_pb2.ReplicateEntry] = []
    keys = set[bytes]()
    for entry in entries:
        if run and (entry.tombstone != run[0].tombstone or entry.sequence <= run[-1].sequence):
            break
        if not entry.tombstone and entry.block.key in keys:
            break
        keys.add(entry.block.key)
        run.append(entry)
    return run


class ReplicationService(replication_pb2_grpc.ReplicationServiceServicer):
    """The handlers of `ReplicationService`.

    Args:
        desk: what the handlers share.
        membership: remembers who called.
        resend: sends blocks again to whoever lost them.
    """

    def __init__(self, desk: ServiceContext, membership: Membership, resend: Resend) -> None:
        self._desk = desk
        self._resend = resend
        self._membership = membership
        self._streams: dict[str, object] = {}
        self._pipes: set[asyncio.Timeout] = set()
        self._ended = False

    def end(self) -> None:
        """End every pipe with a typed error, and refuse new ones: the node goes."""
        self._ended = True
        for pipe in self._pipes:
            pipe.reschedule(0)

    async def Hello(
        self, request: replication_pb2.HelloRequest, context: Context
    ) -> replication_pb2.HelloResponse:
        """Hear a member, and answer."""
        self._desk.gatekeeper.peer(request.context, context)
        name = self._peer(request.caller)
        self._membership.called(name, request.caller.incarnation, draining=request.draining)
        return replication_pb2.HelloResponse(
            answerer=self._desk.lifecycle.answerer(),
            draining=self._desk.lifecycle.draining,
            unix_ms=max(self._desk.driver.clock.unix_ms(), 0),
            hot_slots=self._membership.hot.own,
        )

    async def Digest(
        self, request: replication_pb2.DigestRequest, context: Context
    ) -> replication_pb2.DigestResponse:
        """Say what this node holds of a namespace."""
        self._desk.gatekeeper.peer(request.context, context)
        name = NamespaceId(request.tenant, request.namespace)
        held = await self._desk.driver.tell(AskDigest(name))
        return replication_pb2.DigestResponse(
            sums=held.sums, blocks=held.blocks, has_room=held.has_room
        )

    async def Outline(
        self, request: replication_pb2.OutlineRequest, context: Context
    ) -> replication_pb2.OutlineResponse:
        """Sketch the blocks of some slots."""
        self._desk.gatekeeper.peer(request.context, context)
        check_count(request.buckets, BUCKETS, "buckets", low=0)
        check_count(request.slots, limits.SLOTS, "slots", low=0)
        slots = [slot for bucket in request.buckets for slot in slots_of(bucket)]
        name = NamespaceId(request.tenant, request.namespace)
        event = AskOutline(name, (*slots, *request.slots), request.width)
        return replication_pb2.OutlineResponse(sketch=await self._desk.driver.tell(event))

    async def Audit(
        self, request: replication_pb2.AuditRequest, context: Context
    ) -> replication_pb2.AuditResponse:
        """Say what is the matter with blocks that a member holds."""
        self._desk.gatekeeper.peer(request.context, context)
        check_count(request.claims, CLAIMS_MAX, "claims", low=0)
        claims = tuple(
            Claim(one.key, one.slot, one.group, one.clock, one.overwrite) for one in request.claims
        )
        name = NamespaceId(request.tenant, request.namespace)
        found = await self._desk.driver.tell(CheckClaims(name, claims))
        return replication_pb2.AuditResponse(**found._asdict())

    async def Resend(
        self, request: replication_pb2.ResendRequest, context: Context
    ) -> replication_pb2.ResendResponse:
        """Send a member blocks that it lost."""
        self._desk.gatekeeper.peer(request.context, context)
        name = self._peer(request.caller)
        self._membership.require_current(name, request.caller.incarnation)
        check_count(request.blocks, limits.BATCH_ITEMS_MAX, "blocks", low=0)
        space = NamespaceId(request.tenant, request.namespace)
        slots = {block.key: block.slot for block in request.blocks}
        return replication_pb2.ResendResponse(
            answerer=self._desk.lifecycle.answerer(),
            held=await self._resend(name, space, slots),
        )

    async def Prune(
        self, request: replication_pb2.PruneRequest, context: Context
    ) -> replication_pb2.PruneResponse:
        """Report copies of evicted blocks, and evict segments whose prefix is gone."""
        self._desk.gatekeeper.peer(request.context, context)
        return await handle_prune(self._desk.driver, request)

    async def Replicate(  # type: ignore[override]  # frames, not messages
        self,
        requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]],
        context: Context,
    ) -> None:
        """Take a peer's history; see `ReplicaStream`."""
        # Nothing else would end a pipe, and a node that goes would wait for it in vain.
        async with asyncio.timeout(0 if self._ended else None) as pipe:
            self._pipes.add(pipe)
            try:
                await self._replicate(requests, context)
            except asyncio.CancelledError:
                if self._ended:
                    raise DrainingError("the node ends", field="node") from None
                raise
            finally:
                self._pipes.discard(pipe)

    async def _replicate(
        self, requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]], context: Context
    ) -> None:
        opening = _opening(await _next(requests))
        self._desk.gatekeeper.peer(opening.context, context)
        name = self._peer(opening.sender)
        self._membership.require_current(name, opening.sender.incarnation)
        await self._be_informed()
        stream = ReplicaStream(self._desk.driver)
        mine = self._streams[name] = object()
        try:
            while (frame := await _next(requests)) is not None:
                # The peer has opened another stream: this one is of a connection that died
                # without a word, and what it still brings would come out of order.
                if self._streams.get(name) is not mine:
                    raise DeadlineError(f"{name} has opened another pipe", field="open")
                await stream.take(frame)
                self._note(name, stream)
                answer = replication_pb2.ReplicateResponse(
                    acknowledged_sequence=stream.acknowledged,
                    refused_sequences=stream.take_refused(),
                    wire_codecs=WIRE_CODECS,
                )
                async with asyncio.timeout(SILENCE_S_MAX):
                    await context.write(answer)
        finally:
            stream.abort()
            if self._streams.get(name) is mine:
                del self._streams[name]
                self._desk.lifecycle.caught_up(name)

    async def _be_informed(self) -> None:
        """Let a pipe begin once this node knows which namespaces there are, or might not learn it.

        What it has not heard of it refuses for good, and that is then left to repair.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(INFORMED_S_MAX):
                await self._desk.groups.view.reached(1)

    def _peer(self, caller: common_pb2.Answerer) -> str:
        if not self._membership.knows(caller.node):
            raise PermissionDeniedError(
                f"{caller.node!r:.140} is no other member",
                field="caller.node",
                limit="another member of the cluster file",
            )
        if not caller.incarnation:
            raise InvalidArgumentError(
                "the caller has no incarnation", field="caller.incarnation", limit="at least 1"
            )
        return caller.node

    def _note(self, name: str, stream: ReplicaStream) -> None:
        if stream.behind_since_ms is None:
            self._desk.lifecycle.caught_up(name)
        else:
            self._desk.lifecycle.announced(name, stream.behind_since_ms)


async def _next(
    requests: AsyncIterator[Frame[replication_pb2.ReplicateRequest]],
) -> Frame[replication_pb2.ReplicateRequest] | None:
    """Return the next message; None at the end of the stream.

    Raises:
        TimeoutError: the peer has been silent for too long.
    """
    async with asyncio.timeout(SILENCE_S_MAX):
        return await anext(requests, None)


def _opening(
    frame: Frame[replication_pb2.ReplicateRequest] | None,
) -> replication_pb2.ReplicateOpen:
    if frame is None or not frame.head.HasField("open"):
        raise InvalidArgumentError(
            "the first message does not open the pipe", field="open", limit="the first message"
        )
    return frame.head.open
