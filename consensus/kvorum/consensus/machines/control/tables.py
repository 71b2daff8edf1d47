"""Tables of the control machine: small maps of records, whose changes are told to watchers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Generic, Protocol, TypeVar

from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer

_KEY_BYTES_MAX = 1_024


class Record(Protocol):
    """A value that is never changed in place."""

    def encode(self) -> bytes:
        """Return its bytes."""
        ...


R = TypeVar("R", bound=Record)


class Table(Generic[R]):
    """Records by name.

    Args:
        kind: of the changes that tell of it.
        decode: makes a record of its bytes; raises `MalformedError`.
    """

    def __init__(self, kind: int, decode: Callable[[bytes], R]) -> None:
        self.kind = kind
        self._decode = decode
        self._records: dict[bytes, R] = {}

    def __len__(self) -> int:
        return len(self._records)

    def get(self, name: bytes) -> R | None:
        """Return a record, or None if there is none."""
        return self._records.get(name)

    def records(self) -> list[R]:
        """Return all records in the order of their names."""
        return [record for _, record in self._sorted()]

    def items(self) -> list[tuple[bytes, R]]:
        """Return names and records in the order of the names."""
        return self._sorted()

    def put(self, name: bytes, record: R) -> None:
        """Set a record."""
        self._records[name] = record

    def remove(self, name: bytes) -> None:
        """Remove a record, if it is there."""
        self._records.pop(name, None)

    def change(self, name: bytes, revision: int) -> Change:
        """Return what tells watchers of a record as it is now."""
        record = self._records.get(name)
        return Change(revision, self.kind, name, b"" if record is None else record.encode())

    def changes(self, revision: int) -> list[Change]:
        """Return what tells a watcher of everything."""
        return [
            Change(revision, self.kind, name, record.encode()) for name, record in self._sorted()
        ]

    def encoded(self, chunk_bytes: int) -> Iterator[bytes]:
        """Yield the bytes of all records as they are now, in pieces that end with a record."""
        return _pieces(self._sorted(), chunk_bytes)

    def take(self, data: bytes) -> None:
        """Add the records of one piece of a snapshot.

        Raises:
            MalformedError: the piece is not what `encoded` makes.
        """
        reader = Reader(data)
        while reader.left:
            name = reader.data(_KEY_BYTES_MAX)
            self._records[name] = self._decode(reader.data(len(data)))

    def _sorted(self) -> list[tuple[bytes, R]]:
        return sorted(self._records.items(), key=lambda item: item[0])


def _pieces(items: list[tuple[bytes, R]], chunk_bytes: int) -> Iterator[bytes]:
    out = bytearray()
    for name, record in items:
        row = Writer().data(name).data(record.encode()).finish()
        if out and len(out) + len(row) > chunk_bytes:
            yield bytes(out)
            out.clear()
        out += row
    if out:
        yield bytes(out)


def name_of(*parts: str) -> bytes:
    """Return the name of a record that several texts name together."""
    return "\0".join(parts).encode()


def checked_text(reader: Reader, most: int) -> str:
    """Take a text that can be part of a name.

    Raises:
        MalformedError: it cannot.
    """
    text = reader.text(most)
    if "\0" in text:
        raise MalformedError("a name with a zero byte")
    return text
