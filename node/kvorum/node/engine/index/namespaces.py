"""Which namespaces exist, at which revision, which were deleted, and what each holds.

Sums of what a namespace holds, by which two nodes compare it; see `comparison`.

Each block has a number, a hash of its key and its group. A namespace keeps the sum of its blocks'
numbers for each bucket of slots, so that storing and dropping cost half a microsecond and comparing
what is equal costs nothing but the sums. Sums have no order: it doesn't matter who stored when.

Numbers are no proof. Whoever may write to a namespace could make unlike blocks of it look alike,
and would keep its own blocks from being repaired.
"""

from __future__ import annotations

import struct
from array import array
from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.core import limits
from kvorum.core.errors import (
    FingerprintError,
    InvalidArgumentError,
    NamespaceNotFoundError,
    TooLargeError,
)
from kvorum.core.keys import blocks_per_segment
from kvorum.core.layout import BlockLayout
from kvorum.node.engine.events import BUCKETS, NamespaceId, NamespaceRecord

_FACTOR: Final = 0x9E3779B97F4A7C15
_MASK: Final = (1 << 64) - 1
# A word of the key that neither slots nor filters use.
_START: Final = 32
_END: Final = _START + 8
EVENTUAL: Final = 1
_DELETED_MAX: Final = 4 * limits.NAMESPACES_MAX


class Sums:
    """What one namespace holds.

    Attributes:
        buckets: a sum for each.
    """

    __slots__ = ("_all", "buckets")

    def __init__(self) -> None:
        self.buckets = array("Q", bytes(8 * BUCKETS))
        self._all = np.frombuffer(self.buckets, np.uint64)

    def add(self, key: bytes, slot: int, group: int) -> None:
        """Count a block."""
        number = (int.from_bytes(key[_START:_END], "little") ^ group) * _FACTOR & _MASK
        sums, bucket = self.buckets, slot % BUCKETS
        sums[bucket] = sums[bucket] + (number ^ number >> 32) & _MASK

    def take(self, key: bytes, slot: int, group: int) -> None:
        """Count a block no more."""
        number = (int.from_bytes(key[_START:_END], "little") ^ group) * _FACTOR & _MASK
        sums, bucket = self.buckets, slot % BUCKETS
        sums[bucket] = sums[bucket] - (number ^ number >> 32) & _MASK

    def add_many(self, keys: Sequence[bytes], slots: Sequence[int], groups: Sequence[int]) -> None:
        """Count blocks."""
        numbers = numbers_of(keys, np.array(groups, np.uint64))
        np.add.at(self._all, np.array(slots) % BUCKETS, numbers)


def numbers_of(keys: Sequence[bytes], groups: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return the number of each block."""
    words = np.frombuffer(b"".join([key[_START:_END] for key in keys]), "<u8")
    mixed = (words ^ groups) * np.uint64(_FACTOR)
    return mixed ^ (mixed >> np.uint64(32))


class Namespace:
    """A namespace that exists, and its blocks.

    Attributes:
        record: its definition at the latest revision; `define` changes it.
        mortal: whether its policy ends blocks at some time.
        plain: whether its blocks are of the eventual tier, have one part each, and stay for ever.
        adaptive: whether a predictor chooses when, between the policy's two times.
        number: that no other namespace of this engine ever had.
        tag: the number as 8 bytes.
        digest: name of its fingerprint, 64 bytes.
        blocks_per_segment: blocks that share one slot.
        parts: parts that a block must have.
        frame_sizes: bytes of each frame that a part must have; None if any may come.
        rows: the rows of its visible blocks by key.
        sums: what they amount to, for comparison with other nodes.
        orphans: rows of blocks that wait for the block before them, by that block's key.
        loose: rows that may be evicted and that no lookup can find, the first to go first; a row
            may be in it that is none of these any more.
        root: the key before the first block of the chain that came last; most chains share it.
        used_bytes: arena bytes of its visible blocks.
        staged_bytes: arena bytes of its stores that are not visible yet.
        lookup_hits: blocks that lookups asked for and that were present.
        lookup_misses: blocks that lookups asked for and that were not.
        gone: true once it was deleted.
    """

    __slots__ = (
        "adaptive",
        "blocks_per_segment",
        "digest",
        "frame_sizes",
        "gone",
        "lookup_hits",
        "lookup_misses",
        "loose",
        "mortal",
        "number",
        "orphans",
        "parts",
        "plain",
        "record",
        "root",
        "rows",
        "staged_bytes",
        "sums",
        "tag",
        "used_bytes",
    )

    def __init__(self, record: NamespaceRecord, serial: int) -> None:
        self.parts = record.fingerprint.parts
        self.define(record)
        self.number = serial
        self.tag = serial.to_bytes(8, "little")
        self.digest = record.fingerprint.digest()
        self.blocks_per_segment = blocks_per_segment(record.fingerprint.block_tokens)
        self.frame_sizes = _expected_frames(record)
        self.rows: dict[bytes, int] = {}
        self.sums = Sums()
        self.orphans: dict[bytes, dict[int, None]] = {}
        self.loose: deque[int] = deque()
        self.root = b""
        self.used_bytes = 0
        self.staged_bytes = 0
        self.lookup_hits = 0
        self.lookup_misses = 0
        self.gone = False

    def define(self, record: NamespaceRecord) -> None:
        """Take the definition of another revision; its fingerprint is the same."""
        self.record = record
        policy = record.policy
        self.mortal = policy.ttl_ms > 0 or policy.idle_ttl_ms > 0
        self.plain = policy.tier == EVENTUAL and self.parts == 1 and not self.mortal
        self.adaptive = policy.adaptive_ttl and policy.ttl_ms > 0 and policy.idle_ttl_ms > 0

    def expires_ms(self, stored_ms: int, used_ms: int) -> int:
        """Return when the policy ends a block; 0 for never."""
        policy = self.record.policy
        ends = stored_ms + policy.ttl_ms if policy.ttl_ms else 0
        if policy.idle_ttl_ms:
            idle_ends = used_ms + policy.idle_ttl_ms
            ends = min(ends, idle_ends) if ends else idle_ends
        return ends

    def first_in_segment(self, index: int) -> bool:
        """Whether the block at `index` of a chain begins a segment."""
        return index % self.blocks_per_segment == 0


class Namespaces:
    """The namespaces of a cluster as this node knows them."""

    def __init__(self) -> None:
        self._live: dict[NamespaceId, Namespace] = {}
        self._deleted: OrderedDict[NamespaceId, NamespaceRecord] = OrderedDict()
        self._serial = 0
        self._by_number: dict[int, Namespace] = {}

    def live(self) -> tuple[Namespace, ...]:
        """Return all namespaces that exist."""
        return tuple(self._live.values())

    def records(self) -> tuple[NamespaceRecord, ...]:
        """Return every record, deleted ones included: what peers exchange."""
        return (*(one.record for one in self._live.values()), *self._deleted.values())

    def find(self, name: NamespaceId) -> Namespace | None:
        """Return a namespace, or None if it does not exist."""
        return self._live.get(name)

    def numbered(self, number: int) -> Namespace:
        """Return the namespace of a block, which may be a deleted one that still has blocks."""
        return self._by_number[number]

    def with_number(self, number: int) -> Namespace | None:
        """Return the namespace of that number; None if it exists no more."""
        namespace = self._by_number.get(number)
        return None if namespace is None or namespace.gone else namespace

    def forget(self, namespace: Namespace) -> None:
        """Let go of a deleted namespace that has no blocks any more."""
        self._by_number.pop(namespace.number, None)

    def get(self, name: NamespaceId) -> Namespace:
        """Return a namespace whose blocks an engine holds.

        Raises:
            NamespaceNotFoundError: it does not exist.
            InvalidArgumentError: its blocks are of the strong tier.
        """
        namespace = self._live.get(name)
        if namespace is None:
            raise NamespaceNotFoundError(f"no namespace {name.name!r}", field="namespace.name")
        if namespace.record.policy.tier != EVENTUAL:
            raise InvalidArgumentError(
                f"the blocks of {name.name!r} are of the strong tier",
                field="namespace.name",
                limit="gRPC",
            )
        return namespace

    def for_writing(self, name: NamespaceId, fingerprint_digest: bytes) -> Namespace:
        """Return a namespace for somebody who changes its blocks.

        Raises:
            NamespaceNotFoundError: it does not exist.
            InvalidArgumentError: its blocks are of the strong tier.
            FingerprintError: its fingerprint is another one.
        """
        namespace = self.get(name)
        if namespace.digest != fingerprint_digest:
            raise FingerprintError(
                f"the namespace {name.name!r} has another fingerprint",
                field="namespace.fingerprint_digest",
            )
        return namespace

    def record(self, name: NamespaceId) -> NamespaceRecord | None:
        """Return the latest record of a namespace, its tombstone if it was deleted."""
        namespace = self._live.get(name)
        return namespace.record if namespace is not None else self._deleted.get(name)

    def apply(self, record: NamespaceRecord) -> tuple[bool, Namespace | None]:
        """Take a record in; return whether it was news, and the namespace that ended by it.

        Another fingerprint ends the namespace too: its blocks are of no use to the new one. So
        does another creation: it was deleted in between, and this node did not hear of it.

        Raises:
            TooLargeError: it would be one namespace too many.
        """
        known = self.record(record.id)
        if known is not None and precedence(known) >= precedence(record):
            return False, None
        old = self._live.get(record.id)
        if record.deleted:
            self._live.pop(record.id, None)
            self._bury(record)
        elif old is not None and _is_continued(old.record, record):
            old.define(record)
            return True, None
        else:
            self._add(record)
        if old is not None:
            old.gone = True
        return True, old

    def _add(self, record: NamespaceRecord) -> None:
        if record.id not in self._live and len(self._live) >= limits.NAMESPACES_MAX:
            raise TooLargeError(
                "the cluster has as many namespaces as it may",
                field="namespace",
                limit=f"{limits.NAMESPACES_MAX} namespaces",
            )
        self._deleted.pop(record.id, None)
        self._serial += 1
        namespace = Namespace(record, self._serial)
        self._live[record.id] = self._by_number[self._serial] = namespace

    def _bury(self, record: NamespaceRecord) -> None:
        self._deleted[record.id] = record
        self._deleted.move_to_end(record.id)
        if len(self._deleted) > _DELETED_MAX:
            self._deleted.popitem(last=False)


def precedence(record: NamespaceRecord) -> tuple[int, int, bool, bytes]:
    """Return a record's place in the order in which members agree on one; the greatest wins."""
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
        return ()  # no part can have this shape, so none may come
    except InvalidArgumentError:
        return None  # opaque, or split over context ranks: any frames may come
    return (layout.frame_bytes,) * layout.layers
