"""Packs arena ranges into gRPC frames of at most 1 MiB without copying."""

from __future__ import annotations

from typing import Final, Generic, TypeVar

from google.protobuf.message import Message

from kvorum.core import limits
from kvorum.v1.frames import Frame

HeadT = TypeVar("HeadT", bound=Message)

CHUNK_HEAD_BYTES: Final = 32
"""Upper bound on the header bytes of one chunk."""

FRAME_HEAD_BYTES: Final = 9
"""Upper bound on the header bytes for one layer frame's size and checksum."""


class FramePacker(Generic[HeadT]):
    """A frame under construction: at most 1 MiB of payload and about 1 MiB of header.

    Attributes:
        head: the header message, initially empty. The caller adds a chunk for each `add`.
        room: payload bytes that still fit.
    """

    def __init__(self, head: HeadT) -> None:
        self.head = head
        self.room = limits.FRAME_BYTES
        self._head_room = limits.FRAME_BYTES
        self._pieces: list[memoryview] = []

    @property
    def full(self) -> bool:
        """Whether the payload or header limit is reached."""
        return self.room <= 0 or self._head_room <= 0

    @property
    def empty(self) -> bool:
        """Whether nothing was added."""
        return self._head_room == limits.FRAME_BYTES

    def add(self, data: memoryview, head_bytes: int = CHUNK_HEAD_BYTES) -> None:
        """Append payload, which must not change until the frame is encoded.

        Args:
            data: at most `room` bytes.
            head_bytes: estimated growth of the header.
        """
        if data.nbytes:
            self._pieces.append(data)
        self.room -= data.nbytes
        self._head_room -= head_bytes

    def frame(self) -> Frame[HeadT]:
        """Return the finished frame."""
        return Frame(self.head, pieces=self._pieces)
