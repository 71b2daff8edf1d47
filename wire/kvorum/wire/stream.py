"""Scatter/gather I/O on a socket, plain or TLS, for both ends of a bulk connection.

`open_stream` returns the native implementation if there is one. It moves many TLS records per
system call and holds the GIL only at the start and end of a call.
"""

from __future__ import annotations

import contextlib
import functools
import select
import socket
import ssl
import struct
import time
from collections.abc import Iterator, Sequence
from typing import Final, Protocol, TypeAlias

from kvorum import native
from kvorum.core import limits
from kvorum.core.checksum import FrameSums, crc32c
from kvorum.core.structures.runs import byte_count, split_rows
from kvorum.system.tls_files import TlsMaterial

RawFrame: TypeAlias = tuple[bytes, bytes]
"""A header and its body, both unverified. A header whose checksum is wrong has an empty body."""

_HEADER_BYTES: Final = limits.BULK_HEADER_BYTES
_LENGTHS: Final = struct.Struct("<40xI4xQ4xI")  # of the body and the payload, and the header's CRC
_INBOX_BYTES: Final = 16 << 10
_WAIT_S_MAX: Final = 3600.0
_RECORD_BYTES: Final = 16 << 10
"""`ssl` rejects the retry of a longer write unless that offers all of its bytes again."""


class Stream(Protocol):
    """A non-blocking socket, for one thread at a time.

    A transfer takes runs of which the first `skip` bytes are already done, and adds the bytes
    that it moves to `sums`. It returns their number after at most `wait_s`, and raises
    `BlockingIOError` if there are none. Any other `OSError` means that the connection is broken.
    """

    @property
    def socket(self) -> socket.socket:
        """The socket, for options and descriptors."""

    @property
    def poll_outcome(self) -> int:
        """The `PollOutcome` of the last call that received."""

    @property
    def buffered_bytes(self) -> int:
        """The bytes that `receive_frame` has read and not returned."""

    def handshake(self) -> int:
        """Continue the TLS handshake; return the `poll` events that it waits for, or 0 if done."""

    def send(
        self,
        pieces: Sequence[bytes | memoryview],
        skip: int = 0,
        sums: FrameSums | None = None,
        wait_s: float = 0.0,
        more: bool = False,
        /,
    ) -> int:
        """Send `pieces`. `more` announces that further bytes follow at once.

        The next call must continue with exactly the unsent bytes, which may be encrypted or added
        to `sums` already.
        """

    def receive(
        self,
        views: Sequence[memoryview],
        skip: int = 0,
        sums: FrameSums | None = None,
        wait_s: float = 0.0,
        fill: bool = False,
        poll_s: float = 0.0,
        /,
    ) -> int:
        """Receive into `views`; return 0 at the end of the stream.

        Only with `fill` does it wait again once it has bytes. It may busy-poll for up to `poll_s`
        before it sleeps.
        """

    def receive_frame(self, wait_s: float, poll_s: float, /) -> RawFrame | None:
        """Return the next frame, or None if it is still incomplete after `wait_s`.

        Bytes that were read beyond it are kept for the next call of this or `receive`.

        Raises:
            EOFError: the stream has ended.
        """

    def request(
        self,
        pieces: Sequence[bytes | memoryview],
        sums: FrameSums | None,
        wait_s: float,
        poll_s: float,
        /,
    ) -> tuple[int, RawFrame | None]:
        """Send `pieces` and then do `receive_frame`, all within `wait_s`.

        With `sums`, all pieces but the first are added to them, and `sums.packed` is sent last.
        Returns the number of bytes sent, and the frame.
        """

    def pending(self) -> bool:
        """Return whether `receive` may succeed although the socket is not readable."""

    def close(self) -> None:
        """Close the socket."""


def open_stream(
    sock: socket.socket, tls: TlsMaterial | None = None, server_name: str | None = None
) -> Stream:
    """Take over a connected socket. A TLS client names the server that it expects.

    Raises:
        OSError, ValueError: the certificates or the name are invalid.
    """
    context = None if tls is None else tls_context(tls, server_side=server_name is None)
    if not native.ENABLED or isinstance(context, ssl.SSLContext):
        return PythonStream(sock, context, server_name)  # type: ignore[arg-type]  # ssl's, or None
    name = None if server_name is None else server_name.encode("idna").decode()
    return native.extension.Stream(sock, context, name)


@functools.lru_cache(maxsize=8)
def tls_context(
    tls: TlsMaterial, *, server_side: bool
) -> ssl.SSLContext | native.extension.TlsContext:
    """Return the context of `open_stream`; raises as that does."""
    if not native.ENABLED:
        return tls.context(server_side=server_side)
    with tls.identity_file() as path:
        return native.extension.TlsContext(tls.ca_text, path, server_side=server_side)


class PythonStream:
    """The `Stream` without the native module. It does not busy-poll.

    Attributes:
        received_bytes: all bytes read so far.
    """

    poll_outcome = 0

    def __init__(
        self,
        sock: socket.socket,
        context: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> None:
        sock.setblocking(False)
        self.socket = sock
        self._inbox = bytearray()
        self.received_bytes = 0
        self._tls: ssl.SSLSocket | None = None
        self._error: OSError | None = None
        if context is not None:
            if server_name is not None and server_name.startswith("."):  # `ssl` would leak `sock`
                raise ValueError(f"invalid server name {server_name!r}")
            context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # OpenSSL 3 and later
            self.socket = self._tls = context.wrap_socket(
                sock, server_name is None, False, server_hostname=server_name
            )

    @property
    def buffered_bytes(self) -> int:
        """See `Stream`."""
        return len(self._inbox)

    def handshake(self) -> int:
        """See `Stream`."""
        try:
            if self._tls is not None:
                self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return select.POLLIN
        except ssl.SSLWantWriteError:
            return select.POLLOUT
        return 0

    def send(
        self,
        pieces: Sequence[bytes | memoryview],
        skip: int = 0,
        sums: FrameSums | None = None,
        wait_s: float = 0.0,
        more: bool = False,  # noqa: ARG002  # only saves packets
        /,
    ) -> int:
        """See `Stream`."""
        deadline, done = time.monotonic() + wait_s, 0
        for view in _remaining(pieces, skip):
            rest = view
            while rest:
                try:
                    count = self.socket.send(rest if self._tls is None else rest[:_RECORD_BYTES])
                except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError):
                    if self._wait(select.POLLOUT, deadline):
                        continue
                    return _nonzero(done)
                if sums is not None:
                    sums.update(rest[:count])
                rest, done = rest[count:], done + count
                if wait_s > 0 and time.monotonic() >= deadline:
                    return done
        return done

    def receive(
        self,
        views: Sequence[memoryview],
        skip: int = 0,
        sums: FrameSums | None = None,
        wait_s: float = 0.0,
        fill: bool = False,
        poll_s: float = 0.0,  # noqa: ARG002  # see the class
        /,
    ) -> int:
        """See `Stream`."""
        deadline, done = time.monotonic() + wait_s, 0
        for view in _remaining(views, skip):
            rest = view
            while rest:
                count = self._take_buffered(rest) or self._receive_once(rest, has_bytes=done > 0)
                if count is None:
                    if (fill or not done) and self._wait(select.POLLIN, deadline):
                        continue
                    return _nonzero(done)
                if sums is not None:
                    sums.update(rest[:count])
                rest, done = rest[count:], done + count
                if not count or (wait_s > 0 and time.monotonic() >= deadline):
                    return done
        return done

    def receive_frame(self, wait_s: float, poll_s: float, /) -> RawFrame | None:  # noqa: ARG002  # see the class
        """See `Stream`."""
        deadline, inbox = time.monotonic() + wait_s, self._inbox
        while len(inbox) < (size := self._frame_bytes()):
            room = memoryview(bytearray(max(size, _INBOX_BYTES) - len(inbox)))
            count = self._receive_once(room, has_bytes=False)
            if count == 0:
                raise EOFError("the peer closed the connection")
            if count is not None:
                inbox += room[:count]
            elif not self._wait(select.POLLIN, deadline):
                return None
        frame = bytes(inbox[:_HEADER_BYTES]), bytes(inbox[_HEADER_BYTES:size])
        del inbox[:size]
        return frame

    def request(
        self,
        pieces: Sequence[bytes | memoryview],
        sums: FrameSums | None,
        wait_s: float,
        poll_s: float,
        /,
    ) -> tuple[int, RawFrame | None]:
        """See `Stream`."""
        deadline, done = time.monotonic() + wait_s, 0

        def send(runs: Sequence[bytes | memoryview], added_to: FrameSums | None) -> bool:
            nonlocal done
            end = done + byte_count(runs)
            with contextlib.suppress(BlockingIOError):
                done += self.send(runs, 0, added_to, deadline - time.monotonic())
            return done == end

        is_sent = send(pieces[:1], None) and send(pieces[1:], sums)
        if not is_sent or (sums is not None and not send((sums.packed,), None)):
            return done, None
        return done, self.receive_frame(deadline - time.monotonic(), poll_s)

    def has_frame_bytes(self) -> bool:
        """Return whether `receive_frame` may make progress although the socket is not readable."""
        return len(self._inbox) >= self._frame_bytes() or self._is_readable()

    def _frame_bytes(self) -> int:
        """Return the size of the first frame in the inbox, as far as it is known."""
        return _HEADER_BYTES + _lengths(bytes(self._inbox[:_HEADER_BYTES]))[0]

    def _take_buffered(self, view: memoryview) -> int:
        count = min(len(view), len(self._inbox))
        view[:count] = self._inbox[:count]
        del self._inbox[:count]
        return count

    def _receive_once(self, view: memoryview, *, has_bytes: bool) -> int | None:
        """Return None if it would block. With `has_bytes`, an error is left for the next call."""
        if self._error is None:
            try:
                count = self.socket.recv_into(view)
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                return None
            except OSError as error:
                self._error = error.with_traceback(None)
            else:
                self.received_bytes += count
                return count
        if has_bytes:
            return 0
        raise OSError(self._error.errno, str(self._error))

    def _wait(self, events: int, deadline: float) -> bool:
        left_s = deadline - time.monotonic()
        return left_s > 0 and wait_ready(self.socket, events, left_s)

    def pending(self) -> bool:
        """See `Stream`."""
        return bool(self._inbox) or self._is_readable()

    def _is_readable(self) -> bool:
        return self._error is not None or (self._tls is not None and self._tls.pending() > 0)

    def close(self) -> None:
        """See `Stream`."""
        self.socket.close()


def payload_bytes_of(frame: RawFrame) -> int:
    """Return the size of the payload that follows a frame; 0 if its header is invalid."""
    return _lengths(frame[0])[1]


def _lengths(header: bytes) -> tuple[int, int]:
    """Return the bytes of the body and the payload; none if the header is incomplete or invalid."""
    if len(header) < _HEADER_BYTES:
        return 0, 0
    body_bytes, payload_bytes, checksum = _LENGTHS.unpack(header)
    if crc32c(header[:-4]) != checksum or body_bytes > limits.BULK_BODY_BYTES_MAX:
        return 0, 0
    return body_bytes, payload_bytes


def wait_ready(sock: socket.socket, events: int, wait_s: float) -> bool:
    """Return whether one of the `poll` events occurs within `wait_s`, at 1 ms resolution."""
    poll = select.poll()
    poll.register(sock, events)
    return bool(poll.poll(1000 * min(max(wait_s, 0.0), _WAIT_S_MAX)))


def _remaining(pieces: Sequence[bytes | memoryview], skip: int) -> Iterator[memoryview]:
    for piece in split_rows(pieces):
        yield piece[skip:]
        skip = max(skip - len(piece), 0)


def _nonzero(count: int) -> int:
    if not count:
        raise BlockingIOError
    return count
