"""Spreads the cold tier over several drives, each with its own `SegmentStore`.

A slot's new blocks go to one drive, so a segment is not split and a failed drive takes no prefix
from the blocks of the others. A *handle* is the drive's number and the record's sequence number.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import numpy as np

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.node.engine.events import ColdRows, ForgetCold, ReplicaBlock
from kvorum.node.storage.files import errno_name
from kvorum.node.tiers.cold.drive_list import DriveList, drive_id
from kvorum.node.tiers.cold.store import Offer, SegmentStore
from kvorum.node.tiers.errors import ColdDiskError, DirectoryInUseError
from kvorum.node.tiers.settings import SegmentSettings

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_LOG: Final = logging.getLogger(__name__)

STALLED_S: Final = 60.0
"""How long one read or write may take before its drive counts as failed."""
_SEQUENCE_BITS: Final = 64
_SEQUENCE_MASK: Final = (1 << _SEQUENCE_BITS) - 1
_FORGET_BLOCKS: Final = 256
"""Blocks of a failed drive that are dropped per event-loop turn."""

_Write: TypeAlias = "tuple[ReplicaBlock, Sequence[memoryview]]"
_Read: TypeAlias = "tuple[int, ReplicaBlock, Sequence[memoryview]]"


@dataclass(slots=True, eq=False)
class Drive:
    """One directory of `cold_dir`.

    Attributes:
        number: its position in `cold_dir`.
        failure: why it is out of use until the node restarts; empty while it works.
        paused_until_s: after a failed write, other drives take its slots until this time.
    """

    number: int
    store: SegmentStore
    id: bytes = b""
    failure: str = ""
    paused_until_s: float = 0.0

    @property
    def directory(self) -> Path:
        """Its directory."""
        return self.store.settings.directory

    def handles(self, sequences: Sequence[int]) -> list[int]:
        """Return the handles of this drive's records."""
        base = self.number << _SEQUENCE_BITS
        return [base | one for one in sequences] if base else list(sequences)

    @staticmethod
    def sequences(handles: Sequence[int]) -> list[int]:
        """Invert `handles`."""
        return [one & _SEQUENCE_MASK for one in handles]


class Drives:
    """The segment stores of a node, used as one. `forget` receives the records that are lost.

    Attributes:
        on_failed: called after a drive has failed.
    """

    def __init__(
        self,
        settings: Sequence[SegmentSettings],
        now_ms: Callable[[], int],
        forget: Callable[[ForgetCold], object],
        *,
        state_dir: Path | None = None,
        offloader: Offloader | None = None,
    ) -> None:
        self.on_failed: Callable[[], None] = lambda: None
        self._forget = forget
        self._list = None if state_dir is None else DriveList(state_dir)
        self.all = [
            Drive(number, SegmentStore(one, now_ms, partial(self._lost, number), offloader))
            for number, one in enumerate(settings)
        ]
        for drive in self.all:
            drive.store.retention.on_displaced = partial(
                self._lost, drive.number, is_displaced=True
            )
            drive.store.retention.on_failed = partial(self._fail, drive)
        self._slots: dict[Drive, bytes] = {}
        self._forgetting: set[asyncio.Task[None]] = set()

    def __contains__(self, handle: int) -> bool:
        drive = self._drive(handle)
        return not drive.failure and handle & _SEQUENCE_MASK in drive.store.catalog

    @property
    def working(self) -> list[Drive]:
        """The drives that have not failed."""
        return [drive for drive in self.all if not drive.failure]

    @property
    def room_bytes(self) -> int:
        """What can be written without an eviction."""
        return sum(drive.store.room_bytes for drive in self.working)

    @property
    def capacity_bytes(self) -> int:
        """The size limit of the drives that have not failed."""
        return sum(drive.store.settings.bytes_max for drive in self.working)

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

    async def start(self) -> None:
        """Start the drives; one that is unusable is left out.

        Raises:
            InvalidArgumentError: no drive is usable, or another process uses one.
        """
        started = await asyncio.gather(*map(self._start, self.all))
        errors = [error for error in started if error is not None]
        for error in errors:
            if isinstance(error, DirectoryInUseError) or not self.working:
                raise error
        for drive in self.all:
            if drive.failure:
                _LOG.error("drive is unusable: directory=%s: %s", drive.directory, drive.failure)
        try:
            self._warn_of_missing()
            self._save_list()
        except OSError as error:
            raise InvalidArgumentError(
                f"cannot record the cold tier's drives: {error.strerror}", field="state_dir"
            ) from error

    async def restore(self, offer: Offer) -> None:
        """See `SegmentStore.restore`."""

        def offer_of(drive: Drive, rows: ColdRows) -> Sequence[bool] | None:
            if drive.failure:
                return None
            return offer(rows._replace(handles=drive.handles(rows.handles)))

        await asyncio.gather(*(one.store.restore(partial(offer_of, one)) for one in self.working))

    def writable(self, now_s: float) -> list[Drive]:
        """Return the drives that take new blocks."""
        return [drive for drive in self.working if drive.paused_until_s <= now_s]

    def slots_of(self, drive: Drive, now_s: float) -> bytes | None:
        """Return one byte per slot, nonzero for those of `drive`; None if it takes no blocks."""
        writable = self.writable(now_s)
        if writable != list(self._slots):
            self._slots = _assign_slots(writable)
        return self._slots.get(drive)

    async def write(self, items: Sequence[_Write]) -> list[int | KvorumError]:
        """Write each block to the drive of its slot; see `SegmentStore.write`."""
        now_s = asyncio.get_running_loop().time()
        answers: list[int | KvorumError] = [_failed()] * len(items)
        for drive in self.writable(now_s):
            slots = self.slots_of(drive, now_s)
            own = [at for at, (block, _) in enumerate(items) if slots and slots[block.slot]]
            own = [at for at in own if not isinstance(answers[at], int)]
            written = await drive.store.write([items[at] for at in own])
            for at, answer in zip(own, written, strict=True):
                answers[at] = drive.handles([answer])[0] if isinstance(answer, int) else answer
        return answers

    async def read(self, items: Sequence[_Read]) -> list[KvorumError | None]:
        """See `SegmentStore.read`."""
        answers: list[KvorumError | None] = [_failed()] * len(items)
        by_drive = defaultdict[Drive, list[int]](list)
        for at, (handle, _, _) in enumerate(items):
            by_drive[self._drive(handle)].append(at)
        for drive, own in by_drive.items():
            if drive.failure:
                continue
            reads = [(items[at][0] & _SEQUENCE_MASK, *items[at][1:]) for at in own]
            for at, answer in zip(own, await drive.store.read(reads), strict=True):
                answers[at] = answer
        return answers

    def by_drive(self, handles: Sequence[int]) -> dict[Drive, list[int]]:
        """Return the sequence numbers of `handles` for each working drive, in order."""
        found: list[list[int]] = [[] for _ in self.all]
        for handle in handles:
            found[handle >> _SEQUENCE_BITS].append(handle & _SEQUENCE_MASK)
        return {drive: found[drive.number] for drive in self.working}

    def drop(self, handle: int) -> None:
        """See `SegmentStore.drop`."""
        drive = self._drive(handle)
        if not drive.failure:
            drive.store.drop(handle & _SEQUENCE_MASK)

    def report_lost(self, handle: int) -> None:
        """Unregister a record that a read has dropped."""
        self._forget(ForgetCold([handle]))

    @property
    def needs_sync(self) -> bool:
        """Whether a power loss could resurrect a dropped record."""
        return any(drive.store.needs_sync for drive in self.working)

    async def sync(self) -> None:
        """Wait until all drops so far are durable."""
        await asyncio.gather(*(drive.store.sync() for drive in self.working))

    def fail_stalled(self) -> None:
        """Fail the drives that have stopped responding; call periodically."""
        for drive in self.working:
            if drive.store.stalled_s > STALLED_S:
                self._fail(drive, f"no response for {STALLED_S:.0f} s")

    def status(self) -> dict[str, int]:
        """Return the gauges of the working drives and the counters of all."""
        totals = Counter[str]()
        for drive in self.all:
            totals.update(asdict(drive.store.counters))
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
        """Close all stores."""
        for task in self._forgetting:
            task.cancel()
        await asyncio.gather(*(drive.store.close() for drive in self.all))

    def _drive(self, handle: int) -> Drive:
        return self.all[handle >> _SEQUENCE_BITS]

    async def _start(self, drive: Drive) -> InvalidArgumentError | None:
        directory = drive.directory
        try:
            drive.store.lock()
            is_current = self._list is None or self._list.is_current(directory)
            if not is_current and (removed := await asyncio.to_thread(drive.store.remove_files)):
                message = "emptied a drive that missed deletes: directory=%s files=%d"
                _LOG.warning(message, drive.directory, removed)
            drive.id = drive_id(directory)
            await drive.store.start()
        except OSError as error:
            drive.failure = errno_name(error)
            return InvalidArgumentError(
                f"cannot use the cold tier directory {directory}: {error.strerror}",
                field="cold_dir",
                hint="it must be writable",
            )
        except InvalidArgumentError as error:
            drive.failure = error.message
            return error
        return None

    def _warn_of_missing(self) -> None:
        """An unmounted drive looks like a new one, on the file system below its mount point."""
        listed = () if self._list is None else self._list.read() or ()
        missing = set(listed) - {drive.id for drive in self.all}
        for drive in self.working:
            if missing and drive.id not in listed:
                message = "a drive in use is gone, and this one is new; is it mounted? directory=%s"
                _LOG.warning(message, drive.directory)

    def _save_list(self) -> None:
        if self._list is not None:
            self._list.save(drive.id for drive in self.working)

    def _lost(self, number: int, sequences: Sequence[int], *, is_displaced: bool = False) -> None:
        self._forget(ForgetCold(self.all[number].handles(sequences), is_displaced=is_displaced))

    def _fail(self, drive: Drive, why: str) -> None:
        """Take a drive out of use; the record of that is durable before any delete is."""
        if drive.failure:
            return
        drive.failure = why
        _LOG.error(
            "drive failed: directory=%s blocks=%d: %s",
            drive.directory,
            len(drive.store.catalog),
            why,
        )
        try:
            self._save_list()
        except OSError as error:
            _LOG.error("cannot record the failed drive: directory=%s: %s", drive.directory, error)
        task = asyncio.get_running_loop().create_task(self._forget_all(drive), name="cold-failure")
        self._forgetting.add(task)
        task.add_done_callback(self._forgetting.discard)
        self.on_failed()

    async def _forget_all(self, drive: Drive) -> None:
        catalog = drive.store.catalog
        for segment in list(catalog.segments.values()):
            live = catalog.live(segment)
            for start in range(0, len(live), _FORGET_BLOCKS):
                self._lost(drive.number, live[start : start + _FORGET_BLOCKS])
                await asyncio.sleep(0)


def _failed() -> KvorumError:
    return ColdDiskError("the drive has failed", field="cold_dir")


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


def divide_quota(directories: Sequence[Path], bytes_max: int) -> list[int]:
    """Divide `cold_max` among directories by the sizes of their file systems."""
    found: dict[Path, tuple[int, int]] = {}
    for directory in directories:
        try:
            existing = next(one for one in (directory, *directory.parents) if one.exists())
            system = os.statvfs(existing)
            found[directory] = existing.stat().st_dev, system.f_blocks * system.f_frsize
        except OSError:
            continue
    sharers = Counter(device for device, _ in found.values())
    sizes = {path: size // sharers[device] for path, (device, size) in found.items() if size}
    average = sum(sizes.values()) // len(sizes) if sizes else 1
    weights = [sizes.get(directory, average) for directory in directories]
    if len(sizes) == len(directories) and bytes_max > sum(weights):
        message = "cold_max exceeds the drives, so blocks in use may be evicted: %d > %d bytes"
        _LOG.warning(message, bytes_max, sum(weights))
    return [bytes_max * weight // sum(weights) for weight in weights]
