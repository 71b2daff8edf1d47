"""Non-blocking socket I/O for one connection: plain or TLS, readiness callbacks and framing.

Channel calls transfer what they can immediately and raise `BlockingIOError` if that is nothing.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import fcntl
import select
import socket
import termios
import time
from collections.abc import Callable, Sequence
from itertools import starmap
from typing import Final

from kvorum.node.arena import Arena
from kvorum.v1 import bulk
from kvorum.v1.bulk import ARENA_HEAD_BYTES
from kvorum.v1.bulk.stream import Stream

_POLL_HANGUP: Final = getattr(select, "POLLRDHUP", select.POLLHUP)  # POLLRDHUP is Linux-only
_TCP_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""The number is from linux/tcp.h. conda-forge builds Python with headers that predate it."""
_HANGUP_CHECK_S: Final = 0.02
"""Interval between hang-up checks; far shorter than any client's write timeout."""
BUFFER_BYTES: Final = 32 << 10
_PULL_UNSENT_BYTES: Final = 2 << 20
_HEADER_BYTES: Final = bulk.HEADER_BYTES

Run = tuple[int, int]
"""Offset and size of bytes in the arena."""


def limit_unsent_bytes(sock: socket.socket, size_bytes: int) -> None:
    """Limit the bytes that a TCP socket queues before it has sent them, if the kernel can."""
    # The limit only saves socket memory, so a kernel without it must not cost the connection.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)


class Channel:
    """The byte stream of one connection.

    Arena bytes leave with `sendfile`, which costs 0.15 CPU seconds per GB over TCP and 0.07 over a
    Unix socket, against 0.20 with `send`. `copies` disables it, and shared memory: through either,
    a slow reader could see later contents of the arena. TLS always copies.

    Attributes:
        shares: whether shared-memory descriptors may be passed to the peer.
        zero_copy: whether acknowledged bytes may still refer to the arena; see `SendfilePins`.
    """

    def __init__(self, stream: Stream, arena: Arena, *, copies: bool = False) -> None:
        self.shares = stream.socket.family == socket.AF_UNIX and not copies
        self.zero_copy = not self.shares and not copies
        self.receive = stream.receive
        self.pending = stream.pending
        self.close = stream.close
        self._stream = stream
        self._fd = stream.socket.fileno()
        self._arena = arena
        self.copies = copies
        self._is_open = False
        self._unsent = array.array("i", [0])

    def fileno(self) -> int:
        """Return the descriptor to watch."""
        return self._fd

    def widen_send_queue(self) -> None:
        """Allow more unsent bytes, which saves wake-ups. Only for pulls, since members are few."""
        if (sock := self._stream.socket).family != socket.AF_UNIX:
            limit_unsent_bytes(sock, _PULL_UNSENT_BYTES)

    def handshake(self) -> bool:
        """Continue the TLS handshake; return whether it is complete.

        Raises:
            BlockingIOError: the handshake needs to send.
            OSError: it failed.
        """
        if not self._is_open:
            events = self._stream.handshake()
            if events == select.POLLOUT:
                raise BlockingIOError
            self._is_open = not events
        return self._is_open

    def send(
        self,
        head: bytes | memoryview,
        runs: Sequence[Run] = (),
        files: Sequence[int] = (),
        wait_s: float = 0.0,
    ) -> int:
        """Send the first bytes of `head` and the arena ranges after it; return their number.

        `files` are attached to the first byte. `wait_s` is as in `Stream`.
        """
        if files:
            return socket.send_fds(self._stream.socket, [head], files)
        if runs and self.copies:
            return self._stream.send([head, *starmap(self._arena.view, runs)], 0, None, wait_s)
        if head:
            return self._stream.send((head,), 0, None, wait_s, bool(runs))
        offset, size = runs[0]
        return self._stream.send_file(self._arena.file, ARENA_HEAD_BYTES + offset, size, wait_s)

    def in_flight(self) -> int:
        """Return an upper bound on the sent bytes that the kernel still reads from the arena.

        The kernel refers to `sendfile` pages until the peer reads (Unix) or acknowledges (TCP)
        them. Over loopback TCP it does so until they are read, which the sender cannot observe.
        """
        if self.copies:
            return 0
        fcntl.ioctl(self._fd, termios.TIOCOUTQ, self._unsent)
        return self._unsent[0]

    def finish(self) -> None:
        """Shut down the sending side."""
        self._stream.socket.shutdown(socket.SHUT_WR)

    def interrupt(self) -> None:
        """End the call that another thread is making."""
        with contextlib.suppress(OSError):
            # `SSLSocket.shutdown` removes TLS first, so that thread would send plain text.
            socket.socket.shutdown(self._stream.socket, socket.SHUT_RDWR)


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
        self._ended = self._is_paused = False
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

    def pause(self) -> None:
        """Disable both callbacks until `resume`; neither may be changed meanwhile."""
        if self._is_paused:
            return
        self._is_paused = True
        if self.reads:
            self._loop.remove_reader(self._fd)
        if self.writes:
            self._loop.remove_writer(self._fd)

    def resume(self) -> None:
        """Undo `pause`, if it was called."""
        if not self._is_paused:
            return
        self._is_paused = False
        if self.reads:
            self._loop.add_reader(self._fd, self._on_readable)
        if self.writes:
            self._loop.add_writer(self._fd, self._on_writable)

    def end(self) -> None:
        """Unregister permanently, because the descriptor may be reused."""
        self.read(on=False)
        self.write(on=False)
        self._ended = True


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

    def next(self) -> tuple[bulk.Header, memoryview] | None:
        """Return the next header and body, or None; raise `KvorumError` if they are malformed.

        The body is valid until the inbox is used again.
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
        return header, body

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
