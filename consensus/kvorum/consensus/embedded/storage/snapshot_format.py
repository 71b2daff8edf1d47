"""How a snapshot looks on disk and on its way to a replica that lags. Pure.

The same checksummed blocks as in the log, numbered from 0: a head, what the state machine gave,
and a tail that says how much that was. A snapshot without its tail isn't one.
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
MADE: Final = "snapshot.tmp"
RECEIVED: Final = "received.tmp"
"""Names of snapshots that aren't whole yet: one that is made here, one that a leader sends."""

_HEAD: Final = b"\x01"
_CHUNK: Final = b"\x02"
_TAIL: Final = b"\x03"
_BLOCK_BYTES_MAX: Final = (
    wal_format.BLOCK_HEADER_BYTES + 1 + max(SNAPSHOT_CHUNK_BYTES_MAX, 64 << 10)
)


class SnapshotHeader(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """What a snapshot is of.

    Attributes:
        version: of the format.
        salt: of the blocks that follow.
        index, term: last entry that it holds.
        readmitted: how a voter that lost its disk was taken in again, by name; once one was, the
            founders too.
    """

    version: int
    salt: int
    cluster: str
    group: str
    index: int
    term: int
    readmitted: dict[str, wal_format.Admission]


class _Tail(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    chunks: int
    size_bytes: int


_encode: Final = msgspec.msgpack.Encoder(order="deterministic").encode
_head: Final = msgspec.msgpack.Decoder(SnapshotHeader)
_tail: Final = msgspec.msgpack.Decoder(_Tail)


def file_name(index: int, term: int) -> str:
    """Return the name of a whole snapshot."""
    return f"{_PREFIX}{index:016x}-{term:016x}{_SUFFIX}"


def parse_name(name: str) -> tuple[int, int] | None:
    """Return the index and term of a whole snapshot's name; None if it isn't one."""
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
    """Turns a state machine's chunks into blocks."""

    def __init__(self, head: SnapshotHeader) -> None:
        self._head = head
        self._number = 0
        self._size_bytes = 0

    def head(self) -> bytes:
        """Return the first block."""
        return wal_format.block(0, 0, _HEAD + _encode(self._head))

    def chunk(self, data: bytes) -> bytes:
        """Return the block of the next chunk.

        Raises:
            InternalError: the state machine made it larger than it may be.
        """
        if len(data) > SNAPSHOT_CHUNK_BYTES_MAX:
            raise InternalError(
                f"the state machine made a chunk of {len(data)} bytes",
                field="snapshot",
                limit=f"{SNAPSHOT_CHUNK_BYTES_MAX} bytes",
            )
        self._number += 1
        self._size_bytes += len(data)
        return wal_format.block(self._number, self._head.salt, _CHUNK + data)

    def tail(self) -> bytes:
        """Return the last block."""
        tail = _Tail(self._number, self._size_bytes)
        return wal_format.block(self._number + 1, self._head.salt, _TAIL + _encode(tail))


class SnapshotReader:
    """Turns the bytes of a snapshot, as they come, back into chunks; all of them verified.

    Args:
        cluster, group: whose snapshot it has to be.
        index, term: what it has to end with.
    """

    def __init__(self, cluster: str, group: str, index: int, term: int) -> None:
        self._expected = (cluster, group, index, term)
        self._buffer = bytearray()
        self._number = 0
        self._chunks = 0
        self._size_bytes = 0
        self._done = False
        self.head: SnapshotHeader | None = None

    def feed(self, data: bytes) -> list[bytes]:
        """Take the next bytes of the file; return the chunks that they complete.

        Raises:
            CorruptSnapshotError: they are damaged, or of another snapshot.
            UnknownCommandError: the format is of a later version.
        """
        self._buffer += data
        chunks = []
        while len(self._buffer) >= wal_format.BLOCK_HEADER_BYTES:
            size = wal_format.block_bytes(self._buffer)
            if size is None or size > _BLOCK_BYTES_MAX:
                raise CorruptSnapshotError(f"block {self._number} has no sound header")
            if len(self._buffer) < size:
                break
            body = self._body(bytes(self._buffer[:size]))
            del self._buffer[:size]
            chunk = self._take(body[:1], body[1:])
            if chunk is not None:
                chunks.append(chunk)
        return chunks

    def finish(self) -> SnapshotHeader:
        """Return the head once all has been fed.

        Raises:
            CorruptSnapshotError: something is missing.
        """
        if not self._done or self._buffer or self.head is None:
            raise CorruptSnapshotError(f"it ends amid block {self._number}")
        return self.head

    def _body(self, data: bytes) -> bytes:
        salt = self.head.salt if self.head is not None else 0
        body = wal_format.body_at(memoryview(data), 0, self._number, salt)
        if body is None or not len(body) or self._done:
            raise CorruptSnapshotError(f"block {self._number} is damaged")
        self._number += 1
        return bytes(body)

    def _take(self, kind: bytes, payload: bytes) -> bytes | None:
        try:
            if kind == _HEAD and self.head is None:
                self._begin(_head.decode(payload))
                return None
            if kind == _CHUNK and self.head is not None:
                self._chunks += 1
                self._size_bytes += len(payload)
                return payload
            if kind == _TAIL and _tail.decode(payload) == _Tail(self._chunks, self._size_bytes):
                self._done = True
                return None
        except msgspec.MsgspecError as error:
            raise CorruptSnapshotError(
                f"block {self._number - 1} makes no sense: {error}"
            ) from error
        raise CorruptSnapshotError(f"block {self._number - 1} is out of place")

    def _begin(self, head: SnapshotHeader) -> None:
        if head.version != FORMAT_VERSION:
            raise UnknownCommandError(
                f"the snapshot has format {head.version}", limit=f"format {FORMAT_VERSION}"
            )
        if (head.cluster, head.group, head.index, head.term) != self._expected:
            raise CorruptSnapshotError(f"it is another snapshot: {head}, not {self._expected}")
        self.head = head
