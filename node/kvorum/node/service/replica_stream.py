"""ReplicaStream: takes the history of one peer, in order, and says how far it has come.

Entries arrive one after the other, each followed by its bytes. An entry that cannot be kept is
refused and its bytes are passed over; the peer counts it. What is not committed when the stream
ends is aborted: the peer sends it again.

The engine is asked for what one message needs in few turns: for all entries of a run at once, in
which none depends on another. Asking for each alone would take a busy machine longer than a peer
waits.

Expanding: bytes of one part that travel compressed, made whole in the arena, frame by frame.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    ChecksumError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import (
    AbortReplica,
    ApplyTombstone,
    BeginReplica,
    CommitReplica,
    Extent,
    NamespaceId,
    Outcome,
    ReplicaBlock,
    ReplicaGrant,
)
from kvorum.node.port.messages import Settle
from kvorum.node.service.put_stream import PartWriter, check_next
from kvorum.node.service.validation import (
    check_count,
    check_payload,
    check_range,
    check_replica,
)
from kvorum.v1 import replication_pb2
from kvorum.v1.frames import Frame

_LOG: Final = logging.getLogger(__name__)

_Answer: TypeAlias = "ReplicaGrant | Outcome | KvorumError"

_AGE_MS_MAX: Final = 2**62
_CODING: Final = "kvorum.node.replication.wire_codec"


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
