"""Receives block parts from a gRPC caller directly into the arena.

Memory is allocated when an item's first bytes arrive, so merely declaring items costs nothing.
Frames are verified as they arrive. Whatever is uncommitted when the call ends is aborted and its
memory released.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

import grpc.aio

from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import (
    ChecksumError,
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    TooLargeError,
)
from kvorum.core.validation import check_count
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.control.rpc.proto_conversion import check_payload, not_owned
from kvorum.node.engine.events.base import Condition, NamespaceId, WriteItem, WriteReply
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    WriteSpan,
)
from kvorum.node.runtime.driver import EngineClient
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame

CONDITIONS: Final = {
    cache_pb2.PUT_CONDITION_UNSPECIFIED: Condition.IF_ABSENT,
    cache_pb2.PUT_CONDITION_IF_ABSENT: Condition.IF_ABSENT,
    cache_pb2.PUT_CONDITION_OVERWRITE: Condition.OVERWRITE,
    cache_pb2.PUT_CONDITION_IF_GROUP: Condition.IF_GROUP,
}


class PartWriter:
    """Writes one part into its arena extent and verifies its frames."""

    def __init__(
        self, view: memoryview, frame_sizes: Sequence[int], frame_crc32c: Sequence[int]
    ) -> None:
        self.written = 0
        self._view = view
        self._frame_crc32c = frame_crc32c
        self._sums = FrameSums(frame_sizes)

    @property
    def complete(self) -> bool:
        """Whether all bytes have arrived."""
        return self.written == self._view.nbytes

    def write(self, offset: int, data: memoryview) -> None:
        """Write the next chunk.

        Raises:
            InvalidArgumentError: the offset is out of order.
            TooLargeError: the chunk exceeds the declared size.
            ChecksumError: a completed frame has the wrong CRC-32C.
        """
        check_next(self.written, offset, data.nbytes, self._view.nbytes)
        end = offset + data.nbytes
        target = self._view[offset:end]
        target[:] = data
        self.written = end
        self._sums.update(target)  # checksum the arena copy, not the message
        self._sums.verify(self._frame_crc32c)


def check_next(written: int, offset: int, size: int, whole: int) -> None:
    """Check that a chunk directly follows the bytes written and stays within the part."""
    if offset != written:
        raise InvalidArgumentError(
            f"chunk out of order: expected offset {written}, got {offset}",
            field="chunks.offset",
            hint="send chunks in order and without gaps",
        )
    if offset + size > whole:
        raise TooLargeError(
            f"chunk ends at {offset + size} bytes, beyond the declared size",
            field="chunks.length",
            limit=f"{whole} bytes",
        )


class _IncomingItem(NamedTuple):
    """An item being received: its position in a write batch, and its writer."""

    grant_id: int
    position: int
    part_writer: PartWriter


class PutStream:
    """One `Put` call. `opening` is validated; `owned` says which items this shard owns."""

    def __init__(
        self,
        driver: EngineClient,
        namespace: NamespaceId,
        opening: cache_pb2.PutOpen,
        owned: Sequence[bool],
    ) -> None:
        self._driver = driver
        self._namespace = namespace
        self._opening = opening
        self._incoming: dict[int, _IncomingItem] = {}
        self._results: dict[int, WriteReply | KvorumError] = {
            index: not_owned(index) for index, ours in enumerate(owned) if not ours
        }

    async def receive(self, frames: AsyncIterator[Frame[cache_pb2.PutRequest]]) -> None:
        """Receive every message, dropping each one before its commit is awaited.

        An error in one item rejects only that item.

        Raises:
            InvalidArgumentError: a message is malformed, so the stream cannot continue.
            TooLargeError: a message has more than 1 MiB of payload.
        """
        async for frame in frames:
            complete = await self._copy(frame)
            del frame
            await self._commit(complete)

    async def _copy(self, frame: Frame[cache_pb2.PutRequest]) -> Sequence[int]:
        """Copy a message's payload to the arena and return the items that it completes."""
        check_frame(frame, len(self._opening.items))
        await self._begin({chunk.item: None for chunk in frame.head.chunks if chunk.length})
        start = 0
        complete = []
        for chunk in frame.head.chunks:
            data = frame.payload[start : start + chunk.length]
            start += chunk.length
            if chunk.item in self._incoming and self._write(chunk, data):
                complete.append(chunk.item)
        return complete

    def results(self) -> list[WriteReply | KvorumError]:
        """Return each item's result. Call `abort` first; incomplete items are errors."""
        return [
            self._results.get(index) or _incomplete(index, 0, item)
            for index, item in enumerate(self._opening.items)
        ]

    def abort(self) -> None:
        """Release the memory of all uncommitted items."""
        for index, one in list(self._incoming.items()):
            item = self._opening.items[index]
            self._reject(index, _incomplete(index, one.part_writer.written, item))

    async def _begin(self, mentioned: dict[int, None]) -> None:
        """Allocate memory for the items that first appear in this message."""
        known = self._results.keys() | self._incoming.keys()
        new = [index for index in mentioned if index not in known]
        if not new:
            return
        batch = await self._driver.apply(
            BeginWriteBatch(
                self._namespace,
                self._opening.namespace.fingerprint_digest,
                self._opening.writer,
                CONDITIONS[self._opening.condition],
                [_write_item(self._opening.items[index]) for index in new],
            )
        )
        for position, (index, reply) in enumerate(zip(new, batch.answers, strict=True)):
            if isinstance(reply, WriteSpan):
                item = self._opening.items[index]
                view = self._driver.span(reply.offset, reply.size)
                part_writer = PartWriter(view, item.frame_sizes, item.frame_crc32c)
                self._incoming[index] = _IncomingItem(batch.grant_id, position, part_writer)
            else:
                self._results[index] = reply

    def _write(self, chunk: cache_pb2.PutChunk, data: memoryview) -> bool:
        """Write a chunk and return whether it completes its item."""
        part_writer = self._incoming[chunk.item].part_writer
        try:
            part_writer.write(chunk.offset, data)
        except KvorumError as error:
            self._reject(chunk.item, error)
            return False
        return part_writer.complete

    async def _commit(self, complete: Sequence[int]) -> None:
        """Commit complete items, with one event per write batch."""
        if not complete:
            return
        batches: dict[int, dict[int, int]] = {}
        # The engine owns them from here on, so a cancellation must not abort them.
        taken = {index: self._incoming.pop(index) for index in complete}
        for index, one in taken.items():
            batches.setdefault(one.grant_id, {})[one.position] = index
        events = [CommitWriteBatch(grant, tuple(batch)) for grant, batch in batches.items()]
        try:
            answers = await self._driver.apply_all(events)
        except OverloadedError:
            self._incoming |= taken  # the commit was not sent
            raise
        for batch, reply in zip(batches.values(), answers, strict=True):
            if isinstance(reply, KvorumError):
                raise reply
            self._results.update(zip(batch.values(), reply, strict=True))

    def _reject(self, index: int, error: KvorumError) -> None:
        one = self._incoming.pop(index)
        is_corrupt = isinstance(error, ChecksumError)
        self._driver.post(AbortWriteBatch(one.grant_id, (one.position,), is_corrupt))
        self._results[index] = error


async def messages(context: Context) -> AsyncIterator[Frame[cache_pb2.PutRequest]]:
    """Yield the caller's messages, dropping each one before the next is read.

    gRPC's iterator keeps the previous message alive, which costs an extra MiB per store.
    """
    while True:
        arrived = [await context.read()]
        if arrived[0] is grpc.aio.EOF:
            return
        yield arrived.pop()  # the consumer holds the only reference


def _write_item(item: cache_pb2.PutItem) -> WriteItem:
    return WriteItem(
        key=item.block.key,
        parent=item.parent,
        index=item.index,
        slot=item.block.slot,
        part=item.part,
        parts=item.parts,
        frame_sizes=tuple(item.frame_sizes),
        frame_crc32c=tuple(item.frame_crc32c),
        if_group=item.if_group,
        codec=item.codec,
    )


def check_frame(frame: Frame[cache_pb2.PutRequest], items: int) -> None:
    """Check a payload message of a store that declared `items` items."""
    if frame.head.HasField("open"):
        raise InvalidArgumentError(
            "only the first message of a store may set open",
            field="open",
            hint="start a new call for another store",
        )
    check_count(frame.head.chunks, limits.BATCH_ITEMS_MAX, "chunks", low=0)
    check_payload(frame.payload.nbytes, [chunk.length for chunk in frame.head.chunks])
    for index, chunk in enumerate(frame.head.chunks):
        if chunk.item >= items:
            raise InvalidArgumentError(
                f"unknown item {chunk.item}",
                field=f"chunks[{index}].item",
                limit=f"0 to {items - 1}",
            )


def _incomplete(index: int, written: int, item: cache_pb2.PutItem) -> InvalidArgumentError:
    size = sum(item.frame_sizes)
    return InvalidArgumentError(
        f"incomplete item: received {written} of {size} bytes",
        field=f"open.items[{index}]",
        limit=f"{size} bytes",
    )
