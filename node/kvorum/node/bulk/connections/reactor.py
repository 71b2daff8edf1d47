"""The node's sockets, framing and send queues: whole requests in, arena ranges out.

`Reactor` and `Channel` are in C (native/src/reactor.c). They move bytes without calling Python, and
leave large transfers to threads that never take the GIL. The classes here are their documentation
and their equivalent for an install without the C module, which has no threads.

All methods are for the event loop's thread, and none of them waits for a socket.
"""

from __future__ import annotations

import array
import contextlib
import fcntl
import os
import select
import socket
import termios
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, TypeAlias, TypeVar

from kvorum import native
from kvorum.core.checksum import FrameSums
from kvorum.wire.stream import PythonStream, RawFrame, Stream, payload_bytes_of

OwnerT = TypeVar("OwnerT")
Run: TypeAlias = tuple[int, int]
"""Offset and size of bytes in the arena."""

STEP_BYTES: Final = 1 << 20
"""About how much one channel transfers before the others get a turn."""
FRAMES_PER_POLL: Final = 64
UNSENT_HEAD_BYTES_MAX: Final = 1 << 20
"""A channel reads no requests while it has more bytes of headers and bodies to send."""
_SCRATCH: Final = memoryview(bytearray(64 << 10))


@dataclass(slots=True)
class _Frame:
    """The unsent part of a frame, and the original size of its head."""

    head: memoryview
    runs: deque[Run]
    files: Sequence[int]
    head_bytes: int

    def close_files(self) -> None:
        files, self.files = self.files, ()
        for fd in files:
            os.close(fd)


class PythonChannel:
    """One connection. After a frame with payload it reads on only as `receive` and `discard` say.

    Attributes:
        sent_bytes: bytes that the socket has accepted.
        received_bytes: bytes read from it.
        error: why the connection is broken; `EOFError` if the peer has closed it.
    """

    def __init__(
        self, reactor: PythonReactor[OwnerT], stream: PythonStream, *, copies: bool
    ) -> None:
        self.sent_bytes = 0
        self.error: OSError | EOFError | None = None
        self._reactor = reactor
        self._stream = stream
        self._fd = stream.socket.fileno()
        self._copies = copies
        self._handshake_events = select.POLLIN
        self._frames: deque[_Frame] = deque()
        self._queued_bytes = 0
        self._unsent_head_bytes = 0
        self._payload_bytes = 0  # still to come before the next frame
        self._wanted_bytes = 0  # the part of them that is being received or discarded
        self._targets: Sequence[memoryview] = ()
        self._targets_bytes = 0
        self._sums: FrameSums | None = None
        self._has_progress = False
        self._is_finishing = False

    @property
    def received_bytes(self) -> int:
        """See the class."""
        return self._stream.received_bytes

    @property
    def is_sending(self) -> bool:
        """Whether a frame is not completely sent."""
        return bool(self._frames)

    @property
    def is_receiving(self) -> bool:
        """Whether a `receive` or `discard` is incomplete."""
        return bool(self._wanted_bytes)

    @property
    def is_within_frame(self) -> bool:
        """Whether a frame or its payload has begun to arrive, and is not consumed."""
        return bool(self._payload_bytes or self._stream.buffered_bytes)

    def send(
        self, head: bytes | memoryview, runs: Iterable[Run] = (), files: tuple[int, ...] = (), /
    ) -> int:
        """Queue a frame; return the value that `sent_bytes` has once it is sent.

        The channel closes `files`, which are attached to the first byte. If the frame is not sent
        when this returns, an event follows when it is.
        """
        ranges = deque([run for run in runs if run[1]])
        if any(offset + size > len(self._reactor.arena) for offset, size in ranges):
            raise ValueError("range exceeds the arena")
        self._frames.append(_Frame(memoryview(head), ranges, files, len(head)))
        self._queued_bytes += len(head) + sum([size for _, size in ranges])
        self._unsent_head_bytes += len(head)
        self._reactor.mark_ready(self._fd)
        return self._queued_bytes

    def queue(self, head: bytes | memoryview, runs: Iterable[Run] = (), /) -> int:
        """Like `send`, for a frame that another follows at once, so that a thread sends both."""
        return self.send(head, runs)

    def receive(self, targets: Sequence[memoryview], sums: FrameSums | None, /) -> bool:
        """Fill `targets` with the next payload bytes, and add them to `sums`.

        Returns whether that is done already; otherwise an event follows when it is.
        """
        if self._wanted_bytes:
            raise ValueError("a receive is in progress")
        is_done = self.discard(sum(map(len, targets)))
        self._targets, self._targets_bytes, self._sums = targets, self._wanted_bytes, sums
        return is_done

    def discard(self, size: int, /) -> bool:
        """Drop the rest of a `receive` in progress, and `size` more bytes; return as that does.

        The channel no longer writes to the earlier targets when this returns.
        """
        if self._wanted_bytes + size > self._payload_bytes:
            raise ValueError("more bytes than the payload has")
        self._targets, self._sums = (), None
        self._wanted_bytes += size
        self._reactor.mark_ready(self._fd)
        return not self._wanted_bytes

    def delivered_bytes(self) -> int:
        """Return a lower bound on the sent bytes for which the kernel no longer reads the arena.

        The kernel refers to `sendfile` pages until the peer reads (Unix) or acknowledges (TCP)
        them. Over loopback TCP it does so until they are read, which the sender cannot observe.
        """
        in_flight = array.array("i", [0])
        if not self._copies:
            fcntl.ioctl(self._fd, termios.TIOCOUTQ, in_flight)
        return self.sent_bytes - in_flight[0]

    def finish(self) -> None:
        """Discard all further input, and shut down the sending side once the queue is sent.

        Closing with unread input would reset the connection, and the peer would lose that output.
        """
        self._targets, self._sums = (), None
        self._payload_bytes = self._wanted_bytes = 1 << 64
        self._is_finishing = True
        self._reactor.mark_ready(self._fd)

    def close(self) -> None:
        """Close the socket. The channel no longer uses any memory when this returns."""
        if self._stream.socket.fileno() < 0:
            return
        self._reactor.remove(self._fd)
        while self._frames:
            self._frames.pop().close_files()
        self._targets, self._sums = (), None
        self._stream.close()

    def step(self) -> list[RawFrame | None]:
        """Internal: do a bounded amount of I/O, and return the events as `poll` does."""
        frames: list[RawFrame | None] = []
        try:
            if self._handshake_events:
                self._handshake_events = self._stream.handshake()
            if not self._handshake_events:
                self._send_some()
                self._receive_payload()
                self._receive_frames(frames)
        except (OSError, EOFError) as error:
            self.error = error.with_traceback(None)
            return [*frames, None]
        has_progress, self._has_progress = self._has_progress, False
        return [None, *frames] if has_progress else frames

    def interest(self) -> int:
        """Internal: return the socket events that it waits for."""
        if self.error is not None or self._handshake_events:
            return 0 if self.error is not None else self._handshake_events
        wants_input = self._wanted_bytes or self._accepts_frames()
        return (select.POLLIN if wants_input else 0) | (select.POLLOUT if self._frames else 0)

    def is_pending(self) -> bool:
        """Internal: return whether a step can read although the socket is not readable."""
        if self._handshake_events or not self.interest() & select.POLLIN:
            return False
        return self._stream.pending() if self._wanted_bytes else self._stream.has_frame_bytes()

    def _accepts_frames(self) -> bool:
        return not self._payload_bytes and self._unsent_head_bytes <= UNSENT_HEAD_BYTES_MAX

    def _send_some(self) -> None:
        step_end = self.sent_bytes + STEP_BYTES
        with contextlib.suppress(BlockingIOError):
            while self._frames and self.sent_bytes < step_end:
                frame = self._frames[0]
                self.sent_bytes += self._send_head(frame) if frame.head else self._send_run(frame)
                if not frame.head and not frame.runs:
                    self._unsent_head_bytes -= self._frames.popleft().head_bytes
                    self._has_progress = True
        if self._is_finishing and not self._frames:
            self._is_finishing = False
            socket.socket.shutdown(self._stream.socket, socket.SHUT_WR)  # keeps TLS

    def _send_head(self, frame: _Frame) -> int:
        if frame.files:
            count = socket.send_fds(self._stream.socket, [frame.head], frame.files)
            frame.close_files()
        else:
            count = self._stream.send((frame.head[:STEP_BYTES],))
        frame.head = frame.head[count:]
        return count

    def _send_run(self, frame: _Frame) -> int:
        reactor = self._reactor
        offset, size = frame.runs[0]
        limit = min(size, STEP_BYTES)
        if self._copies:
            count = self._stream.send((reactor.arena[offset : offset + limit],))
        else:
            count = os.sendfile(self._fd, reactor.file, reactor.offset + offset, limit)
        frame.runs.popleft()
        if count < size:
            frame.runs.appendleft((offset + count, size - count))
        return count

    def _receive_payload(self) -> None:
        if not self._wanted_bytes:
            return
        try:
            if self._targets:
                done = self._targets_bytes - self._wanted_bytes
                count = self._stream.receive(self._targets, done, self._sums)
            else:
                count = self._stream.receive((_SCRATCH[: self._wanted_bytes],))
        except BlockingIOError:
            return
        if not count:
            raise EOFError("the peer closed the connection")
        self._payload_bytes -= count
        self._wanted_bytes -= count
        if not self._wanted_bytes:
            self._targets, self._sums = (), None
            self._has_progress = True

    def _receive_frames(self, frames: list[RawFrame | None]) -> None:
        # The owner must see that a payload is complete before it sees the end of the stream.
        while not self._has_progress and self._accepts_frames() and len(frames) < FRAMES_PER_POLL:
            if frames and not self._stream.has_frame_bytes():
                return
            frame = self._stream.receive_frame(0.0, 0.0)
            if frame is None:
                return
            frames.append(frame)
            self._payload_bytes = payload_bytes_of(frame)


class PythonReactor(Generic[OwnerT]):
    """Serves the channels of a node whose `arena` begins at `offset` in `file`.

    Attributes:
        offloaded: channels whose transfer is with the I/O threads.
        thread_transfers: transfers that were given to those.
        thread_cpu_us: their CPU time.
    """

    offloaded = thread_transfers = thread_cpu_us = 0

    def __init__(self, arena: memoryview, file: int, offset: int, threads: int) -> None:  # noqa: ARG002  # see the module
        self.arena = arena
        self.file = file
        self.offset = offset
        self._channels: dict[int, tuple[PythonChannel, OwnerT]] = {}
        self._watched: dict[int, int] = {}
        self._ready: set[int] = set()
        self._epoll = select.epoll()
        self._ready_out, self._ready_in = os.pipe()
        self._epoll.register(self._ready_out, select.POLLIN)
        self._is_signalled = False

    def fileno(self) -> int:
        """Return a descriptor that is readable when `poll` has work."""
        return self._epoll.fileno()

    def add(self, stream: Stream, owner: OwnerT, *, copies: bool) -> PythonChannel:
        """Take over a stream, and do its TLS handshake.

        Without `copies`, arena bytes leave with `sendfile`, through which a slow reader could see
        later contents of the arena. TLS requires `copies`.
        """
        if not isinstance(stream, PythonStream):
            raise TypeError("expected a PythonStream")
        channel, fd = PythonChannel(self, stream, copies=copies), stream.socket.fileno()
        self._channels[fd] = channel, owner
        self.mark_ready(fd)
        return channel

    def poll(self) -> list[tuple[OwnerT, RawFrame | None]]:
        """Do the I/O that is possible now, and return the events of each channel in order.

        An event is a request, or None if a frame was sent, a receive ended or `error` was set.
        """
        if self._is_signalled:
            self._is_signalled = False
            os.read(self._ready_out, 1)
        fds, self._ready = self._ready.union(dict(self._epoll.poll(0))), set()
        events: list[tuple[OwnerT, RawFrame | None]] = []
        for fd in fds:
            channel, owner = self._channels[fd]
            if channel.error is None:
                events += [(owner, frame) for frame in channel.step()]
                self._watch(fd, channel.interest())
            if channel.is_pending():
                self.mark_ready(fd)
        return events

    def close(self) -> None:
        """Close all channels and end the threads."""
        if self._epoll.closed:
            return
        for channel, _ in list(self._channels.values()):
            channel.close()
        self._epoll.close()
        os.close(self._ready_out)
        os.close(self._ready_in)
        self.arena = memoryview(b"")

    def mark_ready(self, fd: int) -> None:
        """Internal: give a channel a step in the next `poll`."""
        self._ready.add(fd)
        if not self._is_signalled:
            self._is_signalled = True
            os.write(self._ready_in, b".")

    def remove(self, fd: int) -> None:
        """Internal: forget a channel."""
        self._watch(fd, 0)
        self._ready.discard(fd)
        del self._channels[fd]

    def _watch(self, fd: int, events: int) -> None:
        if events == self._watched.get(fd, 0):
            return
        if self._watched.pop(fd, 0):
            self._epoll.unregister(fd)
        if events:
            self._watched[fd] = events
            self._epoll.register(fd, events)


if TYPE_CHECKING or not native.ENABLED:
    Channel = PythonChannel
    Reactor = PythonReactor
else:  # the module has these on Linux only, and other systems import this file but run no node
    Channel = getattr(native.extension, "Channel", PythonChannel)
    Reactor = getattr(native.extension, "Reactor", PythonReactor)
