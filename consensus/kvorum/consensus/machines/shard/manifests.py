"""Manifests: which payload each block of the strong tier has, and which zones hold it.

One manifest is two byte strings, its key and its record, so that a million of them cost no object
more than that; `Manifest` is made when one is looked at.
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
"""How long by the log's clock a deletion is remembered, as the reason of a miss."""
PARTS: Final = 1_024
WRITE_ID_BYTES: Final = 16
DIGEST_BYTES: Final = 32

_NAMESPACE: Final = struct.Struct(">I")
_RECORD: Final = struct.Struct("<Q32sQHHHIQ16sqB")
_SLOT: Final = slice(52, 54)  # of a record
KEY_BYTES: Final = _NAMESPACE.size + limits.KEY_BYTES
_ITEM_BYTES: Final = KEY_BYTES + _RECORD.size


class Manifest(NamedTuple):
    """One block as it is stored, or its tombstone.

    Attributes:
        version: revision of the shard's machine that wrote it; no key ever has one twice.
        digest: names the payload, 32 bytes; the writer chose it.
        size_bytes: bytes of all parts.
        parts: parts of the block.
        zones: bit i is set if the i-th member of the shard, by zone, holds the payload.
        slot: the block's slot.
        generation: of the namespace when it was stored; an older one is unreadable.
        group: which writer's parts these are.
        write_id: under which the payload was staged, 16 bytes.
        changed_ms: the log's clock when it was stored or deleted; below 0 if that was at another
            shard, before this one began to count.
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
        """Return its record."""
        return _RECORD.pack(*self)


RECORD_BYTES: Final = _RECORD.size


def manifest_of(record: bytes) -> Manifest:
    """Return the manifest of a record."""
    return Manifest._make(_RECORD.unpack(record))


def manifest_key(namespace: int, key: bytes) -> bytes:
    """Return what a block is found under: its namespace's number, big-endian, and its key."""
    return _NAMESPACE.pack(namespace) + key


def split_key(key: bytes) -> tuple[int, bytes]:
    """Return the namespace's number and the block key."""
    return _NAMESPACE.unpack_from(key)[0], key[_NAMESPACE.size :]


def _place(key: bytes) -> int:
    return (key[4] << 8 | key[5]) % PARTS  # block keys are digests


class Usage(NamedTuple):
    """What a namespace has in a shard.

    Attributes:
        blocks: readable blocks.
        size_bytes: bytes of their payloads, counted once.
        under_replicated: those that fewer zones hold than should.
    """

    blocks: int = 0
    size_bytes: int = 0
    under_replicated: int = 0


class Manifests:
    """The manifests of a shard, and what each namespace uses.

    Attributes:
        zones_target: zones that should hold a payload.
        floors: the oldest readable generation of each namespace that was ever invalidated.
    """

    def __init__(self) -> None:
        self.zones_target = 0
        self.floors: dict[int, int] = {}
        self._records: PartitionedMap[bytes] = PartitionedMap(PARTS, _place)
        self._usage: dict[int, dict[int, Usage]] = {}  # by namespace, then by generation

    def __len__(self) -> int:
        return len(self._records)

    def usage(self, namespace: int) -> Usage:
        """Return what a namespace uses."""
        total = Usage()
        for usage in self._usage.get(namespace, {}).values():
            total = Usage(*map(sum, zip(total, usage, strict=True)))
        return total

    @property
    def under_replicated(self) -> int:
        """Readable blocks that fewer zones hold than should."""
        return sum(
            usage.under_replicated for ages in self._usage.values() for usage in ages.values()
        )

    def find(self, key: bytes) -> Manifest | None:
        """Return the manifest that is readable under a key, or None."""
        record = self._records.get(key)
        if record is None:
            return None
        found = manifest_of(record)
        return found if self._is_readable(key, found) else None

    def remains(self, key: bytes) -> Manifest | None:
        """Return what is kept under a key, readable or not: why there is nothing to read."""
        record = self._records.get(key)
        return None if record is None else manifest_of(record)

    def put(self, key: bytes, manifest: Manifest) -> bytes:
        """Put a manifest or a tombstone in the place of what is there; return its record."""
        old = self._records.get(key)
        if old is not None:
            self._count(key, manifest_of(old), -1)
        record = manifest.encode()
        self._records.put(key, record)
        self._count(key, manifest, 1)
        return record

    def has_room_for(self, key: bytes) -> bool:
        """Whether a manifest may be put under a key."""
        return len(self._records) < MANIFESTS_MAX or self._records.get(key) is not None

    def raise_floor(self, namespace: int, generation: int) -> None:
        """Make all blocks of a namespace that are older than a generation unreadable, at once."""
        self.floors[namespace] = generation
        ages = self._usage.pop(namespace, {})
        young = {age: usage for age, usage in ages.items() if age >= generation}
        if young:
            self._usage[namespace] = young

    def has_dead(self, part: int, clock_ms: int) -> bool:
        """Whether `sweep` would remove anything from one part."""
        return any(
            self._is_dead(key, manifest_of(record), clock_ms)
            for key, record in self._records.unordered(part)
        )

    def sweep(self, part: int, clock_ms: int) -> int:
        """Remove what nobody can read from one part; return how many went."""
        dead = [
            key
            for key, record in self._records.part(part)
            if self._is_dead(key, manifest_of(record), clock_ms)
        ]
        for key in dead:
            self._records.remove(key)
        return len(dead)

    def items(self, part: int) -> Iterator[tuple[bytes, Manifest]]:
        """Yield one part in the order of the keys, what cannot be read included."""
        for key, record in self._records.part(part):
            yield key, manifest_of(record)

    def readable(self, part: int) -> Iterator[Manifest]:
        """Yield what can be read of one part."""
        return (found for key, found in self.items(part) if self._is_readable(key, found))

    def of_slots(self, part: int, slots: Container[bytes]) -> list[tuple[bytes, bytes]]:
        """Return the keys and records of one part that are of some slots, in no order.

        Args:
            part: which.
            slots: as records have them: two bytes, little-endian.
        """
        return [row for row in self._records.unordered(part) if row[1][_SLOT] in slots]

    def part_size(self, part: int) -> int:
        """Return how many entries one part has."""
        return len(self._records.unordered(part))

    def remove(self, key: bytes) -> None:
        """Remove what is kept under a key, if anything is."""
        old = self._records.get(key)
        if old is not None:
            self._count(key, manifest_of(old), -1)
            self._records.remove(key)

    def view(self, *, frozen: bool) -> MapView[bytes]:
        """Return all manifests for `encoded`; `frozen` as they are now."""
        return self._records.freeze() if frozen else self._records.live()

    def take(self, data: bytes) -> None:
        """Add the manifests of one piece of a snapshot; the floors must be there before.

        Raises:
            MalformedError: the piece is not what `encoded` makes.
        """
        if len(data) % _ITEM_BYTES:
            raise MalformedError("a manifest is cut off")
        for start in range(0, len(data), _ITEM_BYTES):
            key = data[start : start + KEY_BYTES]
            record = data[start + KEY_BYTES : start + _ITEM_BYTES]
            self._records.put(key, record)
            self._count(key, manifest_of(record), 1)

    def discarded(self) -> list[object]:
        """Return the parts, for a table that is not used any more."""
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
        ages = self._usage.setdefault(_NAMESPACE.unpack_from(key)[0], {})
        blocks, size_bytes, under = ages.get(manifest.generation, (0, 0, 0))
        blocks += sign
        under += sign * (manifest.zones.bit_count() < self.zones_target)
        if blocks:
            size_bytes += sign * manifest.size_bytes
            ages[manifest.generation] = Usage(blocks, size_bytes, under)
        else:
            ages.pop(manifest.generation, None)


def encoded(view: MapView[bytes], chunk_bytes: int) -> Iterator[bytes]:
    """Yield the bytes of each part of the manifests, in pieces that end with a manifest."""
    step = max(chunk_bytes // _ITEM_BYTES, 1)
    for part in view.parts():
        for start in range(0, len(part), step):
            yield b"".join(key + record for key, record in part[start : start + step])
