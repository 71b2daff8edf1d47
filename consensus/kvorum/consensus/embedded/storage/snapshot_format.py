"""The snapshot format, on disk and on the wire. Pure.

It uses the WAL's checksummed blocks, numbered from 0: a header, the state machine's chunks, and a
trailer with their count and size. A snapshot without its trailer is invalid.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.storage import wal_format
from kvorum.consensus.errors import CorruptSnapshotError, UnknownCommandError
from kvorum.consensus.interface import SNAPSHOT_CHUNK_BYTES_MAX
from kvorum.core.errors import InternalError

_PREFIX: Final = "snapshot-"
_SUFFIX: Final = ".snap"
BUILDING: Final = "snapshot.tmp"
RECEIVED: Final = "received.tmp"
"""File names of incomplete snapshots: one being built and one being received."""

_HEAD: Final = b"\x01"
_CHUNK: Final = b"\x02"
_TAIL: Final = b"\x03"
_BLOCK_BYTES_MAX: Final = (
    wal_format.BLOCK_HEADER_BYTES + 1 + max(SNAPSHOT_CHUNK_BYTES_MAX, 64 << 10)
)


class SnapshotHeader(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The first block of a snapshot.

    Attributes:
        version: the format version.
        salt: checksum salt of the following blocks.
        index, term: the last entry included.
        readmitted: admissions by voter name. Includes the founders once any voter was readmitted.
    """

    version: int
    salt: int
    cluster: str
    group: str
    index: int
    term: int
    readmitted: dict[str, wal_format.Admission]


class _Trailer(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    chunks: int
    size_bytes: int


_encode: Final = msgspec.msgpack.Encoder(order="deterministic").encode
_head: Final = msgspec.msgpack.Decoder(SnapshotHeader)
_tail: Final = msgspec.msgpack.Decoder(_Trailer)


def file_name(index: int, term: int) -> str:
    """Return the file name of a complete snapshot."""
    return f"{_PREFIX}{index:016x}-{term:016x}{_SUFFIX}"


def parse_name(name: str) -> tuple[int, int] | None:
    """Return the index and term in a snapshot's file name, or None for another file."""
    middle = name.removeprefix(_PREFIX).removesuffix(_SUFFIX)
    if name != f"{_PREFIX}{middle}{_SUFFIX}":
        return None
    index, _, term = middle.partition("-")
    try:
        found = int(index, 16), int(term, 16)
    except ValueError:
        return None
    return found if name == file_name(*found) else None


class SnapshotWriter:
    """Encodes a state machine's chunks as blocks."""

    def __init__(self, head: SnapshotHeader) -> None:
        self._head = head
        self._number = 0
        self._size_bytes = 0

    def header(self) -> bytes:
        """Return the header block."""
        return wal_format.block(0, 0, _HEAD + _encode(self._head))

    def chunk(self, data: bytes) -> bytes:
        """Return the block for the next chunk."""
        if len(data) > SNAPSHOT_CHUNK_BYTES_MAX:
            raise InternalError(
                f"the state machine's snapshot chunk is too large: {len(data)} bytes",
                field="snapshot",
                limit=f"{SNAPSHOT_CHUNK_BYTES_MAX} bytes",
            )
        self._number += 1
        self._size_bytes += len(data)
        return wal_format.block(self._number, self._head.salt, _CHUNK + data)

    def trailer(self) -> bytes:
        """Return the trailer block."""
        tail = _Trailer(self._number, self._size_bytes)
        return wal_format.block(self._number + 1, self._head.salt, _TAIL + _encode(tail))


class SnapshotReader:
    """Decodes a byte stream into verified chunks. The header must match the arguments."""

    def __init__(self, cluster: str, group: str, index: int, term: int) -> None:
        self._expected = (cluster, group, index, term)
        self._buffer = bytearray()
        self._number = 0
        self._chunks = 0
        self._size_bytes = 0
        self._done = False
        self.header: SnapshotHeader | None = None

    def feed(self, data: bytes) -> list[bytes]:
        """Consume the next bytes and return the chunks that they complete.

        Raises:
            CorruptSnapshotError: they are corrupt or belong to another snapshot.
            UnknownCommandError: the format version is unsupported.
        """
        self._buffer += data
        chunks = []
        while len(self._buffer) >= wal_format.BLOCK_HEADER_BYTES:
            size = wal_format.block_bytes(self._buffer)
            if size is None or size > _BLOCK_BYTES_MAX:
                raise CorruptSnapshotError(f"block {self._number} has an invalid header")
            if len(self._buffer) < size:
                break
            body = self._body(bytes(self._buffer[:size]))
            del self._buffer[:size]
            chunk = self._decode(body[:1], body[1:])
            if chunk is not None:
                chunks.append(chunk)
        return chunks

    def finish(self) -> SnapshotHeader:
        """Return the header, or raise `CorruptSnapshotError` if the snapshot is incomplete."""
        if not self._done or self._buffer or self.header is None:
            raise CorruptSnapshotError(f"the snapshot is truncated at block {self._number}")
        return self.header

    def _body(self, data: bytes) -> bytes:
        salt = self.header.salt if self.header is not None else 0
        body = wal_format.body_at(memoryview(data), 0, self._number, salt)
        if body is None or not len(body) or self._done:
            raise CorruptSnapshotError(f"block {self._number} is corrupt")
        self._number += 1
        return bytes(body)

    def _decode(self, kind: bytes, payload: bytes) -> bytes | None:
        try:
            if kind == _HEAD and self.header is None:
                self._begin(_head.decode(payload))
                return None
            if kind == _CHUNK and self.header is not None:
                self._chunks += 1
                self._size_bytes += len(payload)
                return payload
            if kind == _TAIL and _tail.decode(payload) == _Trailer(self._chunks, self._size_bytes):
                self._done = True
                return None
        except msgspec.MsgspecError as error:
            raise CorruptSnapshotError(
                f"cannot decode block {self._number - 1}: {error}"
            ) from error
        raise CorruptSnapshotError(f"unexpected block {self._number - 1}")

    def _begin(self, head: SnapshotHeader) -> None:
        if head.version != FORMAT_VERSION:
            raise UnknownCommandError(
                f"unsupported snapshot format {head.version}", limit=f"format {FORMAT_VERSION}"
            )
        if (head.cluster, head.group, head.index, head.term) != self._expected:
            raise CorruptSnapshotError(f"snapshot mismatch: expected {self._expected}, got {head}")
        self.header = head
