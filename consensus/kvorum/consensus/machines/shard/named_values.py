"""Named values: small mutable entries with versions, in the order of their names.

A value up to `INLINE_BYTES_MAX` is kept here and travels through the log; of a larger one there is
a reference to its payload, which was staged as a block's is. An entry with a time to live is
unreadable from the moment that the log's clock passes its end; a sweep removes it.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Container, Iterator
from typing import Final, NamedTuple

from kvorum.consensus.machines.encoding import MalformedError
from kvorum.consensus.machines.partitioned_map import MapView, PartitionedMap
from kvorum.consensus.machines.shard.manifests import manifest_key
from kvorum.core.checksum import crc32c

NAME_BYTES_MAX: Final = 512
INLINE_BYTES_MAX: Final = 16 << 10
NAMED_MAX: Final = 262_144
NAMED_BYTES_MAX: Final = 256 << 20
NAMED_PARTS: Final = 256
NAMED_SIZE_MAX: Final = 64 << 20

_RECORD: Final = struct.Struct("<QQQIHB")
_SLOT: Final = slice(28, 30)  # of a record
_LENGTHS: Final = struct.Struct("<HI")
_REFERENCE: Final = struct.Struct("<16s32sQH")
REFERENCE_BYTES: Final = _REFERENCE.size


class Reference(NamedTuple):
    """The payload of a value that is too large to be kept inline.

    Attributes:
        write_id: under which the payload was staged, 16 bytes.
        digest: names the payload, 32 bytes.
        size_bytes: its length.
        zones: bit i is set if the i-th member of the shard, by zone, holds it.
    """

    write_id: bytes
    digest: bytes
    size_bytes: int
    zones: int

    def encode(self) -> bytes:
        """Return its bytes."""
        return _REFERENCE.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Reference:
        """Return a reference from its bytes.

        Raises:
            MalformedError: they are not as many as a reference has.
        """
        if len(data) != _REFERENCE.size:
            raise MalformedError(f"a reference of {len(data)} bytes")
        return cls._make(_REFERENCE.unpack(data))


class NamedValue(NamedTuple):
    """One entry.

    Attributes:
        version: revision of the shard's machine that wrote it.
        expires_ms: when it ends by the log's clock; 0 for never.
        changed_ms: the log's clock when it was written.
        generation: of the namespace when it was written.
        slot: the entry's slot.
        is_reference: 1 if `data` is a `Reference`, 0 if it is the value.
        data: the value, or the reference to it.
    """

    version: int
    expires_ms: int
    changed_ms: int
    generation: int
    slot: int
    is_reference: int
    data: bytes

    def encode(self) -> bytes:
        """Return its record."""
        return _RECORD.pack(*self[:6]) + self.data

    @property
    def reference(self) -> Reference | None:
        """The payload that it refers to; None for a value that is kept inline."""
        return Reference.decode(self.data) if self.is_reference else None


NAMED_RECORD_BYTES: Final = _RECORD.size
"""What a record has besides its data."""


def named_of(record: bytes) -> NamedValue:
    """Return the entry of a record."""
    return NamedValue._make((*_RECORD.unpack_from(record), record[_RECORD.size :]))


def named_key(namespace: int, name: str) -> bytes:
    """Return what an entry is found under: its namespace's number, big-endian, and its name."""
    return manifest_key(namespace, name.encode())


def _place(key: bytes) -> int:
    return crc32c(key) % NAMED_PARTS


class NamedValues:
    """The named values of a shard.

    Attributes:
        floors: the oldest readable generation of each namespace; that of the manifests.
    """

    def __init__(self, floors: dict[int, int]) -> None:
        self.floors = floors
        self._records: PartitionedMap[bytes] = PartitionedMap(NAMED_PARTS, _place)
        self._order: list[bytes] = []
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._records)

    @property
    def stored_bytes(self) -> int:
        """Bytes of all records and their names."""
        return self._bytes

    def find(self, key: bytes, clock_ms: int) -> NamedValue | None:
        """Return the entry that is readable under a key, or None."""
        record = self._records.get(key)
        if record is None:
            return None
        found = named_of(record)
        return found if self._is_readable(key, found, clock_ms) else None

    def remains(self, key: bytes) -> NamedValue | None:
        """Return what is kept under a key, readable or not."""
        record = self._records.get(key)
        return None if record is None else named_of(record)

    def has_room_for(self, key: bytes, value: NamedValue) -> bool:
        """Whether an entry may be put under a key."""
        old = self._records.get(key)
        grown = self._bytes + len(key) + _RECORD.size + len(value.data)
        if old is not None:
            return grown - len(key) - len(old) <= NAMED_BYTES_MAX
        return len(self._records) < NAMED_MAX and grown <= NAMED_BYTES_MAX

    def put(self, key: bytes, value: NamedValue) -> None:
        """Put an entry in the place of what is there."""
        old = self._records.get(key)
        record = value.encode()
        if old is None:
            insort(self._order, key)
            self._bytes += len(key) + len(record)
        else:
            self._bytes += len(record) - len(old)
        self._records.put(key, record)

    def remove(self, key: bytes) -> None:
        """Remove an entry, which must be there."""
        record = self._records.get(key)
        if record is not None:
            del self._order[bisect_left(self._order, key)]
            self._bytes -= len(key) + len(record)
            self._records.remove(key)

    def page(
        self,
        prefix: bytes,
        after: bytes,
        count: int,
        clock_ms: int,
        answers: Callable[[int], bool] = lambda _: True,
    ) -> Iterator[tuple[bytes, NamedValue]]:
        """Yield readable entries in the order of their keys.

        Args:
            prefix: what their keys begin with; the namespace's four bytes at least.
            after: the last key of the page before; empty for the first page.
            count: entries at most.
            clock_ms: the log's clock.
            answers: whether entries of a slot are read here; all are by default.
        """
        at = max(bisect_left(self._order, prefix), bisect_right(self._order, after))
        while count and at < len(self._order) and self._order[at].startswith(prefix):
            found = self.find(self._order[at], clock_ms)
            if found is not None and answers(found.slot):
                yield self._order[at], found
                count -= 1
            at += 1

    def sweep(self, part: int, clock_ms: int) -> list[tuple[bytes, NamedValue]]:
        """Remove what nobody can read from one part; return what went, by key."""
        found = ((key, named_of(record)) for key, record in self._records.part(part))
        dead = [one for one in found if not self._is_readable(*one, clock_ms)]
        for key, _ in dead:
            self.remove(key)
        return dead

    def of_slots(self, part: int, slots: Container[bytes]) -> list[tuple[bytes, bytes]]:
        """Return the keys and records of one part of some slots; see `Manifests.of_slots`."""
        return [row for row in self._records.unordered(part) if row[1][_SLOT] in slots]

    def part_size(self, part: int) -> int:
        """Return how many entries one part has."""
        return len(self._records.unordered(part))

    def view(self, *, frozen: bool) -> MapView[bytes]:
        """Return all entries for `encoded`; `frozen` as they are now."""
        return self._records.freeze() if frozen else self._records.live()

    def take(self, data: bytes) -> None:
        """Add the entries of one piece of a snapshot.

        Raises:
            MalformedError: the piece is not what `encoded` makes.
        """
        at = 0
        while at < len(data):
            if at + _LENGTHS.size > len(data):
                raise MalformedError("a named value is cut off")
            key_bytes, record_bytes = _LENGTHS.unpack_from(data, at)
            middle = at + _LENGTHS.size + key_bytes
            key, record = data[at + _LENGTHS.size : middle], data[middle : middle + record_bytes]
            if len(record) != record_bytes or record_bytes < _RECORD.size or len(key) <= 4:
                raise MalformedError("a named value is cut off")
            self._records.put(key, record)
            self._order.append(key)
            self._bytes += len(key) + len(record)
            at = middle + record_bytes
        self._order.sort()  # quick: it was sorted but for these few

    def discarded(self) -> list[object]:
        """Return the parts, for a table that is not used any more."""
        return [*self._records.discarded(), self._order]

    def _is_readable(self, key: bytes, value: NamedValue, clock_ms: int) -> bool:
        if value.expires_ms and value.expires_ms <= clock_ms:
            return False
        floor = self.floors.get(int.from_bytes(key[:4], "big"), 0)
        return value.generation >= floor


def encoded(view: MapView[bytes], chunk_bytes: int) -> Iterator[bytes]:
    """Yield the bytes of each part of the named values, in pieces that end with an entry."""
    for part in view.parts():
        out = bytearray()
        for key, record in part:
            if out and len(out) + len(key) + len(record) + _LENGTHS.size > chunk_bytes:
                yield bytes(out)
                out.clear()
            out += _LENGTHS.pack(len(key), len(record)) + key + record
        if out:
            yield bytes(out)
