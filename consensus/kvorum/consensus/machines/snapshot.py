"""Snapshots of a machine: chunks with a head, and a digest of everything at the end.

A chunk is one byte for its section, then the section's bytes. The first chunk is the head, the last
the trailer: how many chunks came before, and the SHA-256 of all of them, each behind its length.
Equal states give equal chunks, so the trailer names a state, and replicas can be compared by it.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from kvorum.consensus.errors import CorruptSnapshotError, UnknownCommandError
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.core.errors import InternalError

CHUNK_BYTES_MAX: Final = 256 << 10
PIECE_BYTES: Final = CHUNK_BYTES_MAX - 1
"""What a section may put into one chunk."""
FORMAT: Final = 1
HEAD: Final = 0
TRAILER: Final = 255

_MAGIC: Final = b"kvorum.state\0"
_HEAD: Final = struct.Struct("<13sH16s")
_TRAILER: Final = struct.Struct("<Q32s")
_LENGTH: Final = struct.Struct("<I")

Sections = Iterable[tuple[int, Iterable[bytes]]]


class RestoreTarget(Protocol):
    """What a snapshot is read into: a machine that has applied nothing."""

    def take(self, section: int, data: bytes) -> None:
        """Take one chunk of a section; raises `MalformedError`."""
        ...

    def taken(self) -> None:
        """Take note that all chunks came; raises `MalformedError`."""
        ...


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
    """The chunks of one snapshot.

    Args:
        name: which machine, at most 16 ASCII letters.
        sections: numbers with their bytes, in pieces of at most `PIECE_BYTES`; numbers grow.
        release: ends what the sections hold on to; called once.
    """

    def __init__(self, name: str, sections: Sections, release: Callable[[], None]) -> None:
        self._release: Callable[[], None] | None = release
        self._chunks = _chunks(name, sections)

    def __next__(self) -> bytes:
        try:
            return next(self._chunks)
        except BaseException:
            self.close()  # at the end, or at what broke it
            raise

    def close(self) -> None:
        """Let go of the state as it was; closing twice does nothing."""
        self._chunks = iter(())
        release, self._release = self._release, None
        if release is not None:
            release()

    def __del__(self) -> None:
        self.close()


def _chunks(name: str, sections: Sections) -> Iterator[bytes]:
    digest = _Digest()
    head = bytes((HEAD,)) + _HEAD.pack(_MAGIC, FORMAT, name.encode())
    digest.add(head)
    yield head
    for section, pieces in sections:
        for piece in pieces:
            if len(piece) > PIECE_BYTES:
                raise InternalError(f"a piece of {len(piece)} bytes of the section {section}")
            chunk = bytes((section,)) + piece
            digest.add(chunk)
            yield chunk
    yield digest.trailer()


def trailer_digest(chunks: Iterable[bytes]) -> bytes:
    """Return the digest at the end of a whole snapshot, 32 bytes."""
    last = b""
    for chunk in chunks:
        last = chunk
    return last[-32:]


class SnapshotRestoration:
    """A snapshot on its way into a machine; see `kvorum.consensus.Restoration`.

    Args:
        name: which machine it must be of.
        fresh: what the chunks are read into.
        install: puts `fresh` in the place of the old state.
    """

    def __init__(self, name: str, fresh: RestoreTarget, install: Callable[[], None]) -> None:
        self._name = name
        self._fresh = fresh
        self._install = install
        self._digest = _Digest()
        self._section = HEAD
        self._complete = False

    def feed(self, chunk: bytes) -> None:
        """Take the next chunk.

        Raises:
            CorruptSnapshotError: it cannot come here in a snapshot of this machine.
            UnknownCommandError: the snapshot's format is of a later version.
        """
        if not chunk or len(chunk) > CHUNK_BYTES_MAX or self._complete:
            raise CorruptSnapshotError(f"a chunk of {len(chunk)} bytes does not belong here")
        section = chunk[0]
        if self._digest.chunks == 0:
            self._check_head(chunk)
        elif section == TRAILER:
            if chunk != self._digest.trailer():
                raise CorruptSnapshotError("the digest is another one than that of the chunks")
            self._complete = True
        elif section == HEAD or section < self._section:
            raise CorruptSnapshotError(f"a chunk of the section {section} does not belong here")
        else:
            self._section = section
            self._take(section, chunk[1:])
        self._digest.add(chunk)

    def finish(self) -> None:
        """Replace the machine's state by what was fed.

        Raises:
            CorruptSnapshotError: it is not whole.
        """
        if not self._complete:
            raise CorruptSnapshotError("the snapshot ends before its trailer")
        try:
            self._fresh.taken()
        except MalformedError as error:
            raise CorruptSnapshotError(f"the snapshot contradicts itself: {error}") from error
        self._install()

    def _take(self, section: int, data: bytes) -> None:
        try:
            self._fresh.take(section, data)
        except MalformedError as error:
            raise CorruptSnapshotError(f"the section {section}: {error}") from error

    def _check_head(self, chunk: bytes) -> None:
        if len(chunk) != 1 + _HEAD.size or chunk[0] != HEAD:
            raise CorruptSnapshotError("this does not begin as a snapshot does")
        magic, version, name = _HEAD.unpack_from(chunk, 1)
        if magic != _MAGIC:
            raise CorruptSnapshotError("this does not begin as a snapshot does")
        if version != FORMAT:
            raise UnknownCommandError(
                f"a snapshot of format {version}", field="snapshot.format", limit=f"{FORMAT}"
            )
        if name.rstrip(b"\0") != self._name.encode():
            raise CorruptSnapshotError(f"a snapshot of another machine than {self._name}")
