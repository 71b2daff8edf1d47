"""The socket I/O of the raw socket baseline and of the Redis and memcached clients.

It is written so that the client never limits the system that it measures: one system call moves
many buffers, each chunk is checksummed while it is in the CPU cache, a lone client busy-polls as
Kvorum's does, and TLS records are read and written in batches.
"""

from __future__ import annotations

import select
import socket
import ssl
import struct
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from kvorum.cli.bench.clients.base import Blocks, WrongBytesError
from kvorum.cli.bench.results import KIB
from kvorum.core.checksum import crc32c

HOST: Final = "127.0.0.1"
CHUNK_BYTES: Final = 256 * KIB
"""Fits the L2 cache, and lets the other side start before a large block is checksummed."""
HEADER_BYTES: Final = 128
"""The least that should precede payload in a message, where the protocol allows it.

A message starts a page in the kernel. AMD CPUs copy at a third of the speed if the destination's
offset in its page is up to 31 bytes more than the source's, as after a short header.
"""
_POLL_S: Final = 200e-6
_TIMEOUT: Final = struct.pack("@ll", 60, 0)

Buffer = bytes | memoryview


class Stream:
    """A connected, blocking socket.

    Attributes:
        polls: whether to busy-poll briefly before sleeping, which only helps a lone client.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.polls = False
        self._connection = connection
        self._poll = select.poll()
        self._poll.register(connection, select.POLLIN)
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, parts: Sequence[Buffer]) -> None:
        """Send buffers one after the other, without joining them."""
        while parts:
            parts = _skip(parts, self._connection.sendmsg(parts))

    def receive(self, parts: Sequence[memoryview]) -> None:
        """Fill buffers one after the other.

        Raises:
            ConnectionResetError: the other side closed the connection first.
        """
        while parts:
            parts = _skip(parts, self._receive_some(parts, 0 if self.polls else socket.MSG_WAITALL))

    def expect(self, wanted: bytes) -> None:
        """Receive a response that is known in advance.

        Raises:
            WrongBytesError: it differs.
        """
        found, done = memoryview(bytearray(len(wanted))), 0
        while done < len(wanted):
            done += self._receive_any(found[done:])
            _compare(found[:done], wanted[:done])

    def close(self) -> None:
        """Disconnect."""
        self._connection.close()

    def _receive_any(self, into: memoryview) -> int:
        return self._receive_some((into,), 0)

    def _receive_some(self, parts: Sequence[memoryview], flags: int) -> int:
        if self.polls:
            until = time.monotonic() + _POLL_S
            while not self._poll.poll(0) and time.monotonic() < until:
                pass
        count = self._connection.recvmsg_into(parts, 0, flags)[0]
        if not count:
            raise ConnectionResetError("the other side closed the connection")
        return count


class TlsStream(Stream):
    """Encrypts in memory, because `ssl.SSLSocket` makes system calls for every 16 KiB record."""

    def __init__(self, connection: socket.socket, context: ssl.SSLContext) -> None:
        super().__init__(connection)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._records = memoryview(bytearray(CHUNK_BYTES))
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, is_server, None if is_server else HOST
        )
        while self._tls.version() is None:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                self._flush()
                self._read_records()
        self._flush()

    def send(self, parts: Sequence[Buffer]) -> None:
        """Encrypt and send buffers, a chunk at a time."""
        for part in parts:
            for start in range(0, len(part), CHUNK_BYTES):
                self._tls.write(part[start : start + CHUNK_BYTES])
                if self._outgoing.pending >= CHUNK_BYTES:
                    self._flush()
        self._flush()

    def receive(self, parts: Sequence[memoryview]) -> None:
        """Decrypt into buffers one after the other."""
        for part in parts:
            rest = part
            while rest:
                rest = rest[self._receive_any(rest) :]

    def _receive_any(self, into: memoryview) -> int:
        while True:
            if not self._incoming.pending and not self._tls.pending():
                self._read_records()
            try:
                count: int = self._tls.read(len(into), into)  # type: ignore[assignment]  # with a buffer, it returns a count
            except ssl.SSLWantReadError:
                continue
            if not count:
                raise ConnectionResetError("the other side closed the connection")
            return count

    def _read_records(self) -> None:
        self._incoming.write(self._records[: self._receive_some((self._records,), 0)])

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._connection.sendall(self._outgoing.read())


def tls_context(files: Mapping[str, str], *, server_side: bool = False) -> ssl.SSLContext:
    """Return a context for mutual TLS 1.3 from the files `ca`, `cert` and `key`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(files["ca"])
    context.load_cert_chain(files["cert"], files["key"])
    return context


def open_stream(target: Mapping[str, Any], connection: socket.socket | None = None) -> Stream:
    """Connect to the target's `port`, unless given a connection; with TLS if it has `tls` files."""
    connection = connection or socket.create_connection((HOST, target["port"]))
    # `settimeout` would make the socket non-blocking, and add a `poll` to every call.
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        connection.setsockopt(socket.SOL_SOCKET, option, _TIMEOUT)
    files = target.get("tls")
    return TlsStream(connection, tls_context(files)) if files else Stream(connection)


def send_blocks(stream: Stream, blocks: Blocks, marks: Sequence[bytes], *, crc: bool) -> list[int]:
    """Send a mark before each block and one after the last; return the blocks' CRC-32Cs, or 0s."""
    sums = [0] * len(blocks)
    for parts, pieces in _chunks(blocks, marks):
        for at, piece in pieces if crc else ():
            sums[at] = crc32c(piece, sums[at])
        stream.send(parts)
    return sums


def receive_blocks(
    stream: Stream, blocks: Blocks, marks: Sequence[bytes], *, crc: bool
) -> list[int]:
    """The reverse of `send_blocks`.

    Raises:
        WrongBytesError: a mark differs.
    """
    if marks[0]:  # separately, because a miss or an error is shorter than the expected response
        stream.expect(marks[0])
    found = [memoryview(bytearray(len(mark))) for mark in (b"", *marks[1:])]
    sums = [0] * len(blocks)
    for parts, pieces in _chunks(blocks, found):
        stream.receive(parts)
        for at, piece in pieces if crc else ():
            sums[at] = crc32c(piece, sums[at])
    _compare(b"".join(found), b"".join(marks[1:]))
    return sums


def _chunks(
    blocks: Blocks, marks: Sequence[Buffer]
) -> Iterator[tuple[list[Any], list[tuple[int, memoryview]]]]:
    """Yield each chunk's buffers, and those of them that are payload with their block's index."""
    parts: list[Buffer] = [marks[0]] if marks[0] else []
    pieces: list[tuple[int, memoryview]] = []
    size = 0
    for at, block in enumerate(blocks):
        for start in range(0, len(block), CHUNK_BYTES):
            if size >= CHUNK_BYTES:
                yield parts, pieces
                parts, pieces, size = [], [], 0
            piece = block[start : start + CHUNK_BYTES]
            parts.append(piece)
            pieces.append((at, piece))
            size += len(piece)
        if mark := marks[at + 1]:
            parts.append(mark)
    yield parts, pieces


def _skip(parts: Sequence[Buffer], count: int) -> list[memoryview]:
    for at, part in enumerate(parts):
        if count < len(part):
            return [memoryview(part)[count:], *(memoryview(rest) for rest in parts[at + 1 :])]
        count -= len(part)
    return []


def _compare(found: Buffer, wanted: bytes) -> None:
    if found != wanted:
        raise WrongBytesError(f"expected {wanted[:60]!r}, got {bytes(found[:60])!r}")
