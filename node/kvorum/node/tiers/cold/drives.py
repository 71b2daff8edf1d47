"""Spreads the cold tier over several drives, each with its own `SegmentStore`.

A slot's new blocks go to one drive, so a segment is not split and a failed drive takes no prefix
from the blocks of the others. A *handle* is the drive's number and the record's sequence number.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import numpy as np

from kvorum.core import limits
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.core.status.disk_status import drive_counter
from kvorum.node.engine.events.base import ReplicaBlock
from kvorum.node.engine.events.tiers import ColdRows, ForgetCold
from kvorum.node.runtime.storage.state_errors import unusable_state
from kvorum.node.tiers.cold import health
from kvorum.node.tiers.cold.drive import SEQUENCE_BITS, SEQUENCE_MASK, Drive
from kvorum.node.tiers.cold.drive_list import DriveList
from kvorum.node.tiers.cold.ownership import Claim
from kvorum.node.tiers.cold.segments.pins import NO_PINS, Pins
from kvorum.node.tiers.cold.segments.store import Offer, WriteItem
from kvorum.node.tiers.cold.startup import check_share, open_drives
from kvorum.node.tiers.counts import counts_by_name
from kvorum.node.tiers.errors import AbandonedError, ColdDiskError, DriveUnavailableError
from kvorum.node.tiers.settings import SegmentSettings
from kvorum.system import periodic
from kvorum.system.files import errno_name

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_LOG: Final = logging.getLogger(__name__)

_WATCH_S: Final = 0.25

_Read: TypeAlias = "tuple[int, ReplicaBlock, Sequence[memoryview]]"


class Drives:
    """The segment stores of a node, used as one. `forget` receives the records that are lost.

    Attributes:
        is_stopping: whether the node is stopping, and so waits for a suspended drive only for pins.

    Raises:
        InvalidArgumentError: `bytes_max` is too small.
    """

    def __init__(  # noqa: PLR0913  # its collaborators
        self,
        directories: Sequence[Path],
        bytes_max: int,
        now_ms: Callable[[], int],
        forget: Callable[[ForgetCold], object],
        *,
        state_dir: Path,
        offloader: Offloader | None = None,
        pins: Pins = NO_PINS,
    ) -> None:
        share_bytes = bytes_max // len(directories)
        check_share(share_bytes, bytes_max)
        settings = [SegmentSettings(directory=one, bytes_max=share_bytes) for one in directories]
        self.all = [
            Drive(at, one, now_ms, forget, offloader, pins=pins) for at, one in enumerate(settings)
        ]
        self.is_stopping = False
        self._bytes_max = bytes_max
        self._forget = forget
        self._pins = pins
        self._state_dir = state_dir.absolute()
        self._is_started = False
        self._listed: list[Drive] | None = None  # None while the saved list is unknown
        self._saving = asyncio.Lock()
        self._slots: dict[Drive, bytes] = {}
        self._watcher: asyncio.Task[None] | None = None
        self._saver: asyncio.Task[None] | None = None

    def __contains__(self, handle: int) -> bool:
        drive = self.drive_of(handle)
        return not drive.health.has_failed and handle & SEQUENCE_MASK in drive.store.catalog

    @property
    def working(self) -> list[Drive]:
        """The drives that have not failed."""
        return [drive for drive in self.all if not drive.health.has_failed]

    @property
    def room_bytes(self) -> int:
        """What can be written without an eviction."""
        return sum(drive.store.room_bytes for drive in self.all if drive.health.fault is None)

    @property
    def capacity_bytes(self) -> int:
        """The size limit of the drives that have not failed."""
        return sum(drive.store.space.limit_bytes for drive in self.working)

    @property
    def pin_capacity_bytes(self) -> int:
        """What they hold without evicting a pinned block. Each keeps a few files' space free."""
        spaces = [drive.store.space for drive in self.working]
        return sum(max(x.limit_bytes - 3 * x.segment_bytes, x.limit_bytes // 2) for x in spaces)

    @property
    def usable(self) -> int:
        """Number of drives that have not failed."""
        return len(self.working)

    @property
    def device_bytes(self) -> int:
        """Bytes written to the drives since startup, including the records that were moved."""
        return sum(drive.store.counters.device_bytes for drive in self.all)

    @property
    def is_restoring(self) -> bool:
        """Whether a drive has files from before the restart that were not offered yet."""
        return any(drive.store.is_restoring for drive in self.working)

    @property
    def erase_lag_s(self) -> float:
        """The largest `Eraser.lag_s` of the drives that have not failed."""
        return max((drive.store.eraser.lag_s for drive in self.working), default=0.0)

    async def start(self, claim: Claim | None = None) -> None:
        """Start the drives; one that is unusable is left out, even if it is the only one.

        Raises:
            InvalidArgumentError: see `open_drives`; or `state_dir` is unusable.
        """
        self._watcher = asyncio.get_running_loop().create_task(self._watch(), name="cold-health")
        try:
            await open_drives(self.all, self._bytes_max, self._state_dir, claim or Claim())
        except OSError as error:
            raise unusable_state(self._state_dir, error) from error
        self._listed = self._current()
        self._is_started = True

    async def restore(self, offer: Offer) -> None:
        """See `SegmentStore.restore`."""

        def offer_of(drive: Drive, rows: ColdRows) -> Sequence[bool]:
            if drive.health.has_failed:
                raise AbandonedError
            return offer(rows._replace(handles=drive.handles(rows.handles)))

        async def restore_one(drive: Drive) -> None:
            with contextlib.suppress(AbandonedError):
                await drive.store.restore(partial(offer_of, drive))

        await asyncio.gather(*map(restore_one, self.working))

    def writable(self, now_s: float) -> list[Drive]:
        """Return the drives that take new blocks."""
        in_use = (drive for drive in self.all if drive.health.fault is None)
        with_room = (x for x in in_use if x.store.space.limit_bytes and not x.store.is_blocked)
        return [one for one in with_room if one.paused_until_s <= now_s]

    def slots_of(self, drive: Drive, now_s: float) -> bytes | None:
        """Return one byte per slot, nonzero for those of `drive`; None if it takes no blocks."""
        writable = self.writable(now_s)
        if writable != list(self._slots):
            self._slots = _assign_slots(writable)
        return self._slots.get(drive)

    async def write(self, items: Sequence[WriteItem]) -> list[int | KvorumError]:
        """Write each block to the drive of its slot; see `SegmentStore.write`."""
        now_s = asyncio.get_running_loop().time()
        answers: list[int | KvorumError] = [_failed()] * len(items)
        for drive in self.writable(now_s):
            slots = self.slots_of(drive, now_s)
            own = [at for at, (block, *_) in enumerate(items) if slots and slots[block.slot]]
            own = [at for at in own if not isinstance(answers[at], int)]
            if not own:
                continue
            written = await drive.store.write([items[at] for at in own])
            for at, answer in zip(own, written, strict=True):
                answers[at] = drive.handles([answer])[0] if isinstance(answer, int) else answer
        return answers

    async def read(self, items: Sequence[_Read]) -> list[KvorumError | None]:
        """See `SegmentStore.read`."""
        answers: list[KvorumError | None] = [_failed()] * len(items)
        by_drive = defaultdict[Drive, list[int]](list)
        for at, (handle, _, _) in enumerate(items):
            by_drive[self.drive_of(handle)].append(at)
        for drive, own in by_drive.items():
            if not drive.health.is_responsive:
                continue
            reads = [(items[at][0] & SEQUENCE_MASK, *items[at][1:]) for at in own]
            for at, answer in zip(own, await drive.store.read(reads), strict=True):
                answers[at] = answer
        return answers

    def by_drive(self, handles: Sequence[int]) -> dict[Drive, list[int]]:
        """Return the sequence numbers of `handles` for each working drive, in order."""
        found: list[list[int]] = [[] for _ in self.all]
        for handle in handles:
            found[handle >> SEQUENCE_BITS].append(handle & SEQUENCE_MASK)
        return {drive: found[drive.number] for drive in self.working}

    def drop(self, handle: int) -> None:
        """See `SegmentStore.drop`."""
        drive = self.drive_of(handle)
        if not drive.health.has_failed:
            drive.store.drop(handle & SEQUENCE_MASK)

    def report_unread(self, handle: int, error: KvorumError) -> None:
        """Unregister a record after a failed read, unless its drive is only suspended."""
        if handle not in self:
            self._forget(ForgetCold([handle], is_corrupt=isinstance(error, ChecksumError)))

    def drive_of(self, handle: int) -> Drive:
        """Return the drive that has a record."""
        return self.all[handle >> SEQUENCE_BITS]

    def leading(self, handles: Sequence[int]) -> tuple[Drive, int]:
        """Return the drive of the first record, and how many leading records it has."""
        number = handles[0] >> SEQUENCE_BITS
        own = range(max(number << SEQUENCE_BITS, 1), (number + 1) << SEQUENCE_BITS)
        return self.all[number], len(list(takewhile(own.__contains__, handles)))

    @property
    def needs_sync(self) -> bool:
        """Whether a power loss could resurrect a dropped record."""
        pending = (drive.store.retention.removals.pending for drive in self.working)
        return any(pending) or self._listed != self._current()

    async def sync(self, timeout_s: float) -> bool:
        """Wait for the drops so far; return whether a start would find none of their records.

        A drive that is more than `timeout_s` behind is taken off the `DriveList` until it catches
        up. It then delays no delete, and loses its blocks only if the node stops meanwhile.
        On a node with pins it stays on the list, and the result is False. The node's own logs must
        then be applied at the next start, as they are for the drops just before a crash.

        Raises:
            ColdDiskError: the list cannot be saved.
        """

        async def sync_one(drive: Drive) -> bool:
            removals = drive.store.retention.removals
            if (pending := removals.pending) is None:
                return True
            await asyncio.wait([pending], timeout=max(timeout_s - removals.lag_s, 0.0))
            if pending.done():
                return pending.result()
            drive.owed = removals.pending
            return not drive.is_current

        are_durable = await asyncio.gather(*map(sync_one, self.working))
        await self.save_list()
        return all(are_durable)

    def status(self) -> dict[str, int]:
        """Return the gauges of the working drives and the counters of all."""
        totals = Counter[str]()
        for drive in self.all:
            totals.update(counts_by_name(drive.store.counters))
            for condition in drive.conditions():
                totals[drive_counter(condition, str(drive.directory))] = 1
        for drive in self.working:
            totals[f"filesystem_{drive.number}_size_bytes"] = drive.store.space.size_bytes
            totals[f"filesystem_{drive.number}_free_bytes"] = drive.store.space.free_bytes
            totals["unerased_bytes"] += drive.store.retention.unerased_bytes
            if drive.holds_state:
                totals["beside_state_bytes"] += drive.store.catalog.file_bytes
        catalogs = [drive.store.catalog for drive in self.working]
        return {
            "drives": len(self.all),
            "failed_drives": len(self.all) - self.usable,
            "capacity_bytes": self.capacity_bytes,
            "room_bytes": self.room_bytes,
            "records": sum(map(len, catalogs)),
            "segments": sum(len(one.segments) for one in catalogs),
            "file_bytes": sum(one.file_bytes for one in catalogs),
            "live_bytes": sum(one.live_bytes for one in catalogs),
            **totals,
        }

    async def close(self) -> None:
        """Close all drives."""
        self.is_stopping = True
        await asyncio.gather(*(drive.close() for drive in self.all))
        if self._watcher is not None:
            self._watcher.cancel()
            await asyncio.wait([self._watcher])
        if self._is_started:
            await self._try_save_list()

    async def _watch(self) -> None:
        """Advance the drives' health by ticks, so that a pause of the process fails no drive."""
        await periodic.every(_WATCH_S, self._on_tick)

    def _on_tick(self) -> None:
        for drive in self.working:
            drive.health.advance(_WATCH_S, self._fail_s(drive))
            if not drive.health.is_responsive:  # expiry and overwrites call no `sync`
                drive.owed = drive.store.retention.removals.pending
        is_saving = self._saver is not None and not self._saver.done()
        if self._is_started and not is_saving and self._listed != self._current():
            loop = asyncio.get_running_loop()
            self._saver = loop.create_task(self._try_save_list(), name="cold-drive-list")

    def _fail_s(self, drive: Drive) -> float:
        """Return how long a drive may stay suspended."""
        if self.is_stopping and not drive.health.is_responsive and not self._pins.exist():
            return 0.0
        if not self._is_started or drive.store.is_restoring:
            return health.FAIL_AT_START_S
        return health.FAIL_S

    def _current(self) -> list[Drive]:
        return [drive for drive in self.all if drive.is_current]

    async def _try_save_list(self) -> None:
        with contextlib.suppress(ColdDiskError):  # deletes fail until a later attempt succeeds
            await self.save_list()

    async def save_list(self) -> None:
        """Record which drives a start may restore; raises `ColdDiskError`."""
        async with self._saving:
            current = self._current()
            if current == self._listed:
                return
            is_retry = self._listed is None
            self._listed = None
            ids = [drive.id for drive in current if drive.id]
            try:
                await asyncio.to_thread(DriveList(self._state_dir).save, ids)
            except OSError as error:
                message = f"cannot record the cold tier's drives: {errno_name(error)}"
                if not is_retry:
                    _LOG.error("%s", message)
                raise ColdDiskError(message, field="state_dir") from error
            self._listed = current


def _failed() -> KvorumError:
    return DriveUnavailableError("the drive is out of use", field="cold_dir")


def _assign_slots(drives: Collection[Drive]) -> dict[Drive, bytes]:
    """Divide the slots by the drives' sizes; a slot moves only if its drive leaves or returns."""
    if not drives:
        return {}
    scores = [
        np.random.default_rng(drive.number).exponential(size=limits.SLOTS)
        / drive.store.settings.bytes_max
        for drive in drives
    ]
    best = np.argmin(scores, axis=0)
    return {drive: (best == at).tobytes() for at, drive in enumerate(drives)}
