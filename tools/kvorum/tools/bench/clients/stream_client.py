"""Base class of the raw socket, Redis and memcached clients.

Every request, and every response except for its payload, is known in advance. They are encoded
outside the timed section, and payload moves directly between the socket and the caller's buffers.
"""

from __future__ import annotations

import abc
from collections.abc import Sequence
from dataclasses import dataclass

from kvorum.tools.bench.clients.base import Blocks, WrongBytesError, cut
from kvorum.tools.bench.results import Cell
from kvorum.tools.bench.stream import HEADER_BYTES, Stream, receive_blocks, send_blocks


@dataclass(frozen=True, slots=True, kw_only=True)
class Messages:
    """The bytes on the wire for one slot. Marks go before each block and after the last."""

    put_marks: Sequence[bytes]
    put_response: bytes
    get_request: bytes
    get_marks: Sequence[bytes]
    lookup_request: bytes
    lookup_response: bytes


def marks(heads: Sequence[bytes], tail: bytes = b"") -> list[bytes]:
    """Return the marks of a text protocol, in which CRLF follows every value."""
    return [heads[0], *(b"\r\n" + head for head in heads[1:]), b"\r\n" + tail]


class StreamClient(abc.ABC):
    """One connection. Keys are overwritten in every round, so that the server reuses its memory."""

    def __init__(self, client: int, stream: Stream) -> None:
        self._client = client
        self._stream = stream
        self._cell = Cell(size_bytes=1, count=1)
        self._slots: Sequence[Blocks] = ()
        self._messages: list[Messages] = []
        self._sums: dict[int, list[int]] = {}

    @abc.abstractmethod
    def encode(self, cell: Cell, slot: int) -> Messages:
        """Return the messages of a slot."""

    def keys(self, cell: Cell, slot: int) -> list[bytes]:
        """Return the keys of a slot's blocks, which differ between block sizes."""
        prefix = b"%d-%d-%d" % (self._client, cell.size_bytes, slot)
        return [(b"%s-%d" % (prefix, at)).rjust(HEADER_BYTES, b"k") for at in range(cell.count)]

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Encode the messages."""
        self._cell, self._slots = cell, slots
        self._messages = [self.encode(cell, slot) for slot in range(len(slots))]
        self._stream.polls = cell.clients == 1

    def put(self, slot: int) -> None:
        """Send the blocks, and wait until the server has them."""
        messages = self._messages[slot]
        self._sums[slot] = send_blocks(
            self._stream, self._slots[slot], messages.put_marks, crc=self._cell.crc
        )
        self._stream.expect(messages.put_response)

    def locate(self) -> None:  # noqa: B027  # no protocol needs it
        """Do nothing."""

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Receive the blocks into the caller's buffer."""
        messages = self._messages[slot]
        self._stream.send((messages.get_request,))
        blocks = cut(into, self._cell.size_bytes)
        sums = receive_blocks(self._stream, blocks, messages.get_marks, crc=self._cell.crc)
        if sums != self._sums[slot]:
            raise WrongBytesError(f"CRC-32C mismatch in slot {slot}")
        return blocks

    def lookup(self, slot: int) -> None:
        """Check that the slot's first block exists."""
        messages = self._messages[slot]
        self._stream.send((messages.lookup_request,))
        self._stream.expect(messages.lookup_response)

    def load(self) -> None:
        """Do one lookup."""
        self.lookup(0)

    def close(self) -> None:
        """Disconnect."""
        self._stream.close()
