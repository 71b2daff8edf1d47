"""Reassembles a gRPC `Get` response stream into blocks. Does no I/O.

Order, offsets, sizes, the part group and each frame's CRC-32C are checked against the request. An
item counts as received only after its last frame is verified.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvorum.client.buffers.destinations import Destination
from kvorum.client.errors import parse_miss_reason
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.core.miss_reason import MissReason
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame


@dataclass(frozen=True, slots=True)
class ExpectedItem:
    """One requested item. `frame_sizes` is None if any sizes are acceptable."""

    position: int
    group: int
    frame_sizes: tuple[int, ...] | None


class _Item:
    def __init__(self, expected: ExpectedItem) -> None:
        self.expected = expected
        self.received = 0
        self.size = 0
        self.codec = 0
        # True if received, a reason if missing, False if another request holds the claim.
        self.outcome: MissReason | bool | None = None
        self.sizes: Sequence[int] = ()
        self._expected_sums: Sequence[int] = ()
        self._sums = FrameSums(())

    @property
    def begun(self) -> bool:
        return bool(self.sizes)

    def begin(self, header: cache_pb2.ItemHeader) -> None:
        """Validate the item's header against the request."""
        sizes = tuple(header.frame_sizes)
        wanted = self.expected.frame_sizes
        if header.group != self.expected.group:
            raise ChecksumError(
                f"part group mismatch: expected {self.expected.group}, got {header.group}",
                field="header.group",
            )
        self.codec = header.codec
        # Encoded frames have any size; the destination bounds them.
        other = wanted is not None and not self.codec and sizes != wanted
        if not sizes or 0 in sizes or other:
            raise ChecksumError(
                f"invalid frame sizes {sizes}: expected {wanted}", field="header.frame_sizes"
            )
        if len(header.frame_crc32c) != len(sizes):
            raise ChecksumError(
                f"expected {len(sizes)} checksums, got {len(header.frame_crc32c)}",
                field="header.frame_crc32c",
            )
        self.sizes, self._expected_sums = sizes, tuple(header.frame_crc32c)
        self.size = sum(sizes)
        self._sums = FrameSums(sizes)

    def check(self, data: memoryview) -> None:
        """Checksum the next bytes; raises `ChecksumError` if they complete a corrupt frame."""
        self._sums.update(data)
        self._sums.verify(self._expected_sums)
        self.received += data.nbytes


class GetAssembler:
    """One response stream. `claim` and `done` are as in the bulk `GetRequest`."""

    def __init__(
        self,
        expected: Sequence[ExpectedItem],
        destination: Destination,
        claim: Callable[[int], bool],
        done: Callable[[int, MissReason | bool], None],
    ) -> None:
        self.payload_bytes = 0
        self.corrupt = 0
        self._items = [_Item(item) for item in expected]
        self._open = len(self._items)
        self._destination = destination
        self._claim = claim
        self._done = done

    @property
    def finished(self) -> bool:
        """Whether every item has an outcome."""
        return not self._open

    def feed(self, frame: Frame[cache_pb2.GetResponse] | None) -> None:
        """Process one response message.

        Raises:
            ChecksumError: the message violates the protocol, so the stream must be abandoned.
        """
        if frame is None:  # gRPC yields None for an unparsable message
            raise ChecksumError("unparsable Get response", field="response")
        self.payload_bytes += frame.payload.nbytes
        if sum(chunk.length for chunk in frame.head.chunks) != frame.payload.nbytes:
            raise ChecksumError(
                f"chunk lengths do not add up to the payload of {frame.payload.nbytes} bytes",
                field="chunks.length",
            )
        at = 0
        for chunk in frame.head.chunks:
            if chunk.item >= len(self._items):
                raise ChecksumError(f"unrequested item {chunk.item}", field="chunks.item")
            item = self._items[chunk.item]
            data = frame.payload[at : at + chunk.length]
            at += chunk.length
            if item.outcome is None:
                self._take_chunk(item, chunk, data)
            elif item.outcome is True:
                raise ChecksumError(f"duplicate item {chunk.item}", field="chunks.item")

    def _take_chunk(self, item: _Item, chunk: cache_pb2.GetChunk, data: memoryview) -> None:
        try:
            miss = parse_miss_reason(chunk.aborted or chunk.header.miss)
            if miss is not None:
                self._end(item, miss)
                return
            self._place(item, chunk, data)
        except KvorumError:
            self.corrupt += 1
            self._end(item, MissReason.CHECKSUM)

    def _place(self, item: _Item, chunk: cache_pb2.GetChunk, data: memoryview) -> None:
        position = item.expected.position
        if chunk.HasField("header"):
            if item.begun:
                raise ChecksumError(f"item {chunk.item} has two headers", field="chunks.header")
            item.begin(chunk.header)
            if not self._claim(position):
                self._end(item, reason=False)
                return
            self._destination.begin(position, item.size, item.codec, item.sizes)
        if not item.begun:
            raise ChecksumError(f"item {chunk.item} has no header", field="chunks.header")
        end = item.received + data.nbytes
        if chunk.offset != item.received or end > item.size:
            raise ChecksumError(
                f"unexpected bytes {chunk.offset} to {end}: received {item.received} of "
                f"{item.size}",
                field="chunks.offset",
            )
        item.check(data)
        self._destination.write(position, chunk.offset, data)
        if item.received == item.size:
            self._end(item, reason=True)

    def _end(self, item: _Item, reason: MissReason | bool) -> None:
        item.outcome = reason
        self._open -= 1
        self._done(item.expected.position, reason)
