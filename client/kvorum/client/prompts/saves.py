"""The users' index of KV: which blocks each request with a user or a cache salt may have stored.

A record is written before its blocks, and has no TTL, because nothing bounds their lifetime.

- The table `saves` has the latest records, one per value. A value's name has the record's *tags*.
- Writers merge those into *segments* of the table `saves-archive`, which the members keep on disk.
  `k/<id>` has a segment's records, and `t/<id>` their tags, so that an erasure reads few segments.
- When that table is nearly full, its oldest segment is *retired*: the blocks of its records are
  deleted, and only then the records. Those whose blocks are in use move to a new segment.

Merging, retiring and erasing exclude each other by a lock. Their writes are conditional too, so a
holder that has lost the lock loses no record.
"""

from __future__ import annotations

import contextlib
import enum
import hashlib
import math
import random
import secrets
import struct
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np

from kvorum.client.lowlevel.chains import BlockSet
from kvorum.client.prompts import users
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.records import decode_record
from kvorum.client.prompts.store import PromptStore
from kvorum.client.types.results import NamedEntry
from kvorum.core.errors import (
    KvorumError,
    OverloadedError,
    QuotaError,
    UnavailableError,
)

LATEST_QUOTA_BYTES: Final = 32 << 20
"""Size of the records that are not yet in a segment, on each shard."""
ARCHIVE_QUOTA_BYTES: Final = 1 << 30
"""Size of all segments: about 13 million blocks."""
SEGMENT_RECORDS: Final = 1_024
SEGMENT_BYTES: Final = 4 << 20
"""A segment is written once it has this many records, or bytes."""
SAVE_WINDOW_S: Final = 300.0
"""For this long after a record is written, its blocks may arrive; with room for clock skew."""
_SEGMENTS_PER_GIB_MAX: Final = 2_048
"""Also limits the records without blocks, whose tags every erasure reads."""
_ARCHIVE_SHARE: Final = 7 / 8
"""Of the quota. The rest is for a segment that is being written or rewritten."""
_SEGMENTS_PER_PASS_MAX: Final = 8
_CHECKS_PER_SEGMENT: Final = 2
_KEY_BYTES: Final = 64
_TAG_BYTES: Final = 8
_TAG: Final = struct.Struct(f"{_TAG_BYTES}s")
_LOCK_NAME: Final = "saves.lock"
_LOCK_S: Final = 30.0
_RENEW_S: Final = 2.0
_LOCK_POLL_S: Final = 0.1


class Status(enum.IntEnum):
    """What an erasure has done to a record that it had to keep."""

    LIVE = 0
    UNCONFIRMED = 1
    """Some node has not confirmed the deletion of its blocks."""
    ERASED = 2
    """Its blocks were deleted, but its request may still have been storing some."""


class SaveRecord(msgspec.Struct, frozen=True, gc=False):
    """The blocks that one request may have stored. It has none of those that it only hit.

    Attributes:
        namespace: that of the blocks.
        written_at: the Unix time of its latest write.
        keys: their keys, joined, in the order of their `ends`.
        slots: their slots, as little-endian uint16.
        ends: the position after each one's last token, as little-endian uint32.
        parent: the key of the last block that the request has hit, if any.
        user: a `hashed_name`, like `conversation`; empty if the request has named none.
        salt: a `salt_name`; empty without a salt.
        shared_tokens: leading tokens that are not the user's data.
        prompt_tokens: the length of the request's prompt.
    """

    namespace: str
    written_at: float
    keys: bytes = b""
    slots: bytes = b""
    ends: bytes = b""
    parent: bytes = b""
    user: str = ""
    conversation: str = ""
    salt: str = ""
    shared_tokens: int = 0
    prompt_tokens: int = 0
    status: Status = Status.LIVE

    def key_list(self) -> list[bytes]:
        """Return the key of each block."""
        keys = self.keys
        return [keys[at : at + _KEY_BYTES] for at in range(0, len(keys), _KEY_BYTES)]

    def end_list(self) -> list[int]:
        """Return the end of each block."""
        ends: list[int] = np.frombuffer(self.ends, "<u4").tolist()
        return ends

    def blocks(self) -> BlockSet:
        """Return the slot of each key."""
        return dict(zip(self.key_list(), np.frombuffer(self.slots, "<u2").tolist(), strict=True))

    def with_blocks(self, blocks: BlockSet, ends: Sequence[int]) -> SaveRecord:
        """Return a copy that has these blocks."""
        return msgspec.structs.replace(
            self,
            keys=b"".join(blocks),
            slots=np.array(list(blocks.values()), "<u2").tobytes(),
            ends=np.array(ends, "<u4").tobytes(),
        )

    def only(self, keys: Collection[bytes]) -> SaveRecord:
        """Return a copy that has those of its blocks that are among `keys`."""
        blocks = self.blocks()
        ends = [end for key, end in zip(blocks, self.end_list(), strict=True) if key in keys]
        return self.with_blocks({key: slot for key, slot in blocks.items() if key in keys}, ends)

    def may_be_storing(self) -> bool:
        """Return whether some of its blocks may still arrive."""
        return time.time() < self.written_at + SAVE_WINDOW_S

    def tags(self) -> bytes:
        """Return the tags of its user, its salt, its parent and its first block."""
        names = name_tag(self.user) + name_tag(self.salt)
        return names + key_tag(self.parent) + key_tag(self.keys)


class Part(NamedTuple):
    """One value of either table, with its records."""

    name: str
    version: int
    records: list[SaveRecord]


def name_tag(name: str) -> bytes:
    """Return the tag of a record's `user` or `salt`."""
    return hashlib.blake2b(name.encode(), digest_size=_TAG_BYTES).digest()


def key_tag(key: bytes) -> bytes:
    """Return the tag of a block."""
    return key[:_TAG_BYTES].ljust(_TAG_BYTES, b"\0")


def split_tags(tags: bytes) -> list[bytes]:
    """Return each of the tags of a part."""
    return [tag for (tag,) in _TAG.iter_unpack(tags)]


def should_compact(record: SaveRecord) -> bool:
    """Choose a few of each segment's writers, which do not know of each other."""
    share = max(1 / SEGMENT_RECORDS, len(record.keys) / SEGMENT_BYTES)
    return random.random() < _CHECKS_PER_SEGMENT * share  # noqa: S311  # no secret


def new_id() -> str:
    """Return a unique name that sorts by time."""
    return f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(6)}"


class SaveIndex:
    """Writes, merges and retires the records of a store. All methods raise `KvorumError`."""

    def __init__(self, store: PromptStore) -> None:
        self._store = store
        self._latest = store.table("saves", quota_bytes=LATEST_QUOTA_BYTES)
        self._archive = store.table("saves-archive", quota_bytes=ARCHIVE_QUOTA_BYTES)

    def write(self, record: SaveRecord, record_id: str = "") -> None:
        """Make a record durable. It must have all blocks of an earlier one with its id."""
        name = f"{record_id or new_id()}/{record.tags().hex()}"
        self._latest.put(name, msgspec.msgpack.encode([record]))

    def add(self, record: SaveRecord) -> None:
        """Write a record, and at times compact the index, for a caller that may wait for that."""
        try:
            self.write(record)
        except OverloadedError:
            self.compact()
            self.write(record)
        if should_compact(record):
            with self._store.best_effort():
                self.compact()

    @contextlib.contextmanager
    def locked(self, wait_s: float = 2 * _LOCK_S) -> Iterator[Lock]:
        """Hold the lock, which ends by itself if its holder does not renew it."""
        lock = Lock(self._store)
        lock.acquire(wait_s)
        try:
            yield lock
        finally:
            lock.release()

    def tags(self) -> dict[str, bytes]:
        """Return the tags of every part, by its name. The caller holds the lock."""
        found = {x.name: bytes.fromhex(x.name.partition("/")[2]) for x in self._latest.list()}
        names = [entry.name for entry in self._archive.list("t/")]
        for name, value in self._archive.get_all(names).items():
            found["k/" + name.removeprefix("t/")] = value.value
        return found

    def read(self, names: Iterable[str]) -> Iterator[Part]:
        """Yield those of the parts that exist. A segment is read only when it is its turn."""
        names = list(names)
        latest = self._latest.get_all([name for name in names if not _is_segment(name)])
        for name in names:
            if found := self._archive.get(name) if _is_segment(name) else latest.get(name):
                yield Part(name, found.version, decode_record(found.value, list[SaveRecord]))

    def rewrite(self, parts: Sequence[Part]) -> None:
        """Give parts other records, which have no new tags. A part that has changed stays."""
        changes: dict[str, tuple[int, bytes | None]] = {}
        for name, version, records in parts:
            if _is_segment(name):
                self._rewrite_segment(name, version, records)
            else:
                changes[name] = version, msgspec.msgpack.encode(records) if records else None
        self._latest.replace_all(changes)

    def compact(self) -> None:
        """Merge the latest records into segments, if there are enough and no other worker does."""
        if not _next_segment(self._latest.list(limit=SEGMENT_RECORDS)):
            return
        with contextlib.suppress(LockBusyError), self.locked(wait_s=0.0) as lock:
            for _ in range(_SEGMENTS_PER_PASS_MAX):
                if not (names := _next_segment(self._latest.list(limit=SEGMENT_RECORDS))):
                    return
                try:
                    self._merge(names)
                except OverloadedError:  # a disk or the tenant's quota can end before the table's
                    self._retire_oldest(lock, is_out_of_room=True)
                self._retire_oldest(lock, is_out_of_room=False)
                lock.renew()

    def _merge(self, names: Sequence[str]) -> None:
        parts = list(self.read(names))
        self._write_segment([record for part in parts for record in part.records])
        self.rewrite([part._replace(records=[]) for part in parts])

    def _write_segment(self, records: Sequence[SaveRecord]) -> None:
        """The tags come first and go last, so that an erasure finds every record."""
        if records:
            segment = new_id()
            self._archive.put(f"t/{segment}", b"".join(record.tags() for record in records))
            try:
                self._archive.put(f"k/{segment}", msgspec.msgpack.encode(records))
            except OverloadedError:
                self._archive.delete(f"t/{segment}")
                raise

    def _rewrite_segment(self, name: str, version: int, records: Sequence[SaveRecord]) -> None:
        tags_name = "t/" + name.removeprefix("k/")
        if not records:
            if self._archive.delete(name, if_version=version).applied:
                self._archive.delete(tags_name)
        elif self._archive.put(name, msgspec.msgpack.encode(records), if_version=version).applied:
            self._archive.put(tags_name, b"".join(record.tags() for record in records))

    def _is_full(self) -> bool:
        entries = self._archive.list()
        quota_bytes = self._store.quota_bytes(self._archive) or ARCHIVE_QUOTA_BYTES
        segments_max = _SEGMENTS_PER_GIB_MAX * math.ceil(quota_bytes / (1 << 30))
        size_bytes = sum(entry.size_bytes for entry in entries)
        return size_bytes > _ARCHIVE_SHARE * quota_bytes or len(entries) > 2 * segments_max

    def _retire_oldest(self, lock: Lock, *, is_out_of_room: bool) -> None:
        """Retire segments while the table is full. Without room, keep only what must stay."""
        for oldest in self._archive.list("t/", limit=_SEGMENTS_PER_PASS_MAX):
            if not (is_out_of_room or self._is_full()):
                return
            name = "k/" + oldest.name.removeprefix("t/")
            if (part := next(self.read([name]), None)) is None:  # its writer was interrupted
                self._archive.delete(oldest.name)
                continue
            kept = self._retire(part.records, lock, may_keep=not is_out_of_room)
            is_out_of_room &= len(kept) == len(part.records)
            try:
                self._write_segment(kept)
                kept = []
            except OverloadedError:
                pass  # they stay where they are, which needs no room
            self._rewrite_segment(name, part.version, kept)

    def _retire(
        self, records: Sequence[SaveRecord], lock: Lock, *, may_keep: bool
    ) -> list[SaveRecord]:
        by_namespace = defaultdict[str, list[SaveRecord]](list)
        for record in records:
            by_namespace[record.namespace].append(record)
        kept: list[SaveRecord] = []
        for namespace in by_namespace.keys() & set(self._store.namespaces()):
            with self._store.temporary_client(namespace) as client:
                pins = PinnedPrefixes(self._store, client)
                kept += _delete_unused(pins, by_namespace[namespace], lock, may_keep=may_keep)
        return kept


class LockBusyError(UnavailableError):
    """Another worker has the lock of the index."""


class Lock:
    """The lock of a store's index. It is in another table, which the records cannot fill."""

    def __init__(self, store: PromptStore) -> None:
        self._table = store.table("users", quota_bytes=users.QUOTA_BYTES)
        self._version = 0
        self._written_s = 0.0

    def acquire(self, wait_s: float) -> None:
        """Wait for it. If it is free but does not fit in the tenant's quota, go on without it.

        Only its holders can make room, and `renew` tries again.
        """
        deadline_s = time.monotonic() + wait_s
        with contextlib.suppress(QuotaError):
            while not self._put(if_version=None):
                if time.monotonic() >= deadline_s:
                    raise LockBusyError(
                        "another erasure or an engine is changing the users' index",
                        limit=f"a wait of {wait_s:g} s",
                    )
                time.sleep(_LOCK_POLL_S)

    def renew(self) -> None:
        """Keep it for longer, and raise if it has ended. Most calls need no request."""
        if time.monotonic() < self._written_s + _RENEW_S:
            return
        if not self._version:
            self.acquire(0.0)
        elif not self._put(if_version=self._version):
            raise LockBusyError("the lock of the users' index has expired", limit=f"{_LOCK_S:g} s")

    def release(self) -> None:
        """End it, or else let it expire."""
        if self._version:
            with contextlib.suppress(KvorumError):
                self._table.delete(_LOCK_NAME, if_version=self._version)

    def _put(self, if_version: int | None) -> bool:
        self._written_s = time.monotonic()
        done = self._table.put(
            _LOCK_NAME, b"", ttl_s=_LOCK_S, if_absent=if_version is None, if_version=if_version
        )
        if done.applied:
            self._version = done.version
        return done.applied


def _is_segment(name: str) -> bool:
    return name.startswith("k/")


def _next_segment(entries: Sequence[NamedEntry]) -> list[str]:
    """Return the names of the leading entries that fill a segment; none if all do not."""
    size_bytes = 0
    for count, entry in enumerate(entries, 1):
        size_bytes += entry.size_bytes
        if count >= SEGMENT_RECORDS or size_bytes >= SEGMENT_BYTES:
            return [one.name for one in entries[:count]]
    return []


def _delete_unused(
    pins: PinnedPrefixes, records: Sequence[SaveRecord], lock: Lock, *, may_keep: bool
) -> list[SaveRecord]:
    """Delete the blocks of records, and return the records that must or may stay instead.

    Up to half of the blocks stay, the most recently used first, besides those that are pinned
    or may still arrive.
    """
    chains = pins.chains
    blocks = {key: slot for record in records for key, slot in record.blocks().items()}
    present = chains.stat_blocks(blocks, lock.renew)
    pinned = {key for entry in pins.entries() for key in entry.pin.keys}
    pinned.update(key for key, stat in present.items() if stat.pinned)

    def idle_s(record: SaveRecord) -> float:
        keys = record.key_list()
        if not pinned.isdisjoint(keys) or record.may_be_storing():
            return -math.inf
        return min((present[key].idle_s for key in keys if key in present), default=math.inf)

    kept: list[SaveRecord] = []
    room = len(blocks) // 2 if may_keep else 0
    for idle, record in sorted(((idle_s(x), x) for x in records), key=lambda pair: pair[0]):
        keys = [key for key in record.key_list() if key in blocks]
        if idle == -math.inf or (idle < math.inf and len(keys) <= room):
            kept.append(record)
            room -= len(keys)
            for key in keys:
                del blocks[key]
    # Those that seem absent are deleted too: a host that is away may have them on its drives.
    unconfirmed: set[str] = set()
    chains.delete_blocks(blocks, unconfirmed, lock.renew)
    if unconfirmed and not chains.logs_deletes():
        names = ", ".join(sorted(unconfirmed))
        raise UnavailableError(f"these nodes have not confirmed a deletion: {names}")
    return kept
