"""Channels: one connection's bytes, in and out, without waiting; plain or in TLS.

Every call moves what it can at once. `BlockingIOError` means that the kernel has nothing, or takes
nothing, for now.
"""

from __future__ import annotations

import array
import fcntl
import os
import socket
import ssl
import termios
from collections.abc import Sequence
from typing import Final, Protocol

from kvorum.node.arena import Arena
from kvorum.v1.bulk import ARENA_HEAD_BYTES
from kvorum.v1.bulk.tls_records import burst

_NONE_IN_FLIGHT: Final = 0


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
