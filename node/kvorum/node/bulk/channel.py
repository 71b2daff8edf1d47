"""Channels: one connection's bytes, in and out, without waiting; plain or in TLS.

Every call moves what it can at once. `BlockingIOError` means that the kernel has nothing, or takes
nothing, for now.

Watch: whether the event loop calls when a socket can be read or written.

Inbox: bytes as they come in, cut into frames.
"""

from __future__ import annotations

import array
import asyncio
import fcntl
import os
import select
import socket
import ssl
import termios
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from kvorum.node.arena import Arena
from kvorum.v1 import bulk
from kvorum.v1.bulk import ARENA_HEAD_BYTES
from kvorum.v1.bulk.tls_records import burst

_NONE_IN_FLIGHT: Final = 0
_HUNG_UP: Final = getattr(select, "POLLRDHUP", select.POLLHUP)  # Linux alone has the first
_LOOK_S: Final = 0.02
"""Seconds between two looks for a peer's end; far less than any client waits for a store."""
BUFFER_BYTES: Final = 32 << 10
_HEADER_BYTES: Final = bulk.HEADER_BYTES
_NEW: Final = tuple.__new__  # half the time of calling the class


class Channel(Protocol):
    """One connection.

    Attributes:
        shares: whether the peer may be given descriptors of shared memory.
        lends: whether bytes may still lie in the arena when they have arrived; see `loans`.
    """

    shares: bool
    lends: bool

    def fileno(self) -> int:
        """Return the descriptor to watch."""
        ...

    def handshake(self) -> bool:
        """Go on with opening the connection; return whether it is open.

        Raises:
            BlockingIOError: it waits to send.
            OSError: it failed.
        """
        ...

    def receive(self, views: Sequence[memoryview]) -> int:
        """Fill the views in turn; return the bytes that came, 0 at the end of the stream."""
        ...

    def pending(self) -> bool:
        """Return whether bytes wait here that the kernel does not know of."""
        ...

    def send(self, data: bytes | memoryview, files: Sequence[int], *, more: bool) -> int:
        """Send; return the bytes taken. `more` says that others follow at once."""
        ...

    def send_arena(self, offset: int, size: int) -> int:
        """Send a run of the arena; return the bytes taken."""
        ...

    def in_flight(self) -> int:
        """Return an upper bound of the bytes that were taken and still lie in the arena alone."""
        ...

    def finish(self) -> None:
        """Say that nothing more will be sent."""
        ...

    def close(self) -> None:
        """End the connection."""
        ...


class PlainChannel:
    """A TCP or Unix socket. Arena bytes leave by `sendfile`, which copies nothing here.

    Measured beside `send`, in seconds of the node's processor a GB, 16 MiB at a time: 0.15 against
    0.20 over TCP, 0.07 against 0.20 over a Unix socket.

    Args:
        connection: the socket.
        arena: where bytes to be sent lie.
        copies: whether the peer gets only copies of its own bytes: no shared memory, and no
            `sendfile`, by which a slow reader can see what the arena holds later.
    """

    def __init__(self, connection: socket.socket, arena: Arena, *, copies: bool = False) -> None:
        self.shares = connection.family == socket.AF_UNIX and not copies
        self.lends = not self.shares and not copies
        self._socket = connection
        self._fd = connection.fileno()
        self._arena = arena
        self._arena_fd = arena.file
        self._copies = copies
        self._unsent = array.array("i", [0])

    def fileno(self) -> int:
        """See `Channel`."""
        return self._fd

    def handshake(self) -> bool:
        """See `Channel`."""
        return True

    def receive(self, views: Sequence[memoryview]) -> int:
        """See `Channel`."""
        if len(views) == 1:
            return self._socket.recv_into(views[0])
        return self._socket.recvmsg_into(views)[0]

    def pending(self) -> bool:
        """See `Channel`."""
        return False

    def send(self, data: bytes | memoryview, files: Sequence[int], *, more: bool) -> int:
        """See `Channel`."""
        flags = socket.MSG_MORE if more else 0
        if files:
            rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", files))
            return self._socket.sendmsg([data], [rights], flags)
        return self._socket.send(data, flags)

    def send_arena(self, offset: int, size: int) -> int:
        """See `Channel`."""
        if self._copies:
            return self._socket.send(self._arena.view(offset, size))
        return os.sendfile(self._fd, self._arena_fd, ARENA_HEAD_BYTES + offset, size)

    def in_flight(self) -> int:
        """See `Channel`.

        What the kernel was given by `sendfile` it refers to, until the peer has read it (Unix), or
        acknowledged it (TCP). On one machine TCP refers to it until the peer has read it, and
        nothing tells when that is: the reader may find what the memory holds by then.
        """
        if self._copies:
            return _NONE_IN_FLIGHT
        fcntl.ioctl(self._fd, termios.TIOCOUTQ, self._unsent)
        return self._unsent[0]

    def finish(self) -> None:
        """See `Channel`."""
        self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """See `Channel`."""
        self._socket.close()


class TlsChannel:
    """A TCP socket in TLS. Bytes are encrypted from the arena into records, and to it from them."""

    def __init__(self, connection: socket.socket, arena: Arena, context: ssl.SSLContext) -> None:
        self.shares = self.lends = False
        self._socket = context.wrap_socket(
            connection, server_side=True, do_handshake_on_connect=False, suppress_ragged_eofs=True
        )
        self._arena = arena
        self._open = False

    def fileno(self) -> int:
        """See `Channel`."""
        return self._socket.fileno()

    def handshake(self) -> bool:
        """See `Channel`."""
        if not self._open:
            try:
                self._socket.do_handshake()
            except ssl.SSLWantReadError:
                return False
            except ssl.SSLWantWriteError as error:
                raise BlockingIOError from error
            self._open = True
        return True

    def receive(self, views: Sequence[memoryview]) -> int:
        """See `Channel`."""
        return burst(self._socket.recv_into, views)

    def pending(self) -> bool:
        """See `Channel`."""
        return self._open and self._socket.pending() > 0

    def send(self, data: bytes | memoryview, files: Sequence[int], *, more: bool) -> int:
        """See `Channel`."""
        del files, more  # TLS passes no descriptors and makes records of its own
        return burst(self._socket.send, (data,))

    def send_arena(self, offset: int, size: int) -> int:
        """See `Channel`."""
        return self.send(self._arena.view(offset, size), (), more=False)

    def in_flight(self) -> int:
        """See `Channel`."""
        return _NONE_IN_FLIGHT  # records are copies

    def finish(self) -> None:
        """See `Channel`."""
        self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """See `Channel`."""
        self._socket.close()


def server_context(cert: str, key: str, authority: str) -> ssl.SSLContext:
    """Return how TCP is wrapped: TLS 1.2 or later, and clients must show a certificate.

    Raises:
        OSError: a file cannot be read, or holds something else.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(cert, key)
    context.load_verify_locations(authority)
    context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # OpenSSL 3 and later
    return context


class Watch:
    """Watches one descriptor, and asks the loop only when something changes.

    Args:
        loop: calls.
        fd: the descriptor.
        on_readable: called while `reads`, and bytes wait.
        on_writable: called while `writes`, and the kernel takes bytes.

    Attributes:
        reads: whether it waits for bytes.
        writes: whether it waits for room.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        fd: int,
        on_readable: Callable[[], None],
        on_writable: Callable[[], None],
    ) -> None:
        self.reads = False
        self.writes = False
        self._ended = False
        self._loop = loop
        self._fd = fd
        self._on_readable = on_readable
        self._on_writable = on_writable
        self._look_at_s = 0.0

    def check_peer(self) -> None:
        """Check that the peer has not hung up behind what it sent.

        A node that stood still finds stores whose clients have long gone to another replica. Taken
        now, they would count as new, and undo a delete or an overwrite that came after them.

        Raises:
            ConnectionResetError: it has.
        """
        now_s = time.monotonic()  # the loop's time may be that from before the standstill
        if now_s < self._look_at_s:
            return
        self._look_at_s = now_s + _LOOK_S
        poll = select.poll()
        poll.register(self._fd, _HUNG_UP)
        if poll.poll(0):
            raise ConnectionResetError("the peer has hung up")

    def read(self, *, on: bool) -> None:
        """Wait for bytes, or do not any more."""
        if on is not self.reads and not self._ended:
            self.reads = on
            if on:
                self._loop.add_reader(self._fd, self._on_readable)
            else:
                self._loop.remove_reader(self._fd)

    def write(self, *, on: bool) -> None:
        """Wait for room, or do not any more."""
        if on is not self.writes and not self._ended:
            self.writes = on
            if on:
                self._loop.add_writer(self._fd, self._on_writable)
            else:
                self._loop.remove_writer(self._fd)

    def end(self) -> None:
        """Wait for nothing any more, whatever comes: the descriptor may be another's soon."""
        self.read(on=False)
        self.write(on=False)
        self._ended = True


class Arrived(NamedTuple):
    """One frame without its payload; `body` is valid until the inbox is used again."""

    header: bulk.Header
    body: memoryview


class Inbox:
    """The bytes of one connection that are not yet dealt with: never more than one frame's body.

    Attributes:
        begun: whether a frame has begun to arrive and is not whole.
    """

    def __init__(self) -> None:
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._start = 0
        self._end = 0
        self._header: bulk.Header | None = None

    @property
    def begun(self) -> bool:
        """Whether a frame has begun to arrive and is not whole."""
        return self._header is not None or self._end > self._start

    @property
    def is_empty(self) -> bool:
        """Whether nothing is left to be dealt with."""
        return self._end == self._start and self._header is None

    def room(self) -> memoryview:
        """Return where the next bytes go; never empty."""
        if self._end == len(self._buffer):
            self._make_room()
        return self._buffer[self._end :]

    def arrived(self, count: int) -> None:
        """Note that so many bytes lie in the room."""
        self._end += count

    def next(self) -> Arrived | None:
        """Return the next whole frame; None if more bytes are needed.

        Raises:
            KvorumError: what came is no frame: see `parse_header` and `check_body`.
        """
        start, header = self._start, self._header
        if header is None:
            if self._end - start < _HEADER_BYTES:
                return None
            header = bulk.parse_header(self._buffer[start : self._end])
            start += _HEADER_BYTES
        end = start + header.body_bytes
        if end > self._end:
            self._header, self._start = header, start
            return None
        body = self._buffer[start:end]
        self._start = end
        self._header = None
        bulk.check_body(header, body)
        return _NEW(Arrived, (header, body))

    def whole(self) -> memoryview:
        """Return what lies here if it begins with a header, else nothing."""
        return self._buffer[self._start : self._end if self._header is None else self._start]

    def take(self) -> memoryview:
        """Return the bytes behind the last frame; `skip` those that are dealt with."""
        return self._buffer[self._start : self._end]

    def skip(self, count: int) -> None:
        """Let go of so many bytes; an empty inbox starts anew."""
        self._start += count
        if self._start == self._end:
            self._start = self._end = 0
            if len(self._buffer) > BUFFER_BYTES:
                self._buffer = memoryview(bytearray(BUFFER_BYTES))

    def _make_room(self) -> None:
        """Move what is left to the front, into a larger buffer if a body needs one."""
        left = self._buffer[self._start : self._end]
        wanted = self._header.body_bytes if self._header is not None else bulk.HEADER_BYTES
        size = max(BUFFER_BYTES, wanted + bulk.HEADER_BYTES, len(left) + bulk.HEADER_BYTES)
        fresh = memoryview(bytearray(size))
        fresh[: len(left)] = left
        self._buffer, self._start, self._end = fresh, 0, len(left)
