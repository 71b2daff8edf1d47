"""Non-blocking socket I/O for one connection: plain or TLS, readiness callbacks and framing.

Channel calls transfer what they can immediately and raise `BlockingIOError` if that is nothing.
"""

from __future__ import annotations

import array
import asyncio
import fcntl
import functools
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
from kvorum.v1.tls_files import TlsMaterial

_NONE_IN_FLIGHT: Final = 0
_POLL_HANGUP: Final = getattr(select, "POLLRDHUP", select.POLLHUP)  # POLLRDHUP is Linux-only
_HANGUP_CHECK_S: Final = 0.02
"""Interval between hang-up checks; far shorter than any client's write timeout."""
BUFFER_BYTES: Final = 32 << 10
_HEADER_BYTES: Final = bulk.HEADER_BYTES
_NEW: Final = tuple.__new__  # twice as fast as calling the class


class Channel(Protocol):
    """The byte stream of one connection.

    Attributes:
        shares: whether shared-memory descriptors may be passed to the peer.
        zero_copy: whether acknowledged bytes may still refer to the arena; see `SendfilePins`.
    """

    shares: bool
    zero_copy: bool

    def fileno(self) -> int:
        """Return the descriptor to watch."""
        ...

    def handshake(self) -> bool:
        """Continue the handshake; return whether it is complete.

        Raises:
            BlockingIOError: the handshake needs to send.
            OSError: it failed.
        """
        ...

    def receive(self, views: Sequence[memoryview]) -> int:
        """Fill the views in order; return the bytes received, 0 at end of stream."""
        ...

    def pending(self) -> bool:
        """Return whether received bytes are buffered in user space."""
        ...

    def send(self, data: bytes | memoryview, files: Sequence[int], *, more: bool) -> int:
        """Send data and descriptors; return the bytes sent. `more` sets `MSG_MORE`."""
        ...

    def send_arena(self, offset: int, size: int) -> int:
        """Send a range of the arena; return the bytes sent."""
        ...

    def in_flight(self) -> int:
        """Return an upper bound on the sent bytes that the kernel still reads from the arena."""
        ...

    def finish(self) -> None:
        """Shut down the sending side."""
        ...

    def close(self) -> None:
        """Close the socket."""
        ...


class PlainChannel:
    """A TCP or Unix socket that sends arena bytes with `sendfile`.

    CPU seconds per GB for 16 MiB sends: 0.15 over TCP and 0.07 over a Unix socket, against 0.20
    with `send`. `copies` disables shared memory and `sendfile`, through which a slow reader could
    see later contents of the arena.
    """

    def __init__(self, connection: socket.socket, arena: Arena, *, copies: bool = False) -> None:
        self.shares = connection.family == socket.AF_UNIX and not copies
        self.zero_copy = not self.shares and not copies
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

        The kernel refers to `sendfile` pages until the peer reads (Unix) or acknowledges (TCP)
        them. Over loopback TCP it does so until they are read, which the sender cannot observe.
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
    """A TLS socket that encrypts from and decrypts into the arena."""

    def __init__(self, connection: socket.socket, arena: Arena, context: ssl.SSLContext) -> None:
        self.shares = self.zero_copy = False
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
        del files, more  # TLS passes no descriptors and does its own batching
        return burst(self._socket.send, (data,))

    def send_arena(self, offset: int, size: int) -> int:
        """See `Channel`."""
        return self.send(self._arena.view(offset, size), (), more=False)

    def in_flight(self) -> int:
        """See `Channel`."""
        return _NONE_IN_FLIGHT  # TLS records are copies

    def finish(self) -> None:
        """See `Channel`."""
        self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """See `Channel`."""
        self._socket.close()


@functools.lru_cache(maxsize=1)
def server_context(material: TlsMaterial) -> ssl.SSLContext:
    """Return a server context that requires client certificates; see `TlsMaterial.context`."""
    context = material.context(server_side=True)
    context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # OpenSSL 3 and later
    return context


class SocketWatcher:
    """Registers a descriptor with the event loop, calling the loop only when interest changes."""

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
        self._check_at_s = 0.0

    def check_peer(self) -> None:
        """Raise `ConnectionResetError` if the peer has closed, even with unread data pending.

        After a pause, a node may find writes whose clients have long failed over to another
        replica. Applying them now would undo later deletes or overwrites.
        """
        now_s = time.monotonic()  # the loop's cached time may predate the pause
        if now_s < self._check_at_s:
            return
        self._check_at_s = now_s + _HANGUP_CHECK_S
        poll = select.poll()
        poll.register(self._fd, _POLL_HANGUP)
        if poll.poll(0):
            raise ConnectionResetError("peer closed the connection")

    def read(self, *, on: bool) -> None:
        """Enable or disable the readable callback."""
        if on is not self.reads and not self._ended:
            self.reads = on
            if on:
                self._loop.add_reader(self._fd, self._on_readable)
            else:
                self._loop.remove_reader(self._fd)

    def write(self, *, on: bool) -> None:
        """Enable or disable the writable callback."""
        if on is not self.writes and not self._ended:
            self.writes = on
            if on:
                self._loop.add_writer(self._fd, self._on_writable)
            else:
                self._loop.remove_writer(self._fd)

    def end(self) -> None:
        """Unregister permanently, because the descriptor may be reused."""
        self.read(on=False)
        self.write(on=False)
        self._ended = True


class Frame(NamedTuple):
    """A frame without its payload; `body` is valid until the inbox is used again."""

    header: bulk.Header
    body: memoryview


class Inbox:
    """Receive buffer that splits a connection's bytes into frames; grows to fit one body."""

    def __init__(self) -> None:
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._start = 0
        self._end = 0
        self._header: bulk.Header | None = None

    @property
    def begun(self) -> bool:
        """Whether a frame is partly received."""
        return self._header is not None or self._end > self._start

    @property
    def is_empty(self) -> bool:
        """Whether all received bytes are consumed."""
        return self._end == self._start and self._header is None

    def free_space(self) -> memoryview:
        """Return the buffer's free space, which is never empty."""
        if self._end == len(self._buffer):
            self._ensure_space()
        return self._buffer[self._end :]

    def advance(self, count: int) -> None:
        """Account for `count` bytes received into `free_space`."""
        self._end += count

    def next(self) -> Frame | None:
        """Return the next complete frame, or None; raise `KvorumError` if it is malformed."""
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
        return _NEW(Frame, (header, body))

    def peek_frame(self) -> memoryview:
        """Return the buffered bytes if they start with a header, else an empty view."""
        return self._buffer[self._start : self._end if self._header is None else self._start]

    def peek(self) -> memoryview:
        """Return the bytes after the last frame; `skip` consumes them."""
        return self._buffer[self._start : self._end]

    def skip(self, count: int) -> None:
        """Consume `count` bytes, and reset the buffer if it is then empty."""
        self._start += count
        if self._start == self._end:
            self._start = self._end = 0
            if len(self._buffer) > BUFFER_BYTES:
                self._buffer = memoryview(bytearray(BUFFER_BYTES))

    def _ensure_space(self) -> None:
        """Move the unconsumed bytes to a new buffer that fits the current body."""
        left = self._buffer[self._start : self._end]
        wanted = self._header.body_bytes if self._header is not None else bulk.HEADER_BYTES
        size = max(BUFFER_BYTES, wanted + bulk.HEADER_BYTES, len(left) + bulk.HEADER_BYTES)
        fresh = memoryview(bytearray(size))
        fresh[: len(left)] = left
        self._buffer, self._start, self._end = fresh, 0, len(left)
