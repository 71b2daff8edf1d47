"""Writes strong-tier payload from a client or a peer to ranges of the segment files.

The control process reserves the ranges before, and syncs and indexes them afterwards. A range is
never reused, so a write that outlives its request cannot damage another record.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from pathlib import Path

import numpy as np

from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ChecksumError
from kvorum.node.bulk.requests.strong_put import StrongPutReceiver
from kvorum.node.data.peer_reader import PULL_S_MAX, STALL_S, PeerReader
from kvorum.node.ipc.messages import PayloadCopy, PullSource, WritePayloads
from kvorum.node.runtime.storage.payload_paths import segment_path
from kvorum.system.files import write_all
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.pulls import CHUNK_BYTES, pack_file_pull


class _Sink:
    """Verifies and writes the chunks of one payload."""

    def __init__(self, directory: Path, copy: PayloadCopy, *, hashed: bool) -> None:
        self.copy = copy
        self.left = copy.target.size
        self._path = segment_path(directory, copy.target.segment)
        self._sums = FrameSums(copy.frame_sizes)
        self._hash = hashlib.sha256() if hashed else None

    def write(self, data: memoryview) -> None:
        """Append a chunk."""
        self._sums.update(data)
        if self._hash is not None:
            self._hash.update(data)
        _, offset, size = self.copy.target
        fd = os.open(self._path, os.O_WRONLY)
        try:
            write_all(fd, [data], offset + size - self.left)
        finally:
            os.close(fd)
        self.left -= len(data)

    def finish(self) -> bytes:
        """Return the digest, or raise `ChecksumError`."""
        if self.left:
            raise ChecksumError(f"payload lacks {self.left} bytes", field="payload")
        self._sums.verify(self.copy.frame_crc32c)
        return b"" if self._hash is None else self._hash.digest()


async def receive_payloads(
    directory: Path, request: WritePayloads, receiver: StrongPutReceiver
) -> tuple[bytes, ...]:
    """Read a client's PUT to its end, write the requested items, and return their digests."""
    sinks = [_Sink(directory, copy, hashed=request.hashed) for copy in request.copies]
    buffer, total = np.empty(2 * CHUNK_BYTES, np.uint8).data, receiver.left

    def write(chunk: memoryview, start: int) -> None:
        for sink in sinks:
            _, offset, size = sink.copy.source
            if offset < start + len(chunk) and start < offset + size:
                sink.write(chunk[max(offset - start, 0) : offset + size - start])

    for start in range(0, total, len(buffer)):
        chunk = buffer[: total - start]
        await receiver.read_into(chunk)
        await asyncio.to_thread(write, chunk, start)
    return tuple([sink.finish() for sink in sinks])


async def pull_payloads(
    directory: Path, request: WritePayloads, peers: PeerReader, source: PullSource
) -> tuple[bytes, ...]:
    """Copy payloads from a member's files, and return their digests."""
    timeouts, digests = Timeouts(time.monotonic() + PULL_S_MAX, STALL_S), dict[PayloadCopy, bytes]()

    def read(conn: Connection, window: slice) -> bool:
        copies = [copy for copy in request.copies[window] if copy not in digests]
        if not copies:
            return True
        buffer = np.empty(CHUNK_BYTES, np.uint8).data
        body = pack_file_pull([copy.source for copy in copies])
        number = conn.send(Opcode.PULL_FILE, body, timeouts, count=len(copies))
        for copy in copies:
            sink = _Sink(directory, copy, hashed=request.hashed)
            while chunk := buffer[: sink.left]:
                size = conn.receive(number, Opcode.PULL_FILE, timeouts)[0].payload_bytes
                if size != len(chunk):
                    conn.fail(ChecksumError(f"expected {len(chunk)} bytes, got {size}"))
                conn.fill([chunk], timeouts)
                sink.write(chunk)
            digests[copy] = sink.finish()
        return True

    await peers.read(source, [copy.source.size for copy in request.copies], read, timeouts)
    return tuple([digests[copy] for copy in request.copies])
