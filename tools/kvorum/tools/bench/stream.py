"""The socket I/O of the raw socket baseline and of the Redis and memcached clients.

It is the I/O layer of Kvorum's own client, so every system gets its scatter/gather calls, fused
checksums, busy polling and batched TLS records.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvorum.core.checksum import FrameSums
from kvorum.core.pacing.busy_poll import SPAN_S_DEFAULT
from kvorum.system.tls_files import TlsFiles
from kvorum.tools.bench.clients.base import Blocks, WrongBytesError
from kvorum.wire import stream as bulk

HOST: Final = "127.0.0.1"
HEADER_BYTES: Final = 128
"""The least that should precede payload in a message, where the protocol allows it.

A message starts a page in the kernel. AMD CPUs copy at a third of the speed if the destination's
offset in its page is up to 31 bytes more than the source's, as after a short header.
"""
_CLIENT_WAIT_S: Final = 60.0
_SERVER_WAIT_S: Final = 3_600.0


class Stream:
    """A connection with blocking calls; mutual TLS if `tls` has the files `ca`, `cert` and `key`.

    Attributes:
        polls: whether to busy-poll briefly before sleeping, which only helps a lone client.
    """

    def __init__(
        self, connection: socket.socket, tls: Mapping[str, str], *, is_server: bool = False
    ) -> None:
        self.polls = False
        self._wait_s = _SERVER_WAIT_S if is_server else _CLIENT_WAIT_S
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        material = TlsFiles(tls).loaded if tls else None
        self._stream = bulk.open_stream(connection, material, None if is_server else HOST)
        try:
            while events := self._stream.handshake():
                if not bulk.wait_ready(self._stream.socket, events, self._wait_s):
                    raise TimeoutError("the TLS handshake timed out")
        except OSError:
            self.close()
            raise

    def send(self, parts: Sequence[bytes | memoryview], sums: FrameSums | None = None) -> None:
        """Send buffers one after the other, without joining them."""
        done, size = 0, sum(map(len, parts))
        while done < size:
            done += self._stream.send(parts, done, sums, self._wait_s)

    def receive(self, parts: Sequence[memoryview], sums: FrameSums | None = None) -> None:
        """Fill buffers one after the other.

        Raises:
            ConnectionResetError: the other side closed the connection first.
        """
        done, size = 0, sum(map(len, parts))
        while done < size:
            done += self._receive_some(parts, done, sums, fill=True)

    def expect(self, wanted: bytes) -> None:
        """Receive a response that is known in advance.

        Raises:
            WrongBytesError: it differs.
        """
        found, done = bytearray(len(wanted)), 0
        while done < len(wanted):
            done += self._receive_some((memoryview(found),), done, None, fill=False)
            _compare(found[:done], wanted[:done])

    def close(self) -> None:
        """Disconnect."""
        self._stream.close()

    def _receive_some(
        self, parts: Sequence[memoryview], done: int, sums: FrameSums | None, *, fill: bool
    ) -> int:
        poll_s = SPAN_S_DEFAULT if self.polls else 0.0
        if count := self._stream.receive(parts, done, sums, self._wait_s, fill, poll_s):
            return count
        raise ConnectionResetError("the other side closed the connection")


def open_stream(target: Mapping[str, Any], connection: socket.socket | None = None) -> Stream:
    """Connect to the target's `port`, unless given a connection; with TLS if it has `tls` files."""
    connection = connection or socket.create_connection((HOST, target["port"]))
    return Stream(connection, target.get("tls", {}))


def send_blocks(stream: Stream, blocks: Blocks, marks: Sequence[bytes], *, crc: bool) -> list[int]:
    """Send a mark before each block and one after the last; with `crc`, return the CRC-32Cs."""
    parts, places = _interleaved(blocks, marks)
    sums = FrameSums(list(map(len, parts))) if crc else None
    stream.send(parts, sums)
    return _values(sums, places)


def receive_blocks(
    stream: Stream, blocks: Blocks, marks: Sequence[bytes], *, crc: bool
) -> list[int]:
    """The reverse of `send_blocks`.

    Raises:
        WrongBytesError: a mark differs.
    """
    found = [memoryview(bytearray(len(mark))) for mark in (b"", *marks[1:])]
    parts, places = _interleaved(blocks, found)
    sums = FrameSums(list(map(len, parts))) if crc else None
    stream.expect(marks[0])  # separately, because a miss or an error is shorter than a value
    stream.receive(parts, sums)
    _compare(b"".join(found), b"".join(marks[1:]))
    return _values(sums, places)


def _interleaved(
    blocks: Blocks, marks: Sequence[bytes | memoryview]
) -> tuple[list[Any], list[int]]:
    """Return the non-empty buffers of a message in order, and the positions of the blocks."""
    parts, places = [marks[0]] if marks[0] else [], []
    for block, mark in zip(blocks, marks[1:], strict=True):
        places.append(len(parts))
        parts += (block, mark) if mark else (block,)
    return parts, places


def _values(sums: FrameSums | None, places: Sequence[int]) -> list[int]:
    if sums is None:
        return []
    values = sums.values
    return [values[place] for place in places]


def _compare(found: bytes | bytearray, wanted: bytes) -> None:
    if found != wanted:
        raise WrongBytesError(f"expected {wanted[:60]!r}, got {bytes(found[:60])!r}")
