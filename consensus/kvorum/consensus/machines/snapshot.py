"""The chunked snapshot format of the state machines.

A chunk is a section byte followed by data. The first chunk is the header. The last is the trailer,
with the number of preceding chunks and the SHA-256 of all of them, each prefixed by its length.
Equal states produce equal chunks, so replicas can be compared by their trailers.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from kvorum.consensus.errors import CorruptSnapshotError, check_level
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.core.errors import InternalError

CHUNK_BYTES_MAX: Final = 256 << 10
PIECE_BYTES: Final = CHUNK_BYTES_MAX - 1
"""Maximum data in one chunk."""
FORMAT: Final = 1
"""The header has this plus the protocol level, so an earlier release reads no further."""
HEAD: Final = 0
TRAILER: Final = 255

_MAGIC: Final = b"kvorum.state\0"
_HEAD: Final = struct.Struct("<13sH16s")
_TRAILER: Final = struct.Struct("<Q32s")
_LENGTH: Final = struct.Struct("<I")

Sections = Iterable[tuple[int, Iterable[bytes]]]


class RestoreTarget(Protocol):
    """An empty machine that a snapshot is loaded into."""

    protocol_level: int

    def take(self, section: int, data: bytes) -> None:
        """Load one chunk of a section, or raise `MalformedError`."""

    def taken(self) -> None:
        """Finish loading, or raise `MalformedError`."""


class _Digest:
    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self.chunks = 0

    def add(self, chunk: bytes) -> None:
        self._hash.update(_LENGTH.pack(len(chunk)))
        self._hash.update(chunk)
        self.chunks += 1

    def trailer(self) -> bytes:
        return bytes((TRAILER,)) + _TRAILER.pack(self.chunks, self._hash.digest())


class SnapshotStream(Iterator[bytes]):
    """Iterates over the chunks of one snapshot.

    Args:
        name: the machine's name, at most 16 ASCII letters.
        level: its protocol level.
        sections: increasing section numbers with their data, in pieces of at most `PIECE_BYTES`.
        release: closes the sections' views; called once.
    """

    def __init__(
        self, name: str, level: int, sections: Sections, release: Callable[[], None]
    ) -> None:
        self._release: Callable[[], None] | None = release
        self._chunks = _chunks(name, level, sections)

    def __next__(self) -> bytes:
        try:
            return next(self._chunks)
        except BaseException:
            self.close()  # on exhaustion or error
            raise

    def close(self) -> None:
        """Release the frozen state. Idempotent."""
        self._chunks = iter(())
        release, self._release = self._release, None
        if release is not None:
            release()

    def __del__(self) -> None:
        self.close()


def _chunks(name: str, level: int, sections: Sections) -> Iterator[bytes]:
    digest = _Digest()
    head = bytes((HEAD,)) + _HEAD.pack(_MAGIC, FORMAT + level, name.encode())
    digest.add(head)
    yield head
    for section, pieces in sections:
        for piece in pieces:
            if len(piece) > PIECE_BYTES:
                raise InternalError(
                    f"section {section} has an oversized piece of {len(piece)} bytes"
                )
            chunk = bytes((section,)) + piece
            digest.add(chunk)
            yield chunk
    yield digest.trailer()


def trailer_digest(chunks: Iterable[bytes]) -> bytes:
    """Return the 32-byte digest in a snapshot's trailer."""
    last = b""
    for chunk in chunks:
        last = chunk
    return last[-32:]


class SnapshotRestoration:
    """Implements `kvorum.consensus.interface.Restoration`.

    Chunks of the machine `name` are loaded into `fresh`, and `install` then swaps it in.
    """

    def __init__(self, name: str, fresh: RestoreTarget, install: Callable[[], None]) -> None:
        self._name = name
        self._fresh = fresh
        self._install = install
        self._digest = _Digest()
        self._section = HEAD
        self._complete = False

    def feed(self, chunk: bytes) -> None:
        """See `Restoration.feed`."""
        if not chunk or len(chunk) > CHUNK_BYTES_MAX or self._complete:
            raise CorruptSnapshotError(f"unexpected snapshot chunk of {len(chunk)} bytes")
        section = chunk[0]
        if self._digest.chunks == 0:
            self._check_header(chunk)
        elif section == TRAILER:
            if chunk != self._digest.trailer():
                raise CorruptSnapshotError("snapshot digest mismatch")
            self._complete = True
        elif section == HEAD or section < self._section:
            raise CorruptSnapshotError(
                f"snapshot section {section} is out of order after section {self._section}"
            )
        else:
            self._section = section
            self._load(section, chunk[1:])
        self._digest.add(chunk)

    def finish(self) -> None:
        """See `Restoration.finish`."""
        if not self._complete:
            raise CorruptSnapshotError("the snapshot ends before its trailer")
        try:
            self._fresh.taken()
        except MalformedError as error:
            raise CorruptSnapshotError(f"the snapshot is inconsistent: {error}") from error
        self._install()

    def _load(self, section: int, data: bytes) -> None:
        try:
            self._fresh.take(section, data)
        except MalformedError as error:
            raise CorruptSnapshotError(f"snapshot section {section}: {error}") from error

    def _check_header(self, chunk: bytes) -> None:
        if len(chunk) != 1 + _HEAD.size or chunk[0] != HEAD:
            raise CorruptSnapshotError("invalid snapshot header")
        magic, version, name = _HEAD.unpack_from(chunk, 1)
        if magic != _MAGIC:
            raise CorruptSnapshotError("bad magic in snapshot header")
        if version < FORMAT:
            raise CorruptSnapshotError(f"invalid snapshot format {version}")
        self._fresh.protocol_level = version - FORMAT
        check_level(self._fresh.protocol_level, "the snapshot")
        if name.rstrip(b"\0") != self._name.encode():
            raise CorruptSnapshotError(f"the snapshot is not of the {self._name} machine")
