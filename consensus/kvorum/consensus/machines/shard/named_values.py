"""The named value table: small versioned entries, ordered by name.

A value of up to `INLINE_BYTES_MAX` is stored inline and replicated through the log. A larger one is
staged like a block's payload and stored as a reference. An entry is unreadable once log time
reaches its expiry, and a later sweep removes it.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Container, Iterator
from typing import Final, NamedTuple

from kvorum.consensus.machines.encoding import MalformedError, pack_chunks, pack_row, unpack_rows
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
_SLOT: Final = slice(28, 30)  # within a record
_NEW: Final = tuple.__new__  # skips the NamedTuple constructor
_REFERENCE: Final = struct.Struct("<16s32sQH")


class Reference(NamedTuple):
    """A reference to the payload of a large value. See `Manifest` for the fields."""

    write_id: bytes
    digest: bytes
    size_bytes: int
    zones: int

    def encode(self) -> bytes:
        """Encode the reference."""
        return _REFERENCE.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Reference:
        """Decode a reference, or raise `MalformedError`."""
        if len(data) != _REFERENCE.size:
            raise MalformedError(
                f"invalid reference size: expected {_REFERENCE.size} bytes, got {len(data)}"
            )
        return cls._make(_REFERENCE.unpack(data))


class NamedValue(NamedTuple):
    """One named value.

    Attributes:
        version: the shard revision that wrote it.
        expires_ms: log time of its expiry; 0 for never.
        changed_ms: log time of the write.
        generation: the namespace's generation at the write.
        is_reference: 1 if `data` is an encoded `Reference`, 0 if it is the value.
    """

    version: int
    expires_ms: int
    changed_ms: int
    generation: int
    slot: int
    is_reference: int
    data: bytes

    def encode(self) -> bytes:
        """Encode the value as a record."""
        return _RECORD.pack(*self[:6]) + self.data

    @property
    def reference(self) -> Reference | None:
        """The reference to its payload, or None if it is inline."""
        return Reference.decode(self.data) if self.is_reference else None

    @property
    def size_bytes(self) -> int:
        """The size of the value."""
        reference = self.reference
        return len(self.data) if reference is None else reference.size_bytes


NAMED_RECORD_BYTES: Final = _RECORD.size
"""Size of a record without its data."""


def named_of(record: bytes) -> NamedValue:
    """Decode a record."""
    return _NEW(NamedValue, (*_RECORD.unpack_from(record), record[_RECORD.size :]))


def named_key(namespace: int, name: str) -> bytes:
    """Return a value's table key: the big-endian namespace number, then the name."""
    return manifest_key(namespace, name.encode())


def _partition_of(key: bytes) -> int:
    return crc32c(key) % NAMED_PARTS


class NamedValues:
    """A shard's named values. `floors` is shared with `Manifests`."""

    def __init__(self, floors: dict[int, int]) -> None:
        self.floors = floors
        self._records: PartitionedMap[bytes] = PartitionedMap(NAMED_PARTS, _partition_of)
        self._order: list[bytes] = []
        self._bytes = 0
        self._usage: dict[tuple[int, int], int] = {}  # by namespace and generation

    def __len__(self) -> int:
        return len(self._records)

    @property
    def stored_bytes(self) -> int:
        """Total size of all keys and records."""
        return self._bytes

    def namespaces(self) -> list[int]:
        """Return the namespaces that have values, including unswept ones."""
        return [namespace for namespace, _ in self._usage]

    def usage_bytes(self, namespace: int, generation: int) -> int:
        """Return the size of a generation's names and values, including unswept expired ones."""
        return self._usage.get((namespace, generation), 0)

    def _count(self, key: bytes, record: bytes, sign: int) -> None:
        _, _, _, generation, _, is_reference = _RECORD.unpack_from(record)
        size_bytes = named_of(record).size_bytes if is_reference else len(record) - _RECORD.size
        owner = int.from_bytes(key[:4], "big"), generation
        total = self._usage.pop(owner, 0) + sign * (len(key) - 4 + size_bytes)
        if total:
            self._usage[owner] = total

    def find(self, key: bytes, clock_ms: int) -> NamedValue | None:
        """Return a readable value, or None."""
        record = self._records.get(key)
        if record is None:
            return None
        found = named_of(record)
        return found if self._is_readable(key, found, clock_ms) else None

    def stored(self, key: bytes) -> NamedValue | None:
        """Return the stored value, even if it is expired or invalidated."""
        record = self._records.get(key)
        return None if record is None else named_of(record)

    def has_room_for(self, key: bytes, value: NamedValue) -> bool:
        """Whether the table can store `value` under `key`."""
        grown = self._bytes + len(key) + _RECORD.size + len(value.data)
        if grown <= NAMED_BYTES_MAX and len(self._records) < NAMED_MAX:
            return True
        old = self._records.get(key)
        return old is not None and grown - len(key) - len(old) <= NAMED_BYTES_MAX

    def put(self, key: bytes, value: NamedValue) -> bytes:
        """Store a value, and return its record."""
        record = value.encode()
        old = self._records.put(key, record)
        if old is None:
            insort(self._order, key)
            self._bytes += len(key) + len(record)
        else:
            self._bytes += len(record) - len(old)
            self._count(key, old, -1)
        self._count(key, record, 1)
        return record

    def remove(self, key: bytes) -> None:
        """Remove an entry if it exists."""
        record = self._records.get(key)
        if record is not None:
            del self._order[bisect_left(self._order, key)]
            self._bytes -= len(key) + len(record)
            self._count(key, record, -1)
            self._records.remove(key)

    def page(
        self,
        prefix: bytes,
        after: bytes,
        count: int,
        clock_ms: int,
        serves_reads: Callable[[int], bool] = lambda _: True,
    ) -> Iterator[tuple[bytes, NamedValue]]:
        """Yield readable entries in key order.

        Args:
            prefix: the key prefix, including the 4-byte namespace number.
            after: the last key of the previous page; empty for the first page.
            count: the maximum number of entries.
            clock_ms: the current log time.
            serves_reads: selects the slots to include; all by default.
        """
        at = max(bisect_left(self._order, prefix), bisect_right(self._order, after))
        while count and at < len(self._order) and self._order[at].startswith(prefix):
            found = self.find(self._order[at], clock_ms)
            if found is not None and serves_reads(found.slot):
                yield self._order[at], found
                count -= 1
            at += 1

    def dead(self, part: int, clock_ms: int) -> list[tuple[bytes, NamedValue]]:
        """Return a partition's unreadable entries."""
        found = ((key, named_of(record)) for key, record in self._records.part(part))
        return [one for one in found if not self._is_readable(*one, clock_ms)]

    def sweep(self, part: int, clock_ms: int) -> list[tuple[bytes, NamedValue]]:
        """Remove a partition's unreadable entries and return them."""
        dead = self.dead(part, clock_ms)
        for key, _ in dead:
            self.remove(key)
        return dead

    def of_slots(self, part: int, slots: Container[bytes]) -> list[tuple[bytes, bytes]]:
        """See `Manifests.of_slots`."""
        return [row for row in self._records.unordered(part) if row[1][_SLOT] in slots]

    def part_size(self, part: int) -> int:
        """Return the number of entries in a partition."""
        return len(self._records.unordered(part))

    def view(self, *, frozen: bool) -> MapView[bytes]:
        """Return a view for `encoded`, copy-on-write if `frozen`."""
        return self._records.freeze() if frozen else self._records.live()

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        for key, record in unpack_rows(data):
            if len(record) < _RECORD.size or len(key) <= 4:
                raise MalformedError("truncated named value")
            self._records.put(key, record)
            self._order.append(key)
            self._count(key, record, 1)
            self._bytes += len(key) + len(record)
        self._order.sort()  # fast, because it is nearly sorted

    def discarded(self) -> list[object]:
        """Return the partitions of a replaced table, to be freed incrementally."""
        return [*self._records.discarded(), self._order]

    def _is_readable(self, key: bytes, value: NamedValue, clock_ms: int) -> bool:
        if value.expires_ms and value.expires_ms <= clock_ms:
            return False
        floor = self.floors.get(int.from_bytes(key[:4], "big"), 0)
        return value.generation >= floor


def encoded(view: MapView[bytes], chunk_bytes: int) -> Iterator[bytes]:
    """Yield the named values as snapshot chunks, without splitting an entry."""
    for part in view.parts():
        rows = (pack_row(key, record) for key, record in part)
        yield from pack_chunks(rows, chunk_bytes)
