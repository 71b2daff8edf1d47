"""The small keyed tables of the control machine, with snapshot and change feed encodings."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Generic, Protocol, TypeVar

from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer, pack_chunks

_KEY_BYTES_MAX = 1_024


class Record(Protocol):
    """An immutable value in a table."""

    def encode(self) -> bytes:
        """Encode the value."""


R = TypeVar("R", bound=Record)


class Table(Generic[R]):
    """Records by key. `kind` tags its changes, and `decode` may raise `MalformedError`."""

    def __init__(self, kind: int, decode: Callable[[bytes], R]) -> None:
        self.kind = kind
        self._decode = decode
        self._records: dict[bytes, R] = {}

    def __len__(self) -> int:
        return len(self._records)

    def get(self, name: bytes) -> R | None:
        """Return a record, or None."""
        return self._records.get(name)

    def records(self) -> list[R]:
        """Return all records in key order."""
        return [record for _, record in self.items()]

    def items(self) -> list[tuple[bytes, R]]:
        """Return all (key, record) pairs in key order."""
        return sorted(self._records.items(), key=lambda item: item[0])

    def put(self, name: bytes, record: R) -> None:
        """Set a record."""
        self._records[name] = record

    def remove(self, name: bytes) -> None:
        """Remove a record if it exists."""
        self._records.pop(name, None)

    def change(self, name: bytes, revision: int) -> Change:
        """Return a record's current state as a change."""
        record = self._records.get(name)
        return Change(revision, self.kind, name, b"" if record is None else record.encode())

    def changes(self, revision: int) -> list[Change]:
        """Return all records as changes."""
        return [Change(revision, self.kind, name, record.encode()) for name, record in self.items()]

    def encoded(self, chunk_bytes: int) -> Iterator[bytes]:
        """Yield the current records as snapshot chunks, without splitting a record."""
        rows = (Writer().data(name).data(one.encode()).finish() for name, one in self.items())
        return pack_chunks(rows, chunk_bytes)

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        reader = Reader(data)
        while reader.left:
            name = reader.data(_KEY_BYTES_MAX)
            self._records[name] = self._decode(reader.data(len(data)))


def name_of(*parts: str) -> bytes:
    """Return the key for a name with several components."""
    return "\0".join(parts).encode()


def checked_text(reader: Reader, most: int) -> str:
    """Read a key component, or raise `MalformedError` if it is invalid."""
    text = reader.text(most)
    if "\0" in text:
        raise MalformedError("a name contains a zero byte")
    return text
