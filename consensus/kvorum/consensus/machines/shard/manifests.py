"""The manifest table: each strong-tier block's payload and the zones that hold it.

A manifest is stored as two byte strings, key and record, to minimize memory with millions of
blocks. A `Manifest` is decoded on access.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from kvorum.consensus.machines.encoding import MalformedError
from kvorum.consensus.machines.partitioned_map import MapView, PartitionedMap
from kvorum.core import limits

MANIFESTS_MAX: Final = 4 << 20
TOMBSTONE_MS: Final = 3_600_000
"""How long, in log time, a tombstone is kept to report the miss reason."""
PARTS: Final = 1_024
WRITE_ID_BYTES: Final = 16
DIGEST_BYTES: Final = 32

_NAMESPACE: Final = struct.Struct(">I")
_RECORD: Final = struct.Struct("<Q32sQHHHIQ16sqB")
_SLOT: Final = slice(52, 54)  # within a record
KEY_BYTES: Final = _NAMESPACE.size + limits.KEY_BYTES
_ITEM_BYTES: Final = KEY_BYTES + _RECORD.size


class Manifest(NamedTuple):
    """The metadata of a stored block, or its tombstone.

    Attributes:
        version: the shard revision that wrote it; never repeated for a key.
        digest: the writer's 32-byte digest of the payload.
        size_bytes: total size of all parts.
        zones: bit i is set if the shard's i-th member, sorted by zone, holds the payload.
        generation: the namespace's generation at the store; earlier ones are unreadable.
        group: with `write_id`, the block's owner; 0 for none.
        write_id: the 16-byte ID under which the payload was staged.
        changed_ms: log time of the store or delete. It is negative for an imported block that
            predates this shard's log.
        deleted: 1 for a tombstone.
    """

    version: int
    digest: bytes
    size_bytes: int
    parts: int
    zones: int
    slot: int
    generation: int
    group: int
    write_id: bytes
    changed_ms: int
    deleted: int = 0

    def encode(self) -> bytes:
        """Encode the manifest as a record."""
        return _RECORD.pack(*self)


RECORD_BYTES: Final = _RECORD.size


def manifest_of(record: bytes) -> Manifest:
    """Decode a record."""
    return Manifest._make(_RECORD.unpack(record))


def manifest_key(namespace: int, key: bytes) -> bytes:
    """Return a block's table key: the big-endian namespace number, then the block key."""
    return _NAMESPACE.pack(namespace) + key


def split_key(key: bytes) -> tuple[int, bytes]:
    """Split a table key into the namespace number and the block key."""
    return _NAMESPACE.unpack_from(key)[0], key[_NAMESPACE.size :]


def _partition_of(key: bytes) -> int:
    return (key[4] << 8 | key[5]) % PARTS  # block keys are digests


class Usage(NamedTuple):
    """A namespace's usage in one shard.

    Attributes:
        blocks: number of readable blocks.
        size_bytes: their payload size, not counting replicas.
        under_replicated: blocks held by fewer than the target number of zones.
    """

    blocks: int = 0
    size_bytes: int = 0
    under_replicated: int = 0


class Manifests:
    """A shard's manifests, with usage per namespace.

    Attributes:
        zones_target: the number of zones that should hold each payload.
        floors: the oldest readable generation of each invalidated namespace.
    """

    def __init__(self) -> None:
        self.zones_target = 0
        self.floors: dict[int, int] = {}
        self._records: PartitionedMap[bytes] = PartitionedMap(PARTS, _partition_of)
        self._usage: dict[int, dict[int, Usage]] = {}  # by namespace, then by generation

    def __len__(self) -> int:
        return len(self._records)

    def namespaces(self) -> list[int]:
        """Return the namespaces that may have readable blocks."""
        return list(self._usage)

    def usage(self, namespace: int) -> Usage:
        """Return a namespace's usage."""
        total = Usage()
        for usage in self._usage.get(namespace, {}).values():
            total = Usage(*map(sum, zip(total, usage, strict=True)))
        return total

    @property
    def under_replicated(self) -> int:
        """Number of readable blocks held by fewer than `zones_target` zones."""
        return sum(
            usage.under_replicated
            for generations in self._usage.values()
            for usage in generations.values()
        )

    def find(self, key: bytes) -> Manifest | None:
        """Return a readable manifest, or None."""
        record = self._records.get(key)
        if record is None:
            return None
        found = manifest_of(record)
        return found if self._is_readable(key, found) else None

    def stored(self, key: bytes) -> Manifest | None:
        """Return the stored manifest, even if it is a tombstone or invalidated."""
        record = self._records.get(key)
        return None if record is None else manifest_of(record)

    def put(self, key: bytes, manifest: Manifest) -> bytes:
        """Store a manifest or tombstone and return its record."""
        old = self._records.get(key)
        if old is not None:
            self._count(key, manifest_of(old), -1)
        record = manifest.encode()
        self._records.put(key, record)
        self._count(key, manifest, 1)
        return record

    def has_room_for(self, key: bytes) -> bool:
        """Whether the table can store `key`."""
        return len(self._records) < MANIFESTS_MAX or self._records.get(key) is not None

    def raise_floor(self, namespace: int, generation: int) -> None:
        """Atomically make a namespace's blocks of earlier generations unreadable."""
        self.floors[namespace] = generation
        generations = self._usage.pop(namespace, {})
        kept = {number: usage for number, usage in generations.items() if number >= generation}
        if kept:
            self._usage[namespace] = kept

    def has_dead(self, part: int, clock_ms: int) -> bool:
        """Whether `sweep` would remove anything from a partition."""
        return any(
            self._is_dead(key, manifest_of(record), clock_ms)
            for key, record in self._records.unordered(part)
        )

    def sweep(self, part: int, clock_ms: int) -> int:
        """Remove a partition's invalidated blocks and expired tombstones; return the count."""
        dead = [
            key
            for key, record in self._records.part(part)
            if self._is_dead(key, manifest_of(record), clock_ms)
        ]
        for key in dead:
            self._records.remove(key)
        return len(dead)

    def items(self, part: int) -> Iterator[tuple[bytes, Manifest]]:
        """Yield a partition in key order, including unreadable manifests."""
        for key, record in self._records.part(part):
            yield key, manifest_of(record)

    def readable(self, part: int) -> Iterator[Manifest]:
        """Yield a partition's readable manifests."""
        return (found for key, found in self.items(part) if self._is_readable(key, found))

    def of_slots(self, part: int, slots: Container[bytes]) -> list[tuple[bytes, bytes]]:
        """Return a partition's unordered (key, record) pairs in `slots`, each 2 bytes LE."""
        return [row for row in self._records.unordered(part) if row[1][_SLOT] in slots]

    def containing(self, part: int, data: bytes) -> list[bytes]:
        """Return the keys of a partition whose records have these bytes, without decoding any."""
        return [key for key, record in self._records.unordered(part) if data in record]

    def part_size(self, part: int) -> int:
        """Return the number of entries in a partition."""
        return len(self._records.unordered(part))

    def remove(self, key: bytes) -> None:
        """Remove an entry if it exists."""
        old = self._records.get(key)
        if old is not None:
            self._count(key, manifest_of(old), -1)
            self._records.remove(key)

    def view(self, *, frozen: bool) -> MapView[bytes]:
        """Return a view for `encoded`, copy-on-write if `frozen`."""
        return self._records.freeze() if frozen else self._records.live()

    def load(self, data: bytes) -> None:
        """Load a chunk from `encoded`, or raise `MalformedError`. Load the floors first."""
        if len(data) % _ITEM_BYTES:
            raise MalformedError("truncated manifest")
        for start in range(0, len(data), _ITEM_BYTES):
            key = data[start : start + KEY_BYTES]
            record = data[start + KEY_BYTES : start + _ITEM_BYTES]
            self._records.put(key, record)
            self._count(key, manifest_of(record), 1)

    def discarded(self) -> list[object]:
        """Return the partitions of a replaced table, to be freed incrementally."""
        return self._records.discarded()

    def _is_readable(self, key: bytes, manifest: Manifest) -> bool:
        if manifest.deleted:
            return False
        floor = self.floors.get(_NAMESPACE.unpack_from(key)[0], 0)
        return manifest.generation >= floor

    def _is_dead(self, key: bytes, manifest: Manifest, clock_ms: int) -> bool:
        if manifest.deleted:
            return manifest.changed_ms + TOMBSTONE_MS <= clock_ms
        return not self._is_readable(key, manifest)

    def _count(self, key: bytes, manifest: Manifest, sign: int) -> None:
        if not self._is_readable(key, manifest):
            return
        generations = self._usage.setdefault(_NAMESPACE.unpack_from(key)[0], {})
        blocks, size_bytes, under = generations.get(manifest.generation, (0, 0, 0))
        blocks += sign
        under += sign * (manifest.zones.bit_count() < self.zones_target)
        if blocks:
            size_bytes += sign * manifest.size_bytes
            generations[manifest.generation] = Usage(blocks, size_bytes, under)
        else:
            generations.pop(manifest.generation, None)


def encoded(view: MapView[bytes], chunk_bytes: int) -> Iterator[bytes]:
    """Yield the manifests as snapshot chunks, without splitting an entry."""
    step = max(chunk_bytes // _ITEM_BYTES, 1)
    for part in view.parts():
        for start in range(0, len(part), step):
            yield b"".join(key + record for key, record in part[start : start + step])
