"""Minimal clients for `bench.wire`: one for the bulk protocol and one for raw sockets."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Sequence
from typing import Final

from bench.wire_server import DIGEST, FINGERPRINT, NAME, ROOT, TOKEN
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.keys import slot_of
from kvorum.v1 import bulk

_STEP: Final = 512 << 10
_RAW: Final = struct.Struct("<cQ")
_IOV_MAX: Final = 512


def receive(connection: socket.socket, into: memoryview) -> None:
    """Fill a buffer.

    Raises:
        ConnectionError: the server closed the connection.
    """
    done = 0
    while done < into.nbytes:
        count = connection.recv_into(into[done:], 0, socket.MSG_WAITALL)
        if not count:
            raise ConnectionError(f"connection closed after {done} of {into.nbytes} bytes")
        done += count


def send(connection: socket.socket, pieces: Sequence[memoryview | bytes]) -> None:
    """Send buffers in order without concatenating them."""
    views = [memoryview(piece) for piece in pieces]
    while views:
        count = connection.sendmsg(views[:_IOV_MAX])
        while views and count >= views[0].nbytes:
            count -= views.pop(0).nbytes
        if count:
            views[0] = views[0][count:]


class RawClient:
    """Transfers length-prefixed bytes without framing or checksums."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._blocks: Sequence[memoryview] = ()

    def prepare(self, blocks: Sequence[memoryview]) -> None:
        """Set the blocks for `put`."""
        self._blocks = blocks

    def put(self) -> None:
        """Send all blocks and wait for a one-byte acknowledgement."""
        size = sum(block.nbytes for block in self._blocks)
        send(self._connection, [_RAW.pack(b"P", size), *self._blocks])
        receive(self._connection, memoryview(bytearray(1)))

    def get(self, into: Sequence[memoryview]) -> None:
        """Request enough bytes to fill the buffers, and receive them."""
        self._connection.sendall(_RAW.pack(b"G", sum(view.nbytes for view in into)))
        for view in into:
            receive(self._connection, view)


class BulkClient:
    """A bulk-protocol client that verifies every CRC-32C."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._head = memoryview(bytearray(bulk.HEADER_BYTES))
        self._blocks: Sequence[memoryview] = ()
        self._gets: list[bulk.GetItem] = []
        self._handle = 0
        self._ask(bulk.Opcode.AUTH, bulk.pack_auth(TOKEN, DIGEST))
        opened = self._ask(bulk.Opcode.OPEN, bulk.pack_open(FINGERPRINT.digest(), NAME))
        self._handle = opened[0].handle

    def prepare(self, blocks: Sequence[memoryview]) -> None:
        """Set the blocks for `put`."""
        self._blocks = blocks

    def put(self) -> None:
        """Store all blocks under new keys."""
        items = []
        for block in self._blocks:
            key = os.urandom(limits.KEY_BYTES)
            checksum = struct.pack("<I", crc32c(block))
            sizes = (block.nbytes,)
            items.append(bulk.PutItem(key, ROOT, 0, slot_of(key), 0, 1, sizes, checksum))
        self._gets = [bulk.GetItem(item.key, slot=item.slot) for item in items]
        head = bulk.pack_frame(
            bulk.Opcode.PUT,
            1,
            bulk.pack_put(items, "bench"),
            handle=self._handle,
            count=len(items),
            payload_bytes=sum(block.nbytes for block in self._blocks),
        )
        send(self._connection, [head, *self._blocks])
        results = bulk.parse_results(*self._frame())
        if any(result.outcome != 1 for result in results):
            raise RuntimeError(f"put failed; first result: {results[0]}")

    def get(self, into: Sequence[memoryview]) -> None:
        """Read the blocks that were stored last."""
        body = bulk.pack_read(self._gets)
        self._send(bulk.Opcode.GET, body, len(self._gets))
        done = 0
        while done < len(into):
            header, data = self._frame()
            for part in bulk.parse_parts(header, data).parts:
                if part.miss or self._receive(into[done]) != part.frame_crc32c:
                    raise RuntimeError(f"item {done} is missing or has a checksum mismatch: {part}")
                done += 1

    def lookup(self) -> None:
        """Look one block up."""
        self._ask(bulk.Opcode.LOOKUP, bulk.pack_lookup([self._gets[0].key]), 1)

    def _receive(self, into: memoryview) -> bytes:
        crc = 0
        for start in range(0, into.nbytes, _STEP):
            piece = into[start : start + _STEP]
            receive(self._connection, piece)
            crc = crc32c(piece, crc)
        return struct.pack("<I", crc)

    def _ask(self, opcode: int, body: bytes, count: int = 0) -> tuple[bulk.Header, bytes]:
        self._send(opcode, body, count)
        return self._frame()

    def _send(self, opcode: int, body: bytes, count: int) -> None:
        frame = bulk.pack_frame(opcode, 1, body, handle=self._handle, count=count)
        self._connection.sendall(frame)

    def _frame(self) -> tuple[bulk.Header, bytes]:
        receive(self._connection, self._head)
        header = bulk.parse_header(self._head)
        body = bytearray(header.body_bytes)
        receive(self._connection, memoryview(body))
        bulk.check_body(header, body)
        if header.opcode == bulk.Opcode.ERROR:
            raise bulk.parse_error(body)
        return header, bytes(body)
