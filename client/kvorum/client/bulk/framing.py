"""Framing: frames off one connection, each checked before anything in it counts."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Final, NoReturn, TypeVar

from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.stream import Stream
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.v1.bulk import FDS, HEADER_BYTES, Header, check_body, parse_header

T = TypeVar("T")

ROOM_BYTES: Final = 16 << 10
_DESCRIPTORS_MAX: Final = 8


class Framing:
    """The reading side of a connection.

    Attributes:
        node: name of the node at the other end.
        stream: the connection.
        room: where frames are received without their payload, for as long as no other is.
        came: bytes that the last call brought there, for who asks for a usual answer.

    Args:
        stream: the connection.
        with_descriptors: whether file descriptors may come.
    """

    def __init__(self, stream: Stream, *, with_descriptors: bool) -> None:
        self.node = stream.peer
        self.stream = stream
        self._with_descriptors = with_descriptors
        self.room = memoryview(bytearray(ROOM_BYTES))
        self.came = 0
        self._head = self.room[:HEADER_BYTES]
        self._ahead = self.room[:0]

    @property
    def open(self) -> bool:
        """Whether the channel can be used."""
        return self.stream.open

    def close(self) -> None:
        """Close the connection; nobody may be using it."""
        self.stream.close()

    def receive_descriptors(self, patience: Patience) -> tuple[Header, bytes, list[int]]:
        """Return a frame without its payload, and the descriptors that came with it."""
        if not self._with_descriptors:
            return (*self.receive_frame(patience), [])
        room = self._head
        descriptors = self.stream.receive_with_descriptors(room, patience, _DESCRIPTORS_MAX)
        try:
            header = self.parsed_head(room)
            if descriptors and not header.flags & FDS:
                self.refuse(ChecksumError("descriptors came unannounced", field="header.flags"))
            return header, self.receive_body(header, patience), descriptors
        except BaseException:
            close_all(descriptors)
            raise

    @property
    def ahead(self) -> int:
        """Bytes that came with a frame and lie behind it."""
        return len(self._ahead)

    def put_back(self) -> None:
        """What came to `room` last was not taken: the next frame begins with it."""
        self._ahead = self.room[: self.came]

    def receive_frame(self, patience: Patience, guess: int = 0) -> tuple[Header, bytes]:
        """Return header and body of the next frame; its payload, if any, is still to come.

        Args:
            patience: how long it may take.
            guess: bytes that the body probably has: header and body then come by one call. What is
                read too much is `ahead`, and `fill` and the next frame begin with it.
        """
        if guess or self._ahead:
            return self._receive_guessed(patience, guess)
        room = self._head
        self.stream.receive(room, patience)
        header = self.parsed_head(room)
        return header, self.receive_body(header, patience)

    def _receive_guessed(self, patience: Patience, guess: int) -> tuple[Header, bytes]:
        room, got = self.room, len(self._ahead)
        if got:
            room[:got] = bytes(self._ahead)
            self._ahead = room[:0]
        want = max(got, min(HEADER_BYTES + guess, ROOM_BYTES))
        while got < HEADER_BYTES:
            got += self.stream.receive_any(room[got:want], patience)
        header = self.parsed_head(self._head)
        end = HEADER_BYTES + header.body_bytes
        if end > ROOM_BYTES:
            large = memoryview(bytearray(end))
            large[:got], room = room[:got], large
        if got < end:
            self.stream.receive(room[got:end], patience)
            got = end
        body = bytes(room[HEADER_BYTES:end])
        self.parsed(check_body, header, body)
        self._ahead = room[end:got]
        return header, body

    def fill(self, pieces: Sequence[memoryview], patience: Patience) -> None:
        """Fill pieces of memory, one after the other, with what follows a frame."""
        while self._ahead and pieces:
            first = pieces[0]
            count = min(len(first), len(self._ahead))
            first[:count] = self._ahead[:count]
            self._ahead = self._ahead[count:]
            pieces = [first[count:], *pieces[1:]] if count < len(first) else pieces[1:]
        if pieces:
            self.stream.scatter(pieces, patience)

    def receive_body(self, header: Header, patience: Patience) -> bytes:
        """Return the body that follows a header."""
        size = header.body_bytes
        room = self.room[:size] if size <= ROOM_BYTES else memoryview(bytearray(size))
        if size:
            self.stream.receive(room, patience)
        body = bytes(room)
        self.parsed(check_body, header, body)
        return body

    def parsed(self, parse: Callable[[Header, bytes], T], header: Header, body: bytes) -> T:
        """Take a body apart; one that is malformed makes the channel useless."""
        try:
            return parse(header, body)
        except KvorumError as error:
            self.refuse(error)

    def parsed_head(self, room: memoryview) -> Header:
        """Return a header, as `parsed`."""
        try:
            return parse_header(room)
        except KvorumError as error:
            self.refuse(error)

    def refuse(self, error: KvorumError) -> NoReturn:
        """Close the channel, on which nothing can be understood any more.

        Raises:
            KvorumError: `error`.
        """
        self.close()
        raise error


def close_all(descriptors: Sequence[int]) -> None:
    """Close file descriptors."""
    for descriptor in descriptors:
        os.close(descriptor)
