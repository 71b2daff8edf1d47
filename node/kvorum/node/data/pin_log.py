"""Keeps the pins and unpins of a node with a cold tier across a restart.

The file `pins` is a log of marks, in which the last record of a block counts. It is rewritten when
most records are superseded, and only appended to while the disk has no room for that. Records
are little-endian:
    namespace 16 | key 64 | slot 2 | HLC timestamp 8 | state 1 | expiry, Unix ms 8 | CRC-32C 4
The namespace is a digest, as in the tombstone log. Unpins are kept too, because another node may
return with the pin that they ended.

The marks are restored after the blocks, so a pin never brings back a block.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import struct
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias

from kvorum.core.errors import DeadlineError, InvalidArgumentError, KvorumError, UnavailableError
from kvorum.node.data.tombstone_log import namespace_digest
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.engine.events.cluster import PINS_MAX, ListPrefixes
from kvorum.node.engine.index.pins import MarkState, RestorePins, SavedMark, TakePinChanges
from kvorum.node.runtime.driver import Driver
from kvorum.node.runtime.storage.group_commit import GroupCommit
from kvorum.node.runtime.storage.record_log import CRC_BYTES, RecordLog, read_log, replace_log
from kvorum.node.runtime.storage.state_ballast import state_ballast
from kvorum.system import periodic
from kvorum.system.ballast import FULL_ERRNOS
from kvorum.system.files import errno_name, sync_path
from kvorum.system.paths import exists

_LOG: Final = logging.getLogger(__name__)

FILE: Final = "pins"
SUPERSEDED_MIN: Final = 4_096
"""Superseded records below which the file is not rewritten."""
_BODY: Final = struct.Struct("<16s64sHQBQ")
_SAVE_S: Final = 0.25
"""How long changes are collected before they are saved."""
_CHECK_S: Final = 1.0
"""Interval between checks for deleted namespaces and failed writes."""
_RETRY_S: Final = 5.0
_WAITERS_MAX: Final = 4_096
_LOAD_BLOCKS: Final = 16

_Marks: TypeAlias = "defaultdict[bytes, dict[bytes, SavedMark]]"
"""By namespace digest and key, in the order of change."""
Promote: TypeAlias = "Callable[[NamespaceId, Sequence[bytes]], Awaitable[None]]"


class PinLog:
    """The pin log in a node's `state_dir`.

    Args:
        promote: reads cold blocks into the arena.
    """

    def __init__(self, directory: Path, driver: Driver, promote: Promote) -> None:
        self._file = _PinFile(directory)
        self._driver = driver
        self._promote = promote
        self._is_restored = False
        self._has_unrestored_pins = True
        self._marks: _Marks = defaultdict(dict)
        self._unrestored: _Marks = defaultdict(dict)  # those that the engine has not seen yet
        self._unwritten: _Marks = defaultdict(dict)
        self._is_outdated = False  # whether the file has marks of a deleted namespace
        self._rewrite_at_s = 0.0
        self._namespaces: tuple[NamespaceRecord, ...] = ()
        self._commits = GroupCommit[None, None](self._commit, items_max=_WAITERS_MAX)
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()

    @property
    def has_unrestored_pins(self) -> bool:
        """Whether blocks on the drives may have pins that the engine does not know yet."""
        return self._has_unrestored_pins

    async def start(self) -> None:
        """Read the file, and start to record changes.

        Raises:
            InvalidArgumentError: the file cannot be read.
        """
        try:
            self._marks = await asyncio.to_thread(self._file.load)
        except OSError as error:
            raise InvalidArgumentError(
                f"cannot read {self._file.path}: {error.strerror}", field="state_dir"
            ) from error
        self._unrestored.update({space: dict(marks) for space, marks in self._marks.items()})
        self._has_unrestored_pins = any(
            self._lasting_pins(x.values()) for x in self._marks.values()
        )
        self._collect()
        self._driver.engine.watch_pins(self._changed.set)
        self._tasks = [asyncio.create_task(self._save_changes(), name="pin-log")]

    async def restore(self, records: Iterable[NamespaceRecord]) -> None:
        """Apply the saved marks. Call it with all namespaces, once the cold blocks are restored."""
        prefixes, lost = [], 0
        for record in records:
            marks = self._unrestored.get(namespace_digest(record), {})
            keys = list(marks)
            for start in range(0, len(keys), PINS_MAX):
                self._collect()
                page = [marks.pop(key) for key in keys[start : start + PINS_MAX] if key in marks]
                pinned = self._driver.apply(RestorePins(record.id, record.created, page))
                prefixes.append(ListPrefixes(record.id, pinned))
                lost += len(set(self._lasting_pins(page)).difference(pinned))
                await asyncio.sleep(0)
        if lost:
            message = "pins are not restored, as their blocks were deleted or lost: blocks=%d"
            _LOG.warning(message, lost)
        self._unrestored.clear()
        self._is_restored = True
        self._has_unrestored_pins = False
        if self._tasks:  # otherwise it was closed meanwhile
            self._tasks.append(asyncio.create_task(self._load(prefixes), name="pinned-blocks"))

    def unrestored_pins(self, record: NamespaceRecord) -> frozenset[bytes]:
        """Return the blocks whose saved pins the engine does not know yet."""
        marks = self._unrestored.get(namespace_digest(record), {})
        return frozenset(self._lasting_pins(marks.values()))

    def _lasting_pins(self, marks: Iterable[SavedMark]) -> list[bytes]:
        now_ms = self._driver.clock.now_ms()
        pins = (mark for mark in marks if mark.state == MarkState.PINNED)
        return [pin.key for pin in pins if not 0 < pin.ends_ms <= now_ms]

    async def sync(self, timeout_s: float) -> None:
        """Wait until all changes so far are durable.

        Raises:
            DeadlineError: the write timed out.
            UnavailableError: the disk failed, or too many requests are waiting for it.
        """
        if self._commits.queued >= _WAITERS_MAX:
            raise UnavailableError(
                f"{_WAITERS_MAX} requests are waiting for the pin log", field="state_dir"
            )
        try:
            async with asyncio.timeout(timeout_s):
                await self._commits.submit(None)
        except TimeoutError:
            raise DeadlineError(
                "timed out syncing the pin log", field="state_dir", limit=f"{timeout_s} s"
            ) from None

    async def close(self) -> None:
        """Stop, and save the last changes."""
        if not self._tasks:
            return  # the file was not read
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await self._try_sync()

    async def _save_changes(self) -> None:
        """Save what no client waits for: marks from peers, expiries and dropped blocks."""
        while True:
            if await periodic.wait(self._changed, _CHECK_S):
                await asyncio.sleep(_SAVE_S)
            self._collect()
            self._forget_deleted_namespaces()
            if (self._unwritten or self._is_rewrite_due) and not await self._try_sync():
                await asyncio.sleep(_RETRY_S)

    async def _try_sync(self) -> bool:
        try:
            await self.sync(_RETRY_S)
        except KvorumError as error:
            _LOG.warning("pins are not saved: %s", error)
            return False
        return True

    async def _load(self, prefixes: Iterable[ListPrefixes]) -> None:
        """Read pinned blocks back into the arena, where they count toward `pinned_max` again."""
        for event in prefixes:
            with contextlib.suppress(KvorumError):  # the namespace was deleted
                keys = [block.key for block in self._driver.apply(event)]
                for start in range(0, len(keys), _LOAD_BLOCKS):
                    await self._promote(event.namespace, keys[start : start + _LOAD_BLOCKS])
            await asyncio.sleep(0)

    def _collect(self) -> None:
        for record, changes in self._driver.apply(TakePinChanges()):
            space = namespace_digest(record)
            marks, unrestored = self._marks[space], self._unrestored.get(space, {})
            for mark in changes:
                saved = unrestored.get(mark.key)
                if saved is not None and not mark.supersedes(saved):
                    continue  # a peer's stale mark, which `restore` corrects
                unrestored.pop(mark.key, None)
                if marks.get(mark.key) != mark:
                    _update(marks, mark)
                    self._unwritten[space][mark.key] = mark

    def _forget_deleted_namespaces(self) -> None:
        if not self._marks or not self._is_restored:
            return  # before the restore, the engine may lack namespaces that still exist
        records = self._driver.engine.namespaces()
        if records == self._namespaces:
            return
        self._namespaces = records
        live = {namespace_digest(record) for record in records if not record.deleted}
        for space in self._marks.keys() - live:
            del self._marks[space]
            self._unwritten.pop(space, None)
            self._is_outdated = True

    @property
    def _is_rewrite_due(self) -> bool:
        length = self._file.length
        if length is None:
            return True
        is_wanted = self._is_outdated or length > 2 * _count(self._marks) + SUPERSEDED_MIN
        return is_wanted and time.monotonic() >= self._rewrite_at_s

    async def _commit(self, waiters: list[None]) -> list[None]:
        self._collect()
        changes, self._unwritten = self._unwritten, defaultdict(dict)
        try:
            is_rewritten = self._is_rewrite_due and await self._rewrite()
            if changes and not is_rewritten:
                await asyncio.to_thread(self._file.append, changes)
        except OSError as error:
            for space, marks in changes.items():
                self._unwritten[space] = marks | self._unwritten[space]
            raise UnavailableError(
                f"cannot write the pin log: {errno_name(error)}", field="state_dir"
            ) from error
        return waiters

    async def _rewrite(self) -> bool:
        """Replace the file; return False if the disk has no room for that."""
        was_outdated, self._is_outdated = self._is_outdated, False
        snapshot = {space: dict(marks) for space, marks in self._marks.items()}
        if await asyncio.to_thread(self._file.replace, snapshot):
            return True
        self._is_outdated = self._is_outdated or was_outdated
        self._rewrite_at_s = time.monotonic() + _RETRY_S
        return False


class _PinFile:
    """The file. Its methods block, run one at a time, and may raise `OSError`.

    Attributes:
        length: its valid records; None if a disk error has made that unknown.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / FILE
        self.length: int | None = 0
        self._ballast = state_ballast(directory)

    def load(self) -> _Marks:
        """Return the marks."""
        try:
            records = list(read_log(self.path, _BODY))
        except FileNotFoundError:
            records = []
        while records and records[-1] is None:  # a torn append, which was not acknowledged
            records.pop()
        self.length = len(records)
        return _marks_of(records)

    def append(self, changes: _Marks) -> None:
        """Durably add marks. It needs a known `length`."""
        length, self.length = self.length or 0, None
        try:
            with contextlib.closing(RecordLog(self.path, _BODY, self._ballast)) as log:
                log.truncate(length)
                log.commit(*_records(changes))
            if not length:
                sync_path(self.path.parent)
        except OSError as error:
            if error.errno in FULL_ERRNOS:
                self.length = length
            raise
        self.length = length + _count(changes)

    def replace(self, marks: dict[bytes, dict[bytes, SavedMark]]) -> bool:
        """Durably replace the content; return False if that needs room and `append` can go on."""
        length, self.length = self.length, None
        count, before = _count(marks), self._inode()
        try:
            self._ballast.with_room(
                lambda: replace_log(self.path, _BODY, _records(marks)),
                count * (_BODY.size + CRC_BYTES),
                can_wait=length is not None,
            )
        except OSError as error:
            if length is None or error.errno not in FULL_ERRNOS or self._inode() != before:
                raise
            self.length = length
            return False
        finally:
            self._ballast.refill()
        self.length = count
        return True

    def _inode(self) -> int | None:
        return self.path.stat().st_ino if exists(self.path) else None


def _update(marks: dict[bytes, SavedMark], mark: SavedMark) -> None:
    marks.pop(mark.key, None)
    if mark.state != MarkState.DISCARDED:
        marks[mark.key] = mark


def _count(marks: dict[bytes, dict[bytes, SavedMark]]) -> int:
    return sum(map(len, marks.values()))


def _records(marks: dict[bytes, dict[bytes, SavedMark]]) -> Iterable[Sequence[object]]:
    return ((space, *mark) for space, by_key in marks.items() for mark in by_key.values())


def _marks_of(records: Sequence[tuple[Any, ...] | None]) -> _Marks:
    """A corrupt record could be any unpin, so it ends the pins before it."""
    last_corrupt = max((at for at, record in enumerate(records) if record is None), default=-1)
    if last_corrupt >= 0:
        _LOG.warning("corrupt pin log: discarding the pins up to record %d", last_corrupt)
    marks: _Marks = defaultdict(dict)
    for at, record in enumerate(records):
        if record is not None:
            mark = SavedMark(*record[1:])
            if at > last_corrupt or mark.state != MarkState.PINNED:
                _update(marks[record[0]], mark)
    return marks
