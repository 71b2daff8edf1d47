"""One directory of `cold_dir`: its threads, health, lock and segment store."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvorum.core.status.disk_status import DRIVE_CONDITIONS, DriveCondition
from kvorum.node.engine.events.tiers import ForgetCold
from kvorum.node.tiers.cold import pin_directory
from kvorum.node.tiers.cold.drive_list import create_id, read_id
from kvorum.node.tiers.cold.health import DriveHealth, condition_of
from kvorum.node.tiers.cold.ownership import Owner, read_owner, save_owner
from kvorum.node.tiers.cold.pin_directory import copy_segments
from kvorum.node.tiers.cold.segments.pins import Pins
from kvorum.node.tiers.cold.segments.recovery import DirectoryLock, has_segments, remove_segments
from kvorum.node.tiers.cold.segments.retention import LossListener
from kvorum.node.tiers.cold.segments.space import FileSystem, file_system
from kvorum.node.tiers.cold.segments.store import SegmentStore
from kvorum.node.tiers.cold.segments.threads import IoThreads
from kvorum.node.tiers.settings import DRIVE_THREADS, SegmentSettings
from kvorum.system.files import errno_name

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_LOG: Final = logging.getLogger(__name__)

SEQUENCE_BITS: Final = 64
SEQUENCE_MASK: Final = (1 << SEQUENCE_BITS) - 1
_FORGET_BLOCKS: Final = 256
"""Blocks of a failed drive that are dropped per event-loop turn."""


class Drive:
    """A drive. Call `inspect`, `resize` and `open` in this order; each may fail it.

    Attributes:
        number: its position in `cold_dir`.
        id: see `read_id`.
        owner: its label before this start, if any.
        had_segments: whether it had any then.
        inherits: a directory whose blocks `open` copies to it after emptying it.
        system: its file system; None if the drive is absent or could not be inspected.
        holds_state: whether `state_dir` is on that file system.
        error: the error that failed it, if any did.
        paused_until_s: after a failed write, other drives take its slots until this time.
        written_bytes_s: the rate of its latest demotion round.
        owed: completes when the drops are durable that the node has stopped waiting for.
    """

    def __init__(  # its collaborators
        self,
        number: int,
        settings: SegmentSettings,
        now_ms: Callable[[], int],
        forget: Callable[[ForgetCold], object],
        offloader: Offloader | None,
        *,
        pins: Pins,
    ) -> None:
        self.number = number
        self.directory = settings.directory
        self.id: bytes | None = None
        self.owner: Owner | None = None
        self.had_segments = False
        self.inherits: Path | None = None
        self.system: FileSystem | None = None
        self.holds_state = False
        self.error: OSError | None = None
        self.paused_until_s = 0.0
        self.written_bytes_s = 0.0
        self.owed: asyncio.Future[bool] | None = None
        self.threads = IoThreads(DRIVE_THREADS)
        self.health = DriveHealth(self.directory, self.threads)
        self._new_store = partial(
            SegmentStore,
            now_ms=now_ms,
            listener=LossListener(
                on_lost=self._lost,
                on_displaced=partial(self._lost, is_displaced=True),
                on_failed=partial(self._fail, "record a delete"),
                pins=replace(pins, among=self._pinned),
            ),
            threads=self.threads,
            offloader=offloader,
        )
        self.store = self._new_store(settings)
        self._forget = forget
        self._pins = pins
        self._lock: DirectoryLock | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def is_current(self) -> bool:
        """Whether a start could restore its blocks without undoing an acknowledged delete.

        With pins it stays current while it is behind; see `Drives.sync`.
        """
        if self.health.has_failed:
            return False
        return self.owed is None or self.owed.done() or self._pins.exist()

    def conditions(self) -> list[DriveCondition]:
        """Return what an operator should know about it."""
        if self.health.fault is not None:
            return [self.health.fault]
        found = []
        if self.system is not None and self.system.is_memory:
            found.append(DriveCondition.TMPFS)
        elif not self.store.disk.is_direct:
            found.append(DriveCondition.PAGE_CACHE)
        # The directory of pins has no share of its own: it takes what the file system has left.
        if self.store.space.is_reduced and self.directory.name != pin_directory.NAME:
            found.append(DriveCondition.LOW_SPACE)
        return found

    def handles(self, sequences: Sequence[int]) -> list[int]:
        """Return the handles of this drive's records."""
        base = self.number << SEQUENCE_BITS
        return [base | one for one in sequences] if base else list(sequences)

    @staticmethod
    def sequences(handles: Sequence[int]) -> list[int]:
        """Invert `handles`."""
        return [one & SEQUENCE_MASK for one in handles]

    async def inspect(self) -> None:
        """Find `id`, `owner`, `had_segments` and `system`, without creating anything."""
        try:
            self.id = await self.threads.run(read_id, self.directory)
            self.owner = await self.threads.run(read_owner, self.directory)
            if self.id == b"" and self.owner is not None:
                self.id = self.owner.drive_id
            self.had_segments = await self.threads.run(has_segments, self.directory)
            self.system = await self.threads.run(file_system, self.directory)
        except OSError as error:
            self._fail("inspect it", error)

    def resize(self, bytes_max: int) -> None:
        """Set its share of `cold_max`."""
        self.store = self._new_store(SegmentSettings(directory=self.directory, bytes_max=bytes_max))

    async def open(self, cluster: bytes, state_dir: Path, *, is_current: bool) -> None:
        """Lock and label the directory, and start the store; empty it unless it `is_current`.

        Raises:
            DirectoryInUseError: another process has locked it.
        """
        try:
            self._lock = await self.threads.run(DirectoryLock, self.directory)
            if not is_current:
                await self._empty()
            if self.inherits is not None:
                await self.threads.run(copy_segments, self.inherits, self.directory)
            self.id = self.id or await self.threads.run(create_id, self.directory)
            owner = Owner(cluster, str(state_dir), self.id)
            if owner != self.owner:
                await self.threads.run(save_owner, self.directory, owner)
            await self.store.start()
        except OSError as error:
            self._fail("open it", error)
        else:
            for condition in self.conditions():
                _LOG.warning("drive %s: directory=%s", DRIVE_CONDITIONS[condition], self.directory)
        self._task = asyncio.get_running_loop().create_task(self._run(), name="cold-drive")

    async def close(self) -> None:
        """Close the store and unlock the directory."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self.store.close()
        if self._lock is not None:
            with contextlib.suppress(OSError):  # the drive has failed
                await self.threads.run(self._lock.release)
        self.threads.close()
        self._unlock_soon()

    async def _empty(self) -> None:
        if removed := await self.threads.run(remove_segments, self.store.disk):
            message = "emptied a drive whose blocks may be outdated: directory=%s files=%d"
            _LOG.warning(message, self.directory, removed)

    async def _run(self) -> None:
        """Check the drive until it fails, and then give up its blocks."""
        await self.health.check(self.store)
        self._unlock_soon()
        catalog = self.store.catalog
        for segment in list(catalog.segments.values()):
            live = catalog.live(segment)
            for start in range(0, len(live), _FORGET_BLOCKS):
                self._lost(live[start : start + _FORGET_BLOCKS])
                await asyncio.sleep(0)

    def _unlock_soon(self) -> None:
        """Close the last open file, in a new thread because the drive's own may all be hung."""
        lock, self._lock = self._lock, None
        if lock is not None and lock.release.alive:
            threading.Thread(target=lock.release, name="cold", daemon=True).start()

    def _pinned(self, sequences: Sequence[int]) -> list[int]:
        return self.sequences(self._pins.among(self.handles(sequences)))

    def _lost(self, sequences: Sequence[int], *, is_displaced: bool = False) -> None:
        self._forget(ForgetCold(self.handles(sequences), is_displaced=is_displaced))

    def _fail(self, action: str, error: OSError) -> None:
        self.error = self.error or error
        self.health.fail(condition_of(error), f"cannot {action}: {errno_name(error)}")
