"""Packs arena ranges into gRPC frames of at most 1 MiB without copying."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeAlias, TypeVar

from google.protobuf.message import Message

from kvorum.core import limits
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame

HeadT = TypeVar("HeadT", bound=Message)
Send: TypeAlias = "Callable[[Frame[cache_pb2.GetResponse]], Awaitable[None]]"
"""Passes a frame to gRPC, which has copied the payload when it returns."""

CHUNK_HEAD_BYTES: Final = 32
"""Upper bound on the header bytes of one chunk."""

FRAME_HEAD_BYTES: Final = 9
"""Upper bound on the header bytes for one layer frame's size and checksum."""

_NOTHING: Final = memoryview(b"")


class FramePacker(Generic[HeadT]):
    """A frame under construction: at most 1 MiB of payload and about 1 MiB of header.

    Attributes:
        head: the header message, initially empty. The caller adds a chunk for each `add`.
        room: payload bytes that still fit.
        head_room: likewise for the header.
    """

    def __init__(self, head: HeadT) -> None:
        self.head = head
        self.room = limits.FRAME_BYTES
        self.head_room = limits.FRAME_BYTES
        self._pieces: list[memoryview] = []

    @property
    def full(self) -> bool:
        """Whether the payload or header limit is reached."""
        return self.room <= 0 or self.head_room <= 0

    @property
    def empty(self) -> bool:
        """Whether nothing was added."""
        return self.head_room == limits.FRAME_BYTES

    def add(self, data: memoryview, head_bytes: int = CHUNK_HEAD_BYTES) -> None:
        """Append payload, which must not change until the frame is encoded.

        Args:
            data: at most `room` bytes.
            head_bytes: estimated growth of the header.
        """
        if data.nbytes:
            self._pieces.append(data)
        self.room -= data.nbytes
        self.head_room -= head_bytes

    def frame(self) -> Frame[HeadT]:
        """Return the finished frame."""
        return Frame(self.head, pieces=self._pieces)


class GetWriter:
    """Writes the items of a `Get` response. A full frame is sent when the next chunk needs room."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._frame = FramePacker(cache_pb2.GetResponse())

    async def write(
        self, item: int, header: cache_pb2.ItemHeader, data: memoryview, offset: int = 0
    ) -> None:
        """Append an item's bytes from `offset` on. Only its first chunk carries the header."""
        while data.nbytes:
            frame = await self._open_frame()
            piece = data[: frame.room]
            chunk = frame.head.chunks.add(item=item, offset=offset, length=piece.nbytes)
            frame.add(piece)
            if not offset:
                chunk.header.CopyFrom(header)
                frame.add(_NOTHING, FRAME_HEAD_BYTES * len(header.frame_sizes))
            offset += piece.nbytes
            data = data[piece.nbytes :]

    async def write_empty(self, chunk: cache_pb2.GetChunk) -> None:
        """Append a chunk without payload, which reports a miss or aborts an item."""
        frame = await self._open_frame()
        frame.head.chunks.append(chunk)
        frame.add(_NOTHING)

    async def flush(self) -> None:
        """Send the current frame, unless it is empty."""
        frame, self._frame = self._frame, FramePacker(cache_pb2.GetResponse())
        if not frame.empty:
            await self._send(frame.frame())

    async def _open_frame(self) -> FramePacker[cache_pb2.GetResponse]:
        if self._frame.full:
            await self.flush()
        return self._frame
