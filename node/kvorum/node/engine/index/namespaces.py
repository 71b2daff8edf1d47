"""The namespace registry, with each namespace's block map, usage and anti-entropy digest."""

from __future__ import annotations

import hashlib
import struct
from array import array
from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import error_fields, limits
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import (
    FingerprintError,
    InvalidArgumentError,
    NamespaceNotFoundError,
    TooLargeError,
)
from kvorum.core.fingerprint import KEYED_ADAPTER
from kvorum.core.keys import blocks_per_segment
from kvorum.core.layout import BlockLayout
from kvorum.node.engine.events.base import Condition, NamespaceId, NamespaceRecord
from kvorum.node.engine.events.cluster import BUCKETS
from kvorum.placement.tenancy import EVENTUAL

_FACTOR: Final = 0x9E3779B97F4A7C15
_MASK: Final = (1 << 64) - 1
# A word of the key that neither slot hashing nor Bloom filters use.
_START: Final = 32
_END: Final = _START + 8
_VECTORIZE_MIN: Final = 32
_KEY_WORDS: Final = limits.KEY_BYTES // 8
_DELETED_MAX: Final = 4 * limits.NAMESPACES_MAX


class BucketSums:
    """Order-independent digest of a namespace: the sum of block hashes per bucket of slots.

    An update takes 0.5 µs. The hash covers key and group and is not cryptographic: a writer could
    forge a collision, but would only prevent the repair of its own namespace.
    """

    __slots__ = ("buckets",)

    def __init__(self) -> None:
        self.buckets = array("Q", bytes(8 * BUCKETS))

    def add(self, key: bytes, slot: int, group: int) -> None:
        """Add a block."""
        number = (int.from_bytes(key[_START:_END], "little") ^ group) * _FACTOR & _MASK
        sums, bucket = self.buckets, slot % BUCKETS
        sums[bucket] = sums[bucket] + (number ^ number >> 32) & _MASK

    def remove(self, key: bytes, slot: int, group: int) -> None:
        """Remove a block."""
        number = (int.from_bytes(key[_START:_END], "little") ^ group) * _FACTOR & _MASK
        sums, bucket = self.buckets, slot % BUCKETS
        sums[bucket] = sums[bucket] - (number ^ number >> 32) & _MASK

    def add_many(
        self, keys: Sequence[bytes], slots: Sequence[int], groups: Sequence[int], sign: int = 1
    ) -> None:
        """Add many blocks, or remove them if `sign` is -1."""
        if len(keys) >= _VECTORIZE_MIN:
            numbers = block_hashes(keys, np.array(groups, np.uint64))
            buckets = np.frombuffer(self.buckets, np.uint64)
            (np.add if sign > 0 else np.subtract).at(buckets, np.array(slots) % BUCKETS, numbers)
            return
        sums = self.buckets
        for word, slot, group in zip(key_words(keys, _START), slots, groups, strict=True):
            number = (word ^ group) * _FACTOR & _MASK
            bucket = slot % BUCKETS
            sums[bucket] = sums[bucket] + sign * (number ^ number >> 32) & _MASK


def key_words(keys: Sequence[bytes], offset: int) -> list[int]:
    """Return the little-endian 64-bit word at `offset` of each key."""
    return memoryview(b"".join(keys)).cast("Q")[offset // 8 :: _KEY_WORDS].tolist()


def block_hashes(keys: Sequence[bytes], groups: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return the 64-bit hash of each block."""
    words = np.frombuffer(b"".join(keys), "<u8")[_START // 8 :: _KEY_WORDS]
    mixed: NDArray[np.uint64] = (words ^ groups) * np.uint64(_FACTOR)
    return mixed ^ (mixed >> np.uint64(32))


@dataclass(slots=True)
class TenantUsage:
    """The sums of these attributes of a tenant's live namespaces."""

    used_bytes: int = 0
    staged_bytes: int = 0
    disk_bytes: int = 0


class Namespace:
    """A live namespace and its blocks.

    Invariant: `used_bytes` and `sums` cover exactly the blocks in `rows`.

    Attributes:
        record: the latest definition; set by `define`.
        has_ttl: whether blocks expire.
        had_ttl: whether they do or ever did, so that a block may have a timer.
        has_fast_path: whether blocks are eventual, single-part and never expire.
        is_keyed_per_zone: whether each zone's engines store their own KV by key. They always
            overwrite, but a key's first store in a zone leaves the other zones' copies valid.
        adaptive: whether the idle TTL is predicted per block.
        number: unique within this engine and never reused; `tag` is its 8-byte form.
        name_tag: 8 bytes that stay the same when the namespace is invalidated or recreated.
        digest: the 64-byte fingerprint digest.
        frame_sizes: required frame sizes of a part; None if any are allowed.
        raw_bytes: with the codec policy `raw`, the size of a block before compaction; else 0.
            Lookups report it, because clients reject any other size in such a namespace.
        rows: visible blocks by key.
        orphans: rows whose parent is absent, by parent key.
        orphan_queue: evictable unreachable rows in eviction order; may hold stale entries.
        root: parent key of the most recent chain's first block, which most chains share.
        used_bytes: arena bytes of visible blocks.
        copied_rows: the rows that have a cold copy, in no order.
        disk_bytes: what those copies take in the cold tier.
        staged_bytes: arena bytes of writes in progress.
        tenant_usage: shared with the tenant's other namespaces until this one is deleted.
        has_owners: whether any of its blocks has ever had an owner.
        has_refused_pins: whether it has ever not taken a peer's pin, as for lack of room.
        deletes: how many tombstones it has received.
    """

    __slots__ = (
        "adaptive",
        "blocks_per_segment",
        "copied_rows",
        "deleted",
        "deletes",
        "digest",
        "disk_bytes",
        "frame_sizes",
        "had_ttl",
        "has_fast_path",
        "has_owners",
        "has_refused_pins",
        "has_ttl",
        "is_keyed_per_zone",
        "lookup_hits",
        "lookup_misses",
        "name_tag",
        "number",
        "orphan_queue",
        "orphans",
        "parts",
        "raw_bytes",
        "record",
        "root",
        "rows",
        "staged_bytes",
        "sums",
        "tag",
        "tenant_usage",
        "used_bytes",
    )

    def __init__(self, record: NamespaceRecord, serial: int) -> None:
        self.parts = record.fingerprint.parts
        self.frame_sizes = _expected_frames(record)
        self.had_ttl = False
        self.define(record)
        self.number = serial
        self.tag = serial.to_bytes(8, "little")
        name = f"{record.id.tenant}/{record.id.name}".encode()
        self.name_tag = hashlib.blake2b(name, digest_size=8).digest()
        self.digest = record.fingerprint.digest()
        self.blocks_per_segment = blocks_per_segment(record.fingerprint.block_tokens)
        self.rows: dict[bytes, int] = {}
        self.sums = BucketSums()
        self.orphans: dict[bytes, dict[int, None]] = {}
        self.orphan_queue: deque[int] = deque()
        self.root = b""
        self.used_bytes = 0
        self.copied_rows = array("i")
        self.disk_bytes = 0
        self.staged_bytes = 0
        self.tenant_usage = TenantUsage()
        self.has_owners = False
        self.has_refused_pins = False
        self.deletes = 0
        self.lookup_hits = 0
        self.lookup_misses = 0
        self.deleted = False

    def define(self, record: NamespaceRecord) -> None:
        """Apply another revision with the same fingerprint."""
        self.record = record
        policy = record.policy
        is_raw = policy.codec in (0, CodecPolicy.RAW.number)
        self.raw_bytes = sum(self.frame_sizes or ()) * self.parts if is_raw else 0
        self.has_ttl = policy.ttl_ms > 0 or policy.idle_ttl_ms > 0
        self.had_ttl |= self.has_ttl
        self.has_fast_path = policy.tier == EVENTUAL and self.parts == 1 and not self.has_ttl
        is_keyed = record.fingerprint.adapter.startswith(KEYED_ADAPTER)
        self.is_keyed_per_zone = is_keyed and (policy.at_writer or policy.on_hosts)
        self.adaptive = policy.adaptive_ttl and policy.ttl_ms > 0 and policy.idle_ttl_ms > 0

    def add_used(self, size_bytes: int) -> None:
        """Change `used_bytes`."""
        self.used_bytes += size_bytes
        self.tenant_usage.used_bytes += size_bytes

    def add_staged(self, size_bytes: int) -> None:
        """Change `staged_bytes`."""
        self.staged_bytes += size_bytes
        self.tenant_usage.staged_bytes += size_bytes

    def add_disk(self, size_bytes: int) -> None:
        """Change `disk_bytes`."""
        self.disk_bytes += size_bytes
        self.tenant_usage.disk_bytes += size_bytes

    def end(self) -> None:
        """Mark it as deleted. Its remaining blocks no longer count for its tenant."""
        self.deleted = True
        usage, self.tenant_usage = self.tenant_usage, TenantUsage()
        usage.used_bytes -= self.used_bytes
        usage.staged_bytes -= self.staged_bytes
        usage.disk_bytes -= self.disk_bytes

    def expires_ms(self, stored_ms: int, used_ms: int) -> int:
        """Return a block's expiry time; 0 for never."""
        policy = self.record.policy
        ends = stored_ms + policy.ttl_ms if policy.ttl_ms else 0
        if policy.idle_ttl_ms:
            idle_ends = used_ms + policy.idle_ttl_ms
            ends = min(ends, idle_ends) if ends else idle_ends
        return ends

    def is_overwrite(self, condition: Condition, *, is_present: bool) -> bool:
        """Whether a write must replace the block's copies on other nodes."""
        return condition is not Condition.IF_ABSENT and (is_present or not self.is_keyed_per_zone)

    def first_in_segment(self, index: int) -> bool:
        """Whether the block at `index` of a chain begins a segment."""
        return index % self.blocks_per_segment == 0


class Namespaces:
    """This node's view of the cluster's namespaces."""

    def __init__(self) -> None:
        self._live: dict[NamespaceId, Namespace] = {}
        self._deleted: OrderedDict[NamespaceId, NamespaceRecord] = OrderedDict()
        self._serial = 0
        self._by_number: dict[int, Namespace] = {}
        self._all_live: tuple[Namespace, ...] | None = None
        self._all_records: tuple[NamespaceRecord, ...] | None = None

    def live(self) -> tuple[Namespace, ...]:
        """Return all live namespaces; the same tuple until a record changes."""
        if self._all_live is None:
            self._all_live = tuple(self._live.values())
        return self._all_live

    def records(self) -> tuple[NamespaceRecord, ...]:
        """Return all records, including tombstones; the same tuple until one changes."""
        if self._all_records is None:
            self._all_records = (*(one.record for one in self.live()), *self._deleted.values())
        return self._all_records

    def find(self, name: NamespaceId) -> Namespace | None:
        """Return a namespace, or None if it does not exist."""
        return self._live.get(name)

    def numbered(self, number: int) -> Namespace:
        """Return a namespace by number, including a deleted one that still has blocks."""
        return self._by_number[number]

    def with_number(self, number: int) -> Namespace | None:
        """Return a namespace by number, or None if it was deleted."""
        namespace = self._by_number.get(number)
        return None if namespace is None or namespace.deleted else namespace

    def forget(self, namespace: Namespace) -> None:
        """Remove a deleted namespace once it has no blocks."""
        self._by_number.pop(namespace.number, None)

    def get(self, name: NamespaceId) -> Namespace:
        """Return a namespace of the eventual tier.

        Raises:
            NamespaceNotFoundError: it does not exist.
            InvalidArgumentError: it belongs to the strong tier.
        """
        namespace = self._live.get(name)
        if namespace is None:
            raise NamespaceNotFoundError(
                f"namespace {name.name!r} not found", field=error_fields.NAMESPACE_NAME
            )
        if namespace.record.policy.tier != EVENTUAL:
            raise InvalidArgumentError(
                f"namespace {name.name!r} belongs to the strong tier",
                field=error_fields.NAMESPACE_NAME,
                hint="access it over gRPC",
            )
        return namespace

    def for_writing(self, name: NamespaceId, fingerprint_digest: bytes) -> Namespace:
        """Like `get`, but raise `FingerprintError` unless the fingerprint matches."""
        namespace = self.get(name)
        if namespace.digest != fingerprint_digest:
            raise FingerprintError(
                f"fingerprint mismatch for namespace {name.name!r}: expected digest "
                f"{namespace.digest[:8].hex()}, got {fingerprint_digest[:8].hex()}",
                field="namespace.fingerprint_digest",
            )
        return namespace

    def record(self, name: NamespaceId) -> NamespaceRecord | None:
        """Return the latest record of a namespace, its tombstone if it was deleted."""
        namespace = self._live.get(name)
        return namespace.record if namespace is not None else self._deleted.get(name)

    def apply(self, record: NamespaceRecord) -> tuple[bool, Namespace | None]:
        """Merge a record; return whether it won, and the namespace that it deleted or replaced.

        A different fingerprint or creation number replaces the namespace and discards its blocks.

        Raises:
            TooLargeError: there are too many namespaces.
        """
        known = self.record(record.id)
        if known is not None and precedence(known) >= precedence(record):
            return False, None
        self._all_live = self._all_records = None
        old = self._live.get(record.id)
        if record.deleted:
            self._live.pop(record.id, None)
            self._add_tombstone(record)
        elif old is not None and _is_continued(old.record, record):
            old.define(record)
            return True, None
        else:
            self._add(record)
        if old is not None:
            old.end()
        return True, old

    def _add(self, record: NamespaceRecord) -> None:
        if record.id not in self._live and len(self._live) >= limits.NAMESPACES_MAX:
            raise TooLargeError(
                f"too many namespaces: {len(self._live)} exist",
                field="namespace",
                limit=f"{limits.NAMESPACES_MAX} namespaces",
            )
        self._deleted.pop(record.id, None)
        self._serial += 1
        namespace = Namespace(record, self._serial)
        for name, other in self._live.items():
            if name.tenant == record.id.tenant:
                namespace.tenant_usage = other.tenant_usage
                break
        self._live[record.id] = self._by_number[self._serial] = namespace

    def _add_tombstone(self, record: NamespaceRecord) -> None:
        self._deleted[record.id] = record
        self._deleted.move_to_end(record.id)
        if len(self._deleted) > _DELETED_MAX:
            self._deleted.popitem(last=False)


def precedence(record: NamespaceRecord) -> tuple[int, int, bool, bytes]:
    """Return the key by which members resolve conflicting records; the greatest wins."""
    policy = record.policy
    numbers = (policy.replicas, policy.ttl_ms, policy.idle_ttl_ms, policy.quota_bytes, policy.codec)
    canonical = record.fingerprint.canonical() + struct.pack(
        ">8Q", *numbers, policy.adaptive_ttl, policy.tier, policy.at_writer
    )
    return record.created, record.revision, record.deleted, canonical


def _is_continued(old: NamespaceRecord, record: NamespaceRecord) -> bool:
    return old.fingerprint == record.fingerprint and old.created == record.created


def _expected_frames(record: NamespaceRecord) -> tuple[int, ...] | None:
    try:
        layout = BlockLayout.of(record.fingerprint)
    except TooLargeError:
        return ()  # no part can be this large, so reject all
    except InvalidArgumentError:
        return None  # opaque or context-parallel layout: accept any frames
    return (layout.frame_bytes,) * layout.layers
