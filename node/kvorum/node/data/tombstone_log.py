"""Persists deletes or overwrites, so that neither a peer nor a drive brings old blocks back.

A log has two files, `NAME.N` and its successor. Each starts with *watermarks*, the latest
timestamps of the discarded changes. Then come the changes that it has taken over from the discarded
file, so that a busy namespace does not displace those of the others, and then new changes in order.
Records are little-endian:
    namespace 16 | key 64 | slot 2 | HLC timestamp 8 | recorded, Unix ms 8 | CRC-32C 4
The namespace is a digest of tenant, name and creation number. A slot's watermark has a zero
namespace, and a namespace's has a key of 0xff bytes; both have the time 0. An append survives a
process crash; `sync` makes it survive a power loss.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import logging
import struct
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Final, TypeAlias

import numpy as np

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.structures.fair_record import FairRecord
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.engine.index.tombstones import Tombstone
from kvorum.node.ipc.change_messages import ChangePage
from kvorum.node.runtime.storage.record_log import CRC_BYTES, RecordLog, parse_log, read_log
from kvorum.node.runtime.storage.state_ballast import state_ballast
from kvorum.node.runtime.storage.state_errors import unusable_state
from kvorum.system.files import errno_name, sync_existing

_LOG: Final = logging.getLogger(__name__)

RECORDS_MAX: Final = 65_536
"""Deletes per file: the engine's tombstone limit, so that two files cover all of them."""

RETAINED_MAX: Final = 16_384
"""Changes that can outlast their file, at most a quarter of one. All namespaces share them."""
RETAINED_MS: Final = 7 * 86_400_000
"""Their greatest age. Without it, deleted namespaces would keep their share."""
PAGE_RECORDS: Final = 1_024

NO_KEY: Final = bytes(limits.KEY_BYTES)
ALL_NAMESPACES: Final = b"\xff" * 16
"""The namespace of a watermark that applies to every namespace."""
TTL_SLOT: Final = limits.SLOTS
"""The slot of a record which states that the blocks stored before its timestamp have expired."""
IDLE_TTL_SLOT: Final = limits.SLOTS + 1
"""The same for the blocks last used before its timestamp."""
ERASURE_SLOT: Final = limits.SLOTS + 2
"""The slot of an erasure, whose key stands for its tag."""

_BODY: Final = struct.Struct("<16s64sHQQ")
_RECORD_BYTES: Final = _BODY.size + CRC_BYTES
_TIMES: Final = np.dtype([("change", f"V{_BODY.size - 8}"), ("noted_ms", "<u8"), ("crc", "<u4")])
_NO_NAMESPACE: Final = bytes(16)
_ALL_KEYS: Final = b"\xff" * limits.KEY_BYTES
_NAMESPACES_MAX: Final = 2_048
_FILE_POSITIONS: Final = 1 << 32

_Record: TypeAlias = tuple[bytes, bytes, int, int, int]
_Share: TypeAlias = tuple[bytes, bool]
"""A namespace, and whether its records are expiries, which its other changes must not displace."""
_Retained: TypeAlias = tuple[int, Tombstone]
"""A change, after the number of its file."""


@dataclass(slots=True)
class LogWatermarks:
    """The latest timestamps of some changes, by slot and by namespace digest.

    A block can be among them only if it is older than both of its watermarks.
    """

    slots: dict[int, int] = field(default_factory=dict)
    namespaces: dict[bytes, int] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.slots)

    def add(self, space: bytes, slot: int, clock: int) -> None:
        """Cover one change."""
        if clock > self.slots.get(slot, -1):
            self.slots[slot] = clock
        if clock > self.namespaces.get(space, -1):
            self.namespaces[space] = clock

    def merge(self, other: LogWatermarks) -> None:
        """Cover the changes of `other` too."""
        for slot, clock in other.slots.items():
            self.slots[slot] = max(clock, self.slots.get(slot, 0))
        namespaces = self.namespaces
        for space, clock in other.namespaces.items():
            namespaces[space] = max(clock, namespaces.get(space, 0))
        for space in sorted(namespaces, key=namespaces.__getitem__)[:-_NAMESPACES_MAX]:
            clock = namespaces.pop(space)
            namespaces[ALL_NAMESPACES] = max(clock, namespaces.get(ALL_NAMESPACES, 0))

    def of(self, space: bytes) -> int:
        """Return the watermark that applies to a namespace."""
        return max(self.namespaces.get(space, 0), self.namespaces.get(ALL_NAMESPACES, 0))

    def since(self, time_ms: int) -> LogWatermarks:
        """Return a copy without the watermarks from before a time."""
        oldest = time_ms << COUNTER_BITS
        return LogWatermarks(
            {slot: clock for slot, clock in self.slots.items() if clock >= oldest},
            {space: clock for space, clock in self.namespaces.items() if clock >= oldest},
        )

    def records(self) -> list[_Record]:
        """Return the stored form."""
        found = [(_NO_NAMESPACE, NO_KEY, slot, clock, 0) for slot, clock in self.slots.items()]
        return found + [(space, _ALL_KEYS, 0, clock, 0) for space, clock in self.namespaces.items()]

    def encode(self) -> bytes:
        """Return a page for `decode_page`."""
        return b"".join(_BODY.pack(*one) for one in self.records())

    def load(self, space: bytes, one: Tombstone) -> bool:
        """Add a record if it is a watermark; return whether it is."""
        if space == _NO_NAMESPACE:
            self.slots[one.slot] = max(one.clock, self.slots.get(one.slot, 0))
        elif not one.noted_ms and one.key == _ALL_KEYS:
            self.namespaces[space] = max(one.clock, self.namespaces.get(space, 0))
        else:
            return False
        return True


class TombstoneLog:
    """A log of changes in a node's `state_dir`. See `Ballast.with_room` for `can_wait`.

    Invariant: each change in a file is in `_retained`, superseded, or covered by `_unretained`.
    """

    def __init__(
        self,
        directory: Path,
        records_max: int = 0,
        name: str = "deletes",
        *,
        can_wait: bool = False,
    ) -> None:
        self._directory = directory
        self._can_wait = can_wait
        self._records_max = records_max or RECORDS_MAX
        self._name = name
        self._forgotten = LogWatermarks()
        self._latest: dict[int, LogWatermarks] = {}  # of each file's changes
        self._unretained: dict[int, LogWatermarks] = {}  # likewise
        self._retained = FairRecord[_Share, tuple[bytes, int], _Retained](
            min(self._records_max // 4, RETAINED_MAX)
        )
        self._restored: dict[bytes, list[Tombstone]] = {}
        self._now_ms = 0
        self._unpersisted = LogWatermarks()  # of changes that may not be on disk
        self._log: RecordLog | None = None
        self._length = self._count = 0  # all records, and deletes, in the current file
        self._number = 0
        self._unsynced: set[int] = set()
        self._obsolete: list[Path] = []
        self._syncing = asyncio.Lock()

    @property
    def forgotten(self) -> dict[int, int]:
        """The watermark of each slot."""
        return self._forgotten.slots

    @property
    def is_open(self) -> bool:
        """Whether it takes appends."""
        return self._log is not None

    @property
    def needs_sync(self) -> bool:
        """Whether a power loss could undo a delete."""
        return bool(self._unsynced or self._unpersisted) or self._syncing.locked()

    @property
    def end(self) -> int:
        """The position of the next record."""
        return self._number * _FILE_POSITIONS + self._length

    def watermark(self, record: NamespaceRecord) -> int:
        """Return a namespace's watermark."""
        return self._forgotten.of(namespace_digest(record))

    def forgotten_since(self, time_ms: int) -> dict[bytes, int]:
        """Return the namespaces' watermarks from a time on."""
        clocks = self._forgotten.namespaces | self._unpersisted.namespaces
        return LogWatermarks({}, clocks).since(time_ms).namespaces

    def exists(self) -> bool:
        """Return whether the log has ever been opened in this directory."""
        return bool(self._numbers())

    def open(self, now_ms: int, *, restores: bool = True) -> None:
        """Load the existing files and continue appending to the newest.

        A corrupt record before the end could be any delete, so all watermarks are raised to
        `now_ms`. Without `restores`, nothing is kept for `take_restored`.

        Raises:
            InvalidArgumentError: the directory is unusable.
        """
        self._now_ms = now_ms
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for number in sorted(self._numbers()):
                self._load(number, now_ms, restores=restores)
            if self._forgotten and not self._forgotten.namespaces:  # up to 0.4.0, none is stored
                self._forgotten.namespaces[ALL_NAMESPACES] = max(self._forgotten.slots.values())
            if self._log is None:
                self._rotate()
        except OSError as error:
            raise unusable_state(self._directory, error) from error

    def take_restored(self, record: NamespaceRecord) -> list[Tombstone]:
        """Return a namespace's deletes from before the restart, oldest first; only once."""
        return self._restored.pop(namespace_digest(record), [])

    def append(self, record: NamespaceRecord, *changes: Tombstone) -> None:
        """Append changes of one slot and timestamp. If that fails, `sync` persists a watermark."""
        space, self._now_ms = namespace_digest(record), changes[-1].noted_ms
        try:
            if self._count >= self._records_max:
                self._rotate()
            self._write(*[(space, *one) for one in changes])
        except OSError as error:
            if not self._unpersisted:
                _LOG.warning("cannot append to the log of %s: %s", self._name, error)
            self._unpersisted.add(space, changes[0].slot, changes[0].clock)
            return
        self._count += len(changes)
        self._index(self._number, space, *changes)

    def forget(self, watermarks: LogWatermarks) -> None:
        """Append watermarks for changes whose keys are unknown."""
        if not watermarks:
            return
        self._forgotten.merge(watermarks)
        try:
            if self._length >= 2 * self._records_max:
                self._rotate()
            else:
                self._write(*watermarks.records())
        except OSError:
            self._unpersisted.merge(watermarks)

    async def read(self, since_ms: int, position: int) -> ChangePage:
        """Return the next changes recorded since a time, or watermarks, for `decode_page`.

        Watermarks come first, and again only if the reader misses a part of a file. So they do not
        cover what is discarded after it was read.
        """
        first, start = divmod(position, _FILE_POSITIONS)
        while first in self._latest:
            latest, path = self._latest[first], self._path(first)
            try:
                records, end = await asyncio.to_thread(_read_page, path, start, since_ms)
            except OSError as error:
                if first in self._latest:  # otherwise it was discarded meanwhile
                    _LOG.warning("cannot read %s: %s", path, error)
                    self._forgotten.merge(latest)
                return self._watermark_page(since_ms, first + 1)
            if records:
                return ChangePage(records, first * _FILE_POSITIONS + end)
            first, start = first + 1, 0
        if first < self._number:  # it does not exist, as for the first position
            return self._watermark_page(since_ms, min(x for x in self._latest if x > first))
        return ChangePage(b"", 0)

    def _watermark_page(self, since_ms: int, next_file: int) -> ChangePage:
        watermarks = self._forgotten.since(since_ms)
        watermarks.merge(self._unpersisted)
        return ChangePage(watermarks.encode(), next_file * _FILE_POSITIONS, has_watermarks=True)

    async def sync(self) -> None:
        """Wait until all deletes so far are durable; raise `UnavailableError` on disk failure."""
        async with self._syncing:
            unsynced: set[int] = set()
            gone: list[Path] = []
            try:
                if self._unpersisted:
                    self._rotate()
                unsynced, self._unsynced = self._unsynced, set()
                gone, self._obsolete = self._obsolete, []
                if unsynced:
                    paths = [*map(self._path, unsynced), self._directory]
                    await asyncio.to_thread(sync_existing, paths)
                while gone:  # their watermarks are durable now
                    gone[-1].unlink(missing_ok=True)
                    gone.pop()
            except OSError as error:
                # After a failed fsync the kernel may have dropped the pages, and reports that only
                # once.
                self._unpersisted.merge(self._forgotten)
                for number in unsynced:
                    self._unpersisted.merge(self._latest.get(number, LogWatermarks()))
                self._unsynced |= unsynced
                self._obsolete += gone
                raise UnavailableError(
                    f"cannot sync the tombstone log: {errno_name(error)}", field="state_dir"
                ) from error

    def close(self) -> None:
        """Close the file."""
        if self._log is not None:
            self._log.close()
            self._log = None

    def _index(self, number: int, space: bytes, *changes: Tombstone) -> None:
        """Note that a file has changes of one slot and timestamp."""
        _, slot, clock, _ = changes[0]
        self._latest[number].add(space, slot, clock)
        share, new = (space, slot >= limits.SLOTS), {(x.key, slot): (number, x) for x in changes}
        for name, known in zip(list(new), self._retained.get_all(share, new), strict=True):
            if known is not None and known[1].clock > clock:
                del new[name]
        displaced = self._retained.put_all(share, new)
        watermarks = {(file, x, one.slot, one.clock) for (x, _), _, (file, one) in displaced}
        for file, old_space, old_slot, old_clock in watermarks:
            self._unretained[file].add(old_space, old_slot, old_clock)

    def _rotate(self) -> None:
        """Start a new file. It stands for all but the previous one."""
        numbers = sorted(self._latest)
        discarded, number = numbers[:-1], max(numbers, default=0) + 1
        forgotten, carried = self._reduce(discarded)
        records = forgotten.records() + [(space, *one) for space, one in carried]
        path = self._path(number)
        log = self._open_file(path)
        try:
            log.truncate(0)
            log.append(*records)
        except OSError:
            log.close()
            path.unlink()
            raise
        self.close()
        self._log, self._length, self._count, self._number = log, len(records), 0, number
        self._unsynced.add(number)
        self._forgotten, self._unpersisted = forgotten, LogWatermarks()
        self._latest[number], self._unretained[number] = LogWatermarks(), LogWatermarks()
        for share, name, (file, _) in list(self._retained.items()):
            if file in discarded:
                self._retained.pop(share, name)
        for old in discarded:
            self._obsolete.append(self._path(old))
            del self._latest[old], self._unretained[old]
        for space, one in carried:
            self._index(number, space, one)

    def _reduce(self, numbers: list[int]) -> tuple[LogWatermarks, list[tuple[bytes, Tombstone]]]:
        """Return the watermarks and the changes that replace some files."""
        forgotten, carried = LogWatermarks(), []
        for (space, _), _, (number, one) in self._retained.items():
            if number not in numbers:
                continue
            if self._now_ms - one.noted_ms > RETAINED_MS:
                forgotten.add(space, one.slot, one.clock)
            else:
                carried.append((space, one))
        unretained = [self._unretained[number] for number in numbers]
        for known in (self._forgotten, self._unpersisted, *unretained):
            forgotten.merge(known)
        return forgotten, carried

    def _write(self, *records: _Record) -> None:
        if self._log is None:
            raise OSError(errno.EBADF, "tombstone log is closed")
        try:
            self._log.append(*records)
        except OSError:
            self._log.truncate(self._length)
            raise
        self._length += len(records)
        self._unsynced.add(self._number)

    def _load(self, number: int, now_ms: int, *, restores: bool) -> None:
        """Load a file and make it the current one."""
        path = self._path(number)
        self._latest[number], self._unretained[number] = LogWatermarks(), LogWatermarks()
        is_damaged, length, count = False, 0, 0
        for end, record in enumerate(read_log(path, _BODY), 1):
            if record is None:
                is_damaged = True  # a torn tail, unless a valid record follows
                continue
            length, space, one = end, record[0], Tombstone(*record[1:])
            if is_damaged:
                _LOG.warning("corrupt tombstone log: rejecting older blocks from peers")
                slots = dict.fromkeys(range(limits.SLOTS), now_ms << COUNTER_BITS)
                # The next record dates the lost one, or every start would empty the drives.
                lost = max(one.clock, one.noted_ms << COUNTER_BITS)
                self._forgotten.merge(LogWatermarks(slots, {ALL_NAMESPACES: lost}))
                is_damaged = False
            if self._forgotten.load(space, one):
                continue
            count += 1
            self._index(number, space, one)
            if restores:
                self._restored.setdefault(space, []).append(one)
        self.close()
        self._log = self._open_file(path)
        self._log.truncate(length)
        self._length, self._count, self._number = length, count, number

    def _open_file(self, path: Path) -> RecordLog:
        return RecordLog(path, _BODY, state_ballast(self._directory), can_wait=self._can_wait)

    def _path(self, number: int) -> Path:
        return self._directory / f"{self._name}.{number}"

    def _numbers(self) -> list[int]:
        suffixes = (path.suffix[1:] for path in self._directory.glob(f"{self._name}.*"))
        return [int(suffix) for suffix in suffixes if suffix.isdecimal()]


def _read_page(path: Path, start: int, since_ms: int) -> tuple[bytes, int]:
    """Return a file's next changes since a time, and the number of the record after them."""
    with path.open("rb") as file:
        file.seek(start * _RECORD_BYTES)
        while data := file.read(PAGE_RECORDS * _RECORD_BYTES):
            records = np.frombuffer(data, _TIMES, len(data) // _RECORD_BYTES)
            start += len(records)
            wanted = records[records["noted_ms"] >= max(since_ms, 1)].tobytes()
            bodies = []
            for fields in parse_log(wanted, _BODY):
                if fields is None:
                    raise OSError(errno.EBADMSG, "corrupt record")
                bodies.append(_BODY.pack(*fields))
            if bodies or len(records) < PAGE_RECORDS:
                return b"".join(bodies), start
    return b"", start


def decode_page(records: bytes) -> tuple[list[tuple[bytes, Tombstone]], LogWatermarks]:
    """Return a page's changes, each with its namespace digest, and its watermarks."""
    if len(records) % _BODY.size:
        raise InvalidArgumentError(
            f"expected records of {_BODY.size} bytes, got {len(records)} bytes", field="records"
        )
    changes, watermarks = [], LogWatermarks()
    for space, *fields in _BODY.iter_unpack(records):
        one = Tombstone(*fields)
        if not watermarks.load(space, one):
            changes.append((space, one))
    return changes, watermarks


def namespace_digest(record: NamespaceRecord) -> bytes:
    """Return the 16 bytes that name a namespace in a log."""
    return _digest(record.id, record.created)


@lru_cache(limits.NAMESPACES_MAX)
def _digest(name: NamespaceId, created: int) -> bytes:
    identity = "\0".join((name.tenant, name.name, str(created)))
    return hashlib.sha3_256(identity.encode()).digest()[:16]
