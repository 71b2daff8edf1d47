"""One stream between two nodes, which carries a connection for each of their groups.

Frames that are queued in the same turn of the event loop leave in one message. The connections take
turns, so one group's heartbeat waits for at most one message of another group's entries.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Mapping
from typing import Final, Protocol, TypeAlias

from kvorum.v1.raft_pb2 import ConnectionEvent

QUEUED_BYTES_MAX: Final = 32 << 20
"""Send queue limit per connection. Beyond it, the connection is closed."""
BATCH_BYTES_MAX: Final = 2 << 20
"""A message takes no further frame once it has this size."""
_BATCH_FRAMES_MAX: Final = 2_048
"""Limits the bytes that a message needs in addition to its frames."""
NOTICES_MAX: Final = 256
"""Unsent starts and ends of connections. Beyond it, the stream is closed."""
FIRST: Final = 0
"""The connection that starts with the stream."""

Write: TypeAlias = Callable[[list[bytes], list[ConnectionEvent]], Awaitable[object]]
"""Sends a message with these `frames` and `events`."""


class StreamMessage(Protocol):
    """A stream message in either direction."""

    @property
    def frames(self) -> Iterable[bytes]:
        """The frames of connection `FIRST`."""

    @property
    def events(self) -> Iterable[ConnectionEvent]:
        """The frames of the other connections, and the starts and ends."""


class Endpoint(Protocol):
    """A replica's side of its connections."""

    group: str

    def open(self, peer: str, connection: PeerConnection) -> bool:
        """Register a connection; return whether it is accepted."""

    def deliver(self, peer: str, connection: PeerConnection, frame: bytes) -> None:
        """Handle a received frame."""

    def release(self, peer: str, connection: PeerConnection) -> None:
        """Unregister a connection that has ended."""


class PeerConnection:
    """One group's connection on a stream, and its send queue.

    Attributes:
        number: identifies it on the stream.
        epoch: identifies it to the replica; set by the endpoint.
    """

    def __init__(self, stream: SharedStream, number: int, endpoint: Endpoint) -> None:
        self.number = number
        self.endpoint = endpoint
        self.epoch = 0
        self.frames: deque[bytes] = deque()
        self._stream = stream
        self._bytes = 0
        self._ended = asyncio.Event()

    @property
    def ended(self) -> bool:
        """Whether the connection is closed."""
        return self._ended.is_set()

    def put(self, frame: bytes) -> None:
        """Queue a frame, and close the connection if the queue overflows."""
        if self.ended:
            return
        if not self.frames:
            self._stream.schedule(self)
        self.frames.append(frame)
        self._bytes += len(frame)
        if self._bytes > QUEUED_BYTES_MAX:
            self.end()

    def take(self) -> bytes:
        """Remove and return the oldest queued frame."""
        frame = self.frames.popleft()
        self._bytes -= len(frame)
        return frame

    def end(self) -> None:
        """Close the connection and drop its queue. The endpoint is notified after this call."""
        if not self.ended:
            self._ended.set()
            self.frames.clear()
            asyncio.get_running_loop().call_soon(self._stream.remove, self)

    async def wait_ended(self) -> None:
        """Wait until the connection is closed."""
        await self._ended.wait()


class SharedStream:
    """The connections of one stream. It ends with the last of them, and they end with it.

    `endpoints` has the groups for which the peer may start a connection.
    """

    def __init__(self, peer: str, endpoints: Mapping[str, Endpoint]) -> None:
        self._peer = peer
        self._endpoints = endpoints
        self._numbers = itertools.count(FIRST)
        self._connections: dict[int, PeerConnection] = {}
        self._turns: deque[PeerConnection] = deque()
        self._notices: list[ConnectionEvent] = []
        self._more = asyncio.Event()
        self._ended = asyncio.Event()

    @property
    def ended(self) -> bool:
        """Whether the stream is closed."""
        return self._ended.is_set()

    def connect(self, endpoint: Endpoint) -> PeerConnection | None:
        """Start a connection; None if `endpoint` refuses it.

        Both sides call this for the first one, and only the side that dialed for any other.
        """
        number = next(self._numbers)
        connection = self._open(number, endpoint)
        if connection is not None and number != FIRST:
            self._notify(ConnectionEvent(connection=number, group=endpoint.group))
        return connection

    def _open(self, number: int, endpoint: Endpoint) -> PeerConnection | None:
        connection = PeerConnection(self, number, endpoint)
        if self.ended or not endpoint.open(self._peer, connection):
            return None
        self._connections[number] = connection
        return connection

    def schedule(self, connection: PeerConnection) -> None:
        """Give turns to a connection whose queue was empty."""
        self._turns.append(connection)
        self._more.set()

    def remove(self, connection: PeerConnection) -> None:
        """Forget a connection that has ended, and notify both sides."""
        del self._connections[connection.number]
        if self._connections:
            self._notify(ConnectionEvent(connection=connection.number, end=True))
        else:
            self.end()
        connection.endpoint.release(self._peer, connection)

    def _notify(self, notice: ConnectionEvent) -> None:
        self._notices.append(notice)
        self._more.set()
        if len(self._notices) > NOTICES_MAX:
            self.end()

    def end(self) -> None:
        """Close the stream and its connections."""
        self._ended.set()
        for connection in self._connections.values():
            connection.end()

    async def run(self, incoming: AsyncIterable[StreamMessage], write: Write) -> None:
        """Send and receive until either side ends the stream.

        Raises:
            grpc.RpcError, asyncio.InvalidStateError, grpc.aio.UsageError: the stream broke.
        """
        steps = self._read(incoming), self._send(write), self._ended.wait()
        tasks = [asyncio.ensure_future(step) for step in steps]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            self.end()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _read(self, incoming: AsyncIterable[StreamMessage]) -> None:
        async for message in incoming:
            for frame in message.frames:
                self._deliver(FIRST, frame)
            for event in message.events:
                match event.WhichOneof("kind"):
                    case "frame":
                        self._deliver(event.connection, event.frame)
                    case "group":
                        self._accept(event.connection, event.group)
                    case "end" if event.connection in self._connections:
                        self._connections[event.connection].end()

    def _deliver(self, number: int, frame: bytes) -> None:
        connection = self._connections.get(number)
        if connection is not None and not connection.ended:
            connection.endpoint.deliver(self._peer, connection, frame)

    def _accept(self, number: int, group: str) -> None:
        endpoint = self._endpoints.get(group)
        if number in self._connections:  # the peer violates the protocol
            self.end()
        elif endpoint is None or self._open(number, endpoint) is None:
            self._notify(ConnectionEvent(connection=number, end=True))

    async def _send(self, write: Write) -> None:
        while True:
            await self._more.wait()
            frames, events = self._take_batch()
            if not self._turns:
                self._more.clear()
            if frames or events:
                await write(frames, events)

    def _take_batch(self) -> tuple[list[bytes], list[ConnectionEvent]]:
        """Take the notices, and then one frame of each connection in turn."""
        frames: list[bytes] = []
        events, self._notices = self._notices, []
        size_bytes = 0
        while self._turns and size_bytes < BATCH_BYTES_MAX and len(events) < _BATCH_FRAMES_MAX:
            connection = self._turns.popleft()
            if connection.ended:
                continue
            frame = connection.take()
            size_bytes += len(frame)
            if connection.number == FIRST:
                frames.append(frame)
            else:
                events.append(ConnectionEvent(connection=connection.number, frame=frame))
            if connection.frames:
                self._turns.append(connection)
        return frames, events
