"""Baseline: a raw socket with preallocated buffers on both sides.

With checksums it does the same work as Kvorum: the writer computes a CRC-32C per block, and both
the server and the reader verify it.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvorum.cli.bench.clients.base import Blocks, Buffers, WrongBytesError, cut
from kvorum.cli.bench.results import Cell
from kvorum.core.checksum import crc32c

REQUEST: Final = struct.Struct("<cxxxIQQ")
"""Operation, block count, offset in the server's buffer, block size.

A checked put continues with four checksum bytes per block; any put ends with the blocks.
"""
PUT: Final = b"P"
PUT_CHECKED: Final = b"p"
GET: Final = b"G"
GET_CHECKED: Final = b"g"
LOOK: Final = b"L"
DONE: Final = b"A"
CORRUPT: Final = b"C"

_TIMEOUT_S: Final = 60.0
_VECTORS_MAX: Final = 1_024


def receive(connection: socket.socket, into: memoryview) -> bool:
    """Fill a buffer; return False if the other side closed first."""
    done = 0
    while done < into.nbytes:
        count = connection.recv_into(into[done:], 0, socket.MSG_WAITALL)
        if not count:
            return False
        done += count
    return True


def send(connection: socket.socket, parts: Sequence[memoryview]) -> None:
    """Send buffers one after the other, without joining them."""
    waiting = [part for part in parts if part.nbytes]
    while waiting:
        sent = connection.sendmsg(waiting[:_VECTORS_MAX])
        done = 0
        while done < len(waiting) and sent >= waiting[done].nbytes:
            sent -= waiting[done].nbytes
            done += 1
        del waiting[:done]
        if sent:
            waiting[0] = waiting[0][sent:]


class SocketClient:
    """A connection to the server in `kvorum.cli.bench.servers.raw_socket`."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._cell = Cell(size_bytes=1, count=1)
        self._slots: Sequence[Blocks] = ()
        self._answer = memoryview(bytearray(1))
        self._checksums = memoryview(bytearray())

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Remember the blocks."""
        self._cell, self._slots = cell, slots
        self._checksums = memoryview(bytearray(4 * cell.count)).cast("I")

    def put(self, slot: int) -> None:
        """Send the blocks and wait until the server has them."""
        blocks = self._slots[slot]
        operation, checksums = PUT, self._checksums[:0]
        if self._cell.crc:
            operation, checksums = PUT_CHECKED, self._checksums
            for at, block in enumerate(blocks):
                checksums[at] = crc32c(block)
        head = memoryview(self._request(operation, slot))
        send(self._connection, [head, checksums.cast("B"), *blocks])
        self._await_done()

    def locate(self) -> None:
        """Do nothing."""

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Receive the blocks into the caller's buffer."""
        self._connection.sendall(self._request(GET_CHECKED if self._cell.crc else GET, slot))
        if self._cell.crc and not receive(self._connection, self._checksums.cast("B")):
            raise ConnectionResetError("the server closed the connection")
        if not receive(self._connection, into):
            raise ConnectionResetError("the server closed the connection")
        blocks = cut(into, self._cell.size_bytes)
        if self._cell.crc:
            for block, wanted in zip(blocks, self._checksums, strict=True):
                if crc32c(block) != wanted:
                    raise WrongBytesError(f"CRC-32C mismatch in slot {slot}")
        return blocks

    def lookup(self, slot: int) -> None:
        """Do one empty round trip."""
        self._connection.sendall(self._request(LOOK, slot))
        self._await_done()

    def load(self) -> None:
        """Do one empty round trip."""
        self.lookup(0)

    def close(self) -> None:
        """Disconnect."""
        self._connection.close()

    def _request(self, operation: bytes, slot: int) -> bytes:
        offset = slot * self._cell.call_bytes
        return REQUEST.pack(operation, self._cell.count, offset, self._cell.size_bytes)

    def _await_done(self) -> None:
        if not receive(self._connection, self._answer):
            raise ConnectionResetError("the server closed the connection")
        if self._answer.tobytes() != DONE:
            raise WrongBytesError("the server reported a CRC-32C mismatch")


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> SocketClient:  # noqa: ARG001  # common signature
    """Connect over TCP or a Unix socket."""
    if path == "unix":
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(_TIMEOUT_S)
        connection.connect(target["unix"])
    else:
        connection = socket.create_connection(("127.0.0.1", target["port"]), _TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return SocketClient(connection)
