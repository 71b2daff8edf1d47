"""TombstoneLog: deletes on disk, so that no peer brings a deleted block back after a restart.

Two files at most, `deletes.N` and the one after it. Each begins with what is left of those before
them: for each slot the time of its latest delete. Then come the deletes, as they happen. All
records have one size, little-endian:

    namespace 16 | key 64 | slot 2 | hybrid time 8 | noted, Unix milliseconds 8 | CRC-32C 4

where the namespace is a digest of tenant, name and creation, zero in the first kind. A record is
written with one call when its delete is carried out, so that a killed process leaves it behind;
`settle` is there against the loss of power.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import logging
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.events import NamespaceRecord
from kvorum.node.engine.index.tombstones import Tombstone
from kvorum.node.storage.files import errno_name, sync_existing
from kvorum.node.storage.record_log import RecordLog, read_log

_LOG: Final = logging.getLogger(__name__)

RECORDS_MAX: Final = 65_536
"""Deletes a file; as many as the engine remembers, so that two files have all of those."""

_BODY: Final = struct.Struct("<16s64sHQQ")
_NO_SPACE: Final = bytes(16)
_NO_KEY: Final = bytes(limits.KEY_BYTES)


class TombstoneLog:
    """The deletes of one node.

    Attributes:
        forgotten: the latest delete, in hybrid time, of each slot of which there is no record more.

    Args:
        folder: the node's `state_dir`.
        records_max: deletes a file.
    """

    def __init__(self, folder: Path, records_max: int = RECORDS_MAX) -> None:
        self.forgotten: dict[int, int] = {}
        self._folder = folder
        self._records_max = records_max
        self._latest: dict[int, dict[int, int]] = {}  # by file: the latest delete of each slot
        self._recalled: dict[bytes, list[Tombstone]] = {}
        self._owed: dict[int, int] = {}  # what the disk refused, or may have lost
        self._log: RecordLog | None = None
        self._length = self._count = 0  # in the current file: all records, and deletes
        self._number = 0
        self._unsynced: set[int] = set()
        self._named: tuple[NamespaceRecord | None, bytes] = (None, _NO_SPACE)
        self._gone: list[Path] = []
        self._syncing = asyncio.Lock()

    @property
    def is_unsettled(self) -> bool:
        """Whether the loss of power now might undo a delete."""
        return bool(self._unsynced or self._owed) or self._syncing.locked()

    def open(self, now_ms: int) -> None:
        """Read what earlier processes left, and go on behind it.

        If a record is damaged that others follow, any slot may have had a delete: the time of
        the latest is `now_ms` for all of them.

        Raises:
            InvalidArgumentError: the folder cannot be used.
        """
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            for number in sorted(_numbers(self._folder)):
                self._read(number, now_ms)
            if self._log is None:
                self._begin()
        except OSError as error:
            raise InvalidArgumentError(
                f"{self._folder} cannot be used: {error.strerror}",
                field="state_dir",
                limit="a folder that can be written to",
            ) from error

    def recall(self, record: NamespaceRecord) -> list[Tombstone]:
        """Return, once, the deletes of a namespace from before the start, the earliest first."""
        return self._recalled.pop(_name(record), [])

    def note(self, record: NamespaceRecord, one: Tombstone) -> None:
        """Write a delete down. What the disk refuses is tried again by `settle`."""
        try:
            if self._count >= self._records_max:
                self._begin()
            if self._named[0] is not record:  # many deletes in a row are of one namespace
                self._named = (record, _name(record))
            self._write(self._named[1], one)
        except OSError as error:
            _LOG.warning("a delete is not written down: %s", error)
            _merge(self._owed, {one.slot: one.clock})
            return
        self._count += 1
        latest = self._latest[self._number]
        latest[one.slot] = max(one.clock, latest.get(one.slot, 0))

    async def settle(self) -> None:
        """Wait until no loss of power undoes a delete that was noted so far.

        Raises:
            UnavailableError: the disk refuses.
        """
        async with self._syncing:
            unsynced: set[int] = set()
            gone: list[Path] = []
            try:
                if self._owed:
                    self._begin()
                unsynced, self._unsynced = self._unsynced, set()
                gone, self._gone = self._gone, []
                if unsynced:
                    paths = [*map(self._path, unsynced), self._folder]
                    await asyncio.to_thread(sync_existing, paths)
                while gone:  # what is left of them is in a file that is durable now
                    gone[-1].unlink(missing_ok=True)
                    gone.pop()
            except OSError as error:
                # The kernel may have dropped what it could not write, and says so only once.
                _merge(self._owed, self.forgotten)
                for number in unsynced:
                    _merge(self._owed, self._latest.get(number, {}))
                self._unsynced |= unsynced
                self._gone += gone
                raise UnavailableError(
                    f"the delete is not durable: {errno_name(error)}", field="state_dir"
                ) from error

    def close(self) -> None:
        """Close the file."""
        if self._log is not None:
            self._log.close()
            self._log = None

    # ------------------------------------------------------------ inside

    def _begin(self) -> None:
        """Begin another file; of all but the one before it only the latest times are kept."""
        numbers = sorted(self._latest)
        forgotten = dict(self.forgotten)
        for known in (self._owed, *(self._latest[old] for old in numbers[:-1])):
            _merge(forgotten, known)
        number = max(numbers, default=0) + 1
        path = self._path(number)
        log = RecordLog(path, _BODY)
        try:
            log.truncate(0)
            log.append(*[(_NO_SPACE, _NO_KEY, slot, at, 0) for slot, at in forgotten.items()])
        except OSError:
            log.close()
            path.unlink()
            raise
        self.close()
        self._log, self._length, self._count, self._number = log, len(forgotten), 0, number
        self._unsynced.add(number)
        self._gone += [self._path(old) for old in numbers[:-1]]
        self._latest = {old: self._latest[old] for old in numbers[-1:]} | {number: {}}
        self.forgotten = forgotten
        self._owed = {}

    def _write(self, space: bytes, one: Tombstone) -> None:
        if self._log is None:
            raise OSError(errno.EBADF, "the tombstone log is closed")
        try:
            self._log.append((space, *one))
        except OSError:
            self._log.truncate(self._length)
            raise
        self._length += 1
        self._unsynced.add(self._number)

    def _read(self, number: int, now_ms: int) -> None:
        """Take in a file; the youngest one is gone on with."""
        path = self._path(number)
        latest = self._latest.setdefault(number, {})
        is_damaged, length, count = False, 0, 0
        for end, record in enumerate(read_log(path, _BODY), 1):
            if record is None:
                is_damaged = True  # or cut off, if nothing follows
                continue
            if is_damaged:
                _LOG.warning("a delete is damaged: no older block is taken from peers")
                _merge(self.forgotten, dict.fromkeys(range(limits.SLOTS), now_ms << COUNTER_BITS))
                is_damaged = False
            length, space, one = end, record[0], Tombstone(*record[1:])
            if space == _NO_SPACE:
                _merge(self.forgotten, {one.slot: one.clock})
                continue
            count += 1
            _merge(latest, {one.slot: one.clock})
            self._recalled.setdefault(space, []).append(one)
        self.close()
        self._log = RecordLog(path, _BODY)
        self._log.truncate(length)
        self._length, self._count, self._number = length, count, number

    def _path(self, number: int) -> Path:
        return self._folder / f"deletes.{number}"


def _numbers(folder: Path) -> list[int]:
    return [_number(path) for path in folder.glob("deletes.*") if path.suffix[1:].isdecimal()]


def _number(path: Path) -> int:
    return int(path.suffix[1:])


def _merge(into: dict[int, int], times: Mapping[int, int]) -> None:
    for slot, hybrid in times.items():
        into[slot] = max(hybrid, into.get(slot, 0))


def _name(record: NamespaceRecord) -> bytes:
    told = "\0".join((record.id.tenant, record.id.name, str(record.created)))
    return hashlib.sha3_256(told.encode()).digest()[:16]
