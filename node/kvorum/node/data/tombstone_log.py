"""Persists deletes, so that peers cannot resurrect deleted blocks after a restart.

Two files are kept, `deletes.N` and its successor. Each starts with per-slot *watermarks*, the
latest timestamps of the discarded deletes, followed by deletes in order. Records are little-endian:
    namespace 16 | key 64 | slot 2 | HLC timestamp 8 | recorded, Unix ms 8 | CRC-32C 4
The namespace is a digest of tenant, name and creation number, and zero in a watermark. An append
survives a process crash; `sync` makes it survive a power loss.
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
"""Deletes per file: the engine's tombstone limit, so that two files cover all of them."""

_BODY: Final = struct.Struct("<16s64sHQQ")
_NO_NAMESPACE: Final = bytes(16)
_NO_KEY: Final = bytes(limits.KEY_BYTES)


class TombstoneLog:
    """The delete log in a node's `state_dir`; `forgotten` holds the watermark of each slot."""

    def __init__(self, directory: Path, records_max: int = RECORDS_MAX) -> None:
        self.forgotten: dict[int, int] = {}
        self._directory = directory
        self._records_max = records_max
        self._latest: dict[int, dict[int, int]] = {}  # per file, the latest delete of each slot
        self._restored: dict[bytes, list[Tombstone]] = {}
        self._unpersisted: dict[int, int] = {}  # watermarks for deletes that may not be on disk
        self._log: RecordLog | None = None
        self._length = self._count = 0  # all records, and deletes, in the current file
        self._number = 0
        self._unsynced: set[int] = set()
        self._named: tuple[NamespaceRecord | None, bytes] = (None, _NO_NAMESPACE)
        self._obsolete: list[Path] = []
        self._syncing = asyncio.Lock()

    @property
    def needs_sync(self) -> bool:
        """Whether a power loss could undo a delete."""
        return bool(self._unsynced or self._unpersisted) or self._syncing.locked()

    def exists(self) -> bool:
        """Return whether the log has ever been opened in this directory."""
        return bool(_numbers(self._directory))

    def open(self, now_ms: int) -> None:
        """Load the existing files and continue appending to the newest.

        A corrupt record before the end could be any delete, so all watermarks are raised to
        `now_ms`.

        Raises:
            InvalidArgumentError: the directory is unusable.
        """
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for number in sorted(_numbers(self._directory)):
                self._read(number, now_ms)
            if self._log is None:
                self._rotate()
        except OSError as error:
            raise InvalidArgumentError(
                f"cannot use {self._directory}: {error.strerror}",
                field="state_dir",
                hint="state_dir must be a writable directory",
            ) from error

    def take_restored(self, record: NamespaceRecord) -> list[Tombstone]:
        """Return a namespace's deletes from before the restart, oldest first; only once."""
        return self._restored.pop(namespace_digest(record), [])

    def append(self, record: NamespaceRecord, one: Tombstone) -> None:
        """Append a delete; if that fails, `sync` persists a watermark instead."""
        try:
            if self._count >= self._records_max:
                self._rotate()
            if self._named[0] is not record:  # consecutive deletes usually share a namespace
                self._named = (record, namespace_digest(record))
            self._write(self._named[1], one)
        except OSError as error:
            _LOG.warning("cannot append to the tombstone log: %s", error)
            _merge(self._unpersisted, {one.slot: one.clock})
            return
        self._count += 1
        latest = self._latest[self._number]
        latest[one.slot] = max(one.clock, latest.get(one.slot, 0))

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
                _merge(self._unpersisted, self.forgotten)
                for number in unsynced:
                    _merge(self._unpersisted, self._latest.get(number, {}))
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

    def _rotate(self) -> None:
        """Start a new file, reducing all but the previous one to watermarks."""
        numbers = sorted(self._latest)
        forgotten = dict(self.forgotten)
        for known in (self._unpersisted, *(self._latest[old] for old in numbers[:-1])):
            _merge(forgotten, known)
        number = max(numbers, default=0) + 1
        path = self._path(number)
        log = RecordLog(path, _BODY)
        try:
            log.truncate(0)
            log.append(*[(_NO_NAMESPACE, _NO_KEY, slot, at, 0) for slot, at in forgotten.items()])
        except OSError:
            log.close()
            path.unlink()
            raise
        self.close()
        self._log, self._length, self._count, self._number = log, len(forgotten), 0, number
        self._unsynced.add(number)
        self._obsolete += [self._path(old) for old in numbers[:-1]]
        self._latest = {old: self._latest[old] for old in numbers[-1:]} | {number: {}}
        self.forgotten = forgotten
        self._unpersisted = {}

    def _write(self, space: bytes, one: Tombstone) -> None:
        if self._log is None:
            raise OSError(errno.EBADF, "tombstone log is closed")
        try:
            self._log.append((space, *one))
        except OSError:
            self._log.truncate(self._length)
            raise
        self._length += 1
        self._unsynced.add(self._number)

    def _read(self, number: int, now_ms: int) -> None:
        """Load a file and make it the current one."""
        path = self._path(number)
        latest = self._latest.setdefault(number, {})
        is_damaged, length, count = False, 0, 0
        for end, record in enumerate(read_log(path, _BODY), 1):
            if record is None:
                is_damaged = True  # a torn tail, unless a valid record follows
                continue
            if is_damaged:
                _LOG.warning("corrupt tombstone log: rejecting older blocks from peers")
                _merge(self.forgotten, dict.fromkeys(range(limits.SLOTS), now_ms << COUNTER_BITS))
                is_damaged = False
            length, space, one = end, record[0], Tombstone(*record[1:])
            if space == _NO_NAMESPACE:
                _merge(self.forgotten, {one.slot: one.clock})
                continue
            count += 1
            _merge(latest, {one.slot: one.clock})
            self._restored.setdefault(space, []).append(one)
        self.close()
        self._log = RecordLog(path, _BODY)
        self._log.truncate(length)
        self._length, self._count, self._number = length, count, number

    def _path(self, number: int) -> Path:
        return self._directory / f"deletes.{number}"


def _numbers(directory: Path) -> list[int]:
    return [_number(path) for path in directory.glob("deletes.*") if path.suffix[1:].isdecimal()]


def _number(path: Path) -> int:
    return int(path.suffix[1:])


def _merge(into: dict[int, int], times: Mapping[int, int]) -> None:
    for slot, hlc in times.items():
        into[slot] = max(hlc, into.get(slot, 0))


def namespace_digest(record: NamespaceRecord) -> bytes:
    """Return the 16 bytes that identify one creation of a namespace in a log."""
    identity = "\0".join((record.id.tenant, record.id.name, str(record.created)))
    return hashlib.sha3_256(identity.encode()).digest()[:16]
