"""Benchmark client for memcached's text protocol.

It receives straight into the caller's buffer, which is faster than the Python client libraries.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvorum.cli.bench.clients.base import Blocks, Buffers, Checksums, WrongBytesError, cut
from kvorum.cli.bench.clients.raw_socket import receive, send
from kvorum.cli.bench.results import Cell

_TIMEOUT_S: Final = 60.0
_STORED: Final = b"STORED\r\n"
_END: Final = b"END\r\n"
_LINE_END: Final = memoryview(b"\r\n")


class MemcachedClient:
    """One connection. A call of several blocks is a pipeline of sets, or one get of many keys."""

    def __init__(self, client: int, connection: socket.socket) -> None:
        self._name = f"bench-{client}"
        self._connection = connection
        self._cell = Cell(size_bytes=1, count=1)
        self._slots: Sequence[Blocks] = ()
        self._checksums = Checksums()

    def open(self, cell: Cell, slots: Sequence[Blocks]) -> None:
        """Keep the slots; keys are overwritten in every round."""
        self._cell, self._slots = cell, slots

    def put(self, slot: int) -> None:
        """Store the blocks."""
        blocks = self._slots[slot]
        if self._cell.crc:
            self._checksums.record(slot, blocks)
        parts: list[memoryview] = []
        for key, block in zip(self._keys(slot), blocks, strict=True):
            line = f"set {key} 0 0 {block.nbytes}\r\n".encode()
            parts += [memoryview(line), block, _LINE_END]
        send(self._connection, parts)
        self._expect(_STORED * len(blocks))

    def locate(self) -> None:
        """Do nothing."""

    def get(self, slot: int, into: memoryview) -> Blocks:
        """Receive the values into the caller's buffer."""
        keys, blocks = self._keys(slot), cut(into, self._cell.size_bytes)
        self._connection.sendall(f"get {' '.join(keys)}\r\n".encode())
        before = b""
        for key, block in zip(keys, blocks, strict=True):
            # The bytes between two values are known, so they are read in one piece.
            self._expect(before + f"VALUE {key} 0 {block.nbytes}\r\n".encode())
            if not receive(self._connection, block):
                raise ConnectionResetError("memcached closed the connection")
            before = b"\r\n"
        self._expect(b"\r\n" + _END)
        if self._cell.crc:
            self._checksums.check(slot, blocks)
        return blocks

    def lookup(self, slot: int) -> None:
        """Touch the first key, which does not return its value."""
        self._connection.sendall(f"touch {self._keys(slot)[0]} 0\r\n".encode())
        self._expect(b"TOUCHED\r\n")

    def load(self) -> None:
        """Request the version."""
        self._connection.sendall(b"version\r\n")
        self._connection.recv(1_024)

    def close(self) -> None:
        """Disconnect."""
        self._connection.close()

    def _keys(self, slot: int) -> list[str]:
        return [f"{self._name}-{slot}-{at}" for at in range(self._cell.count)]

    def _expect(self, wanted: bytes) -> None:
        found = b""
        while len(found) < len(wanted):
            piece = self._connection.recv(len(wanted) - len(found))
            found += piece
            if not piece or not wanted.startswith(found):
                raise WrongBytesError(f"expected {wanted[:60]!r}, got {found[:60]!r}")


def connect(path: str, client: int, target: Mapping[str, Any], buffers: Buffers) -> MemcachedClient:  # noqa: ARG001  # common signature
    """Connect over TCP."""
    connection = socket.create_connection(("127.0.0.1", target["port"]), _TIMEOUT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return MemcachedClient(client, connection)
