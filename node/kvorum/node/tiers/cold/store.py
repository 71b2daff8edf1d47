"""The cold tier's log-structured block store on one drive.

State belongs to the event loop; only I/O runs in threads. Here, a block's *handle* is its record's
sequence number, which does not change when compaction moves the record.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError, TooLargeError
from kvorum.node.engine.events import ColdRows, ReplicaBlock
from kvorum.node.storage.files import sync_existing, sync_path
from kvorum.node.tiers.cold.catalog import (
    LOCK_FILE,
    Catalog,
    Segment,
    SegmentCounters,
    SegmentRetention,
)
from kvorum.node.tiers.cold.compaction import Compactor, InUse
from kvorum.node.tiers.cold.format import IndexRows, pack_record
from kvorum.node.tiers.cold.io import (
    IoThreads,
    MemorySource,
    ReadRequest,
    SegmentDirectory,
    read_records,
    supports_direct_io,
)
from kvorum.node.tiers.cold.recovery import (
    RecoveredSegment,
    dead_sequences,
    read_segment,
    segment_numbers,
)
from kvorum.node.tiers.cold.writer import SegmentLog, WriteJob, WriteQueue
from kvorum.node.tiers.errors import ColdDiskError, DirectoryInUseError, disk_error
from kvorum.node.tiers.settings import SegmentSettings

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_ReadItem = tuple[int, tuple[int, ReplicaBlock, Sequence[memoryview]]]
Offer = Callable[[ColdRows], "Sequence[bool] | None"]
_SYNC_DELAY_S: Final = 0.01
_SEQUENCE_BITS: Final = 32


class SegmentStore:
    """Stores blocks in the segment files of one directory.

    `on_lost` receives the handles of records lost to the quota or to disk errors. `offloader`
    verifies the records that are written and read.

    Attributes:
        is_restoring: whether files from before the restart wait for their first `restore`.
    """

    def __init__(
        self,
        settings: SegmentSettings,
        now_ms: Callable[[], int],
        on_lost: Callable[[Sequence[int]], None],
        offloader: Offloader | None = None,
    ) -> None:
        self.settings = settings
        self._offloader = offloader
        self._now_ms = now_ms
        self._threads = IoThreads(settings.threads)
        self.retention = SegmentRetention(settings, now_ms, on_lost)
        self.retention.close_file = self._threads.close_file
        self._log = SegmentLog(settings, self.retention, self._threads)
        self._queue = WriteQueue(settings, self._log.append)
        self._compactor = Compactor(settings, self.retention, self._queue, self._threads, self.sync)
        self._sync_lock = asyncio.Lock()
        self._sync_task: asyncio.Task[None] | None = None
        self._next_sequence = 1
        self._lock_fd = -1
        self.is_restoring = False

    @property
    def counters(self) -> SegmentCounters:
        """Counts since startup."""
        return self.retention.counters

    @property
    def catalog(self) -> Catalog:
        """The index of segments and records."""
        return self.retention.catalog

    @property
    def is_direct(self) -> bool:
        """Whether the page cache is bypassed."""
        return self.retention.disk.is_direct

    @property
    def block_bytes_max(self) -> int:
        """Size of the largest block that surely fits, with its header and padding."""
        return self.settings.bytes_max // 5

    @property
    def is_full(self) -> bool:
        """See `Compactor.is_full`."""
        return self._compactor.is_full

    @property
    def room_bytes(self) -> int:
        """See `Compactor.room_bytes`."""
        return self._compactor.room_bytes

    @property
    def stalled_s(self) -> float:
        """See `IoThreads.stalled_s`."""
        return self._threads.stalled_s

    def lock(self) -> None:
        """Create and lock the directory, unless it is locked already.

        Raises:
            InvalidArgumentError: it is unusable, or locked by another process.
        """
        if self._lock_fd >= 0:
            return
        directory = self.settings.directory
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
            self._lock_fd = os.open(directory / LOCK_FILE, flags, 0o600)
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            is_locked = isinstance(error, BlockingIOError)
            why = "it is not a directory" if isinstance(error, FileExistsError) else error.strerror
            raise (DirectoryInUseError if is_locked else InvalidArgumentError)(
                f"cannot use the cold tier directory {directory}: {why}",
                field="cold_dir",
                hint="it must be writable and not in use by another node",
            ) from error

    def remove_files(self) -> int:
        """Durably remove all segments before `start`; return how many. May raise `OSError`."""
        numbers = segment_numbers(self.settings.directory)
        for number in numbers:
            self.retention.disk.path(number).unlink()
        sync_path(self.settings.directory)
        return len(numbers)

    async def start(self) -> None:
        """`lock` the directory and accept writes; existing records appear only with `restore`."""
        self.lock()
        directory = self.settings.directory
        disk = SegmentDirectory(
            directory, is_direct=self.settings.is_direct and supports_direct_io(directory)
        )
        self.retention.disk = disk
        numbers = segment_numbers(directory)
        self.retention.tombstones.remove_orphans(numbers)
        for number in numbers:
            self._add_existing(number)
        self.is_restoring = bool(numbers)
        if numbers:
            dead = await self._threads.run(dead_sequences, disk, self.retention.tombstones, numbers)
            self.retention.dead = dead | {0}  # non-empty, so that drops are recorded during restore
        self._log.next_segment = max(numbers, default=0) + 1
        # Every process writes to a new file, so sequence numbers are unique. A number recurs only
        # if its file is gone and no later file exists to which its records could have moved.
        self._next_sequence = self._log.next_segment << _SEQUENCE_BITS
        self.retention.make_room(0)
        self._queue.start()
        self._compactor.start()

    async def restore(self, offer: Offer) -> None:
        """Pass the records found at startup to `offer`, newest file first.

        `offer` gets blocks of one namespace and returns which it accepts; the rest are dropped. If
        it returns None, the next call rereads the file and offers them again.
        """
        waiting = [one for one in self.catalog.segments.values() if one.pending]
        for segment in sorted(waiting, key=lambda one: -one.number):
            found = await self._threads.run(read_segment, self.retention.disk, segment.number)
            await self._restore(segment, found, offer)
        if not any(one.pending for one in self.catalog.segments.values()):
            self.retention.dead = set()
        self.is_restoring = False

    async def write(
        self, items: Sequence[tuple[ReplicaBlock, Sequence[memoryview]]]
    ) -> list[int | KvorumError]:
        """Write blocks durably, given one view per part; return a handle or an error for each.

        The views must not change until this returns.
        """
        jobs: list[WriteJob] = []
        answers: list[int | KvorumError] = []
        for block, parts in items:
            try:
                jobs.append(self._job(block, parts))
                answers.append(jobs[-1].record.sequence)
            except KvorumError as error:
                answers.append(error)
        outcomes = iter(await self._queue.write(jobs))
        for position, answer in enumerate(answers):
            if isinstance(answer, int):
                outcome = next(outcomes)
                if isinstance(outcome, KvorumError):
                    answers[position] = outcome
        return answers

    async def read(
        self, items: Sequence[tuple[int, ReplicaBlock, Sequence[memoryview]]]
    ) -> list[KvorumError | None]:
        """Read blocks by handle into one view per part; return None or an error for each.

        A record that fails is dropped.
        """
        answers: list[KvorumError | None] = [None] * len(items)
        left = list(enumerate(items))
        for is_last in (False, True):  # retry once if compaction moved a record
            left = await self._read(left, answers, is_last=is_last)
        for (handle, block, _), answer in zip(items, answers, strict=True):
            if answer is None:
                self.counters.read_records += 1
                self.counters.read_bytes += sum(map(sum, block.frame_sizes))
                continue
            if isinstance(answer, ChecksumError):
                self.counters.corrupt_records += 1
            else:
                self.retention.count_error(answer)
            self.drop(handle)
        return answers

    def drop(self, handle: int) -> None:
        """Delete a record, writing its tombstone before returning."""
        self.retention.drop(handle)
        if self.needs_sync and self._sync_task is None:
            loop = asyncio.get_running_loop()
            self._sync_task = loop.create_task(self._sync_soon(), name="cold-tombstones")

    @property
    def needs_sync(self) -> bool:
        """Whether a power loss could resurrect a dropped record."""
        return (
            self.retention.tombstones.dirty or self.retention.unlinked or self._sync_lock.locked()
        )

    async def sync(self) -> None:
        """Wait until all drops so far are durable."""
        async with self._sync_lock:
            paths = self.retention.tombstones.take_dirty()
            if not paths and not self.retention.unlinked:
                return
            self.retention.unlinked = False
            try:
                await self._threads.run(sync_existing, [*paths, self.settings.directory])
            except OSError as error:
                self.retention.count_error(disk_error(error, "sync tombstones"))
                for path in paths:
                    self.retention.remove_segment(int(path.stem, 16))

    async def compact(self) -> int:
        """Compact the sparsest segment if it is sparse enough; return the bytes copied."""
        return await self._compactor.compact()

    async def reclaim(self, in_use: InUse) -> None:
        """See `Compactor.reclaim`."""
        await self._compactor.reclaim(in_use, self._now_ms())

    async def close(self) -> None:
        """Finish queued writes, seal the active file and unlock the directory."""
        await self._compactor.close()
        await self._queue.close()
        if self._sync_task is not None:
            await asyncio.shield(self._sync_task)
        await self.sync()
        await self._log.seal()
        await self._threads.close()
        self.retention.tombstones.close()
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def _add_existing(self, number: int) -> None:
        segment = self.retention.open_segment(number)
        self.retention.writing_to = 0
        segment.closed = segment.pending = True
        with contextlib.suppress(FileNotFoundError):
            status = self.retention.disk.path(number).stat()
            segment.used_ms = status.st_mtime_ns // 1_000_000
            self.catalog.grow(segment, status.st_size)
            self.catalog.grow(segment, self.retention.tombstones.path(number).stat().st_size)

    async def _restore(self, segment: Segment, found: RecoveredSegment, offer: Offer) -> None:
        number = segment.number
        if number not in self.catalog.segments:
            return  # evicted meanwhile
        self.catalog.grow(segment, found.grown_bytes)
        self.counters.torn_bytes += found.torn_bytes
        self.counters.corrupt_records += found.corrupt
        is_complete = True
        for piece in reversed(found.pieces):
            is_complete &= self._offer(segment, piece, offer)
            await asyncio.sleep(0)
            if number not in self.catalog.segments:
                return
        # Not earlier: a partly restored segment could be removed or compacted with its records.
        segment.pending = not is_complete
        self.retention.remove_if_empty(number)

    def _offer(self, segment: Segment, piece: IndexRows, offer: Offer) -> bool:
        """Offer one namespace's records; return False if they must be offered again."""
        dead, catalog = self.retention.dead, self.catalog
        is_new = [one not in dead and one not in catalog for one in piece.rows.handles]
        if not all(is_new):
            piece = piece.selected(is_new)
        handles = piece.rows.handles
        if not handles:
            return True
        catalog.restore(segment, handles, piece.starts, piece.granules)
        answers = offer(piece.rows)
        if answers is None:
            for handle in handles:
                catalog.remove(handle)
            return False
        taken = sum(answers)
        self.counters.restored_records += taken
        self.counters.refused_records += len(answers) - taken
        if taken < len(answers):
            for handle, is_taken in zip(handles, answers, strict=True):
                if not is_taken:
                    self.drop(handle)
        return True

    def _job(self, block: ReplicaBlock, parts: Sequence[memoryview]) -> WriteJob:
        sequence, self._next_sequence = self._next_sequence, self._next_sequence + 1
        record, header = pack_record(block, sequence)
        job = WriteJob(record, header, MemorySource(parts, self._offloader))
        if job.size > self.settings.bytes_max // 4:
            raise TooLargeError(
                f"record of {job.size} bytes is too large for the cold tier",
                field="cold_max",
                limit=f"{self.settings.bytes_max // 4} bytes, a quarter of cold_max",
            )
        return job

    async def _read(
        self,
        request: list[_ReadItem],
        answers: list[KvorumError | None],
        *,
        is_last: bool,
    ) -> list[_ReadItem]:
        """Read the records; return those that moved and need a retry."""
        wanted: list[ReadRequest] = []
        issued: list[_ReadItem] = []
        for position, item in request:
            place = self.catalog.find(item[0])
            if place is None:
                answers[position] = ColdDiskError(
                    f"cold record {item[0]} no longer exists", field="cold_dir"
                )
                continue
            wanted.append(ReadRequest(place, pack_record(item[1], item[0])[0], item[2]))
            issued.append((position, item))
        if not wanted:
            return []
        moved = []
        outcomes = await self._threads.run(
            read_records, self.retention.disk, wanted, self._offloader
        )
        for (position, item), one, outcome in zip(issued, wanted, outcomes, strict=True):
            if isinstance(outcome, OSError):
                answers[position] = disk_error(outcome, "read a record")
                if not is_last and self.catalog.find(item[0]) != one.place:
                    answers[position] = None
                    moved.append((position, item))
            else:
                answers[position] = outcome
        return moved

    async def _sync_soon(self) -> None:
        await asyncio.sleep(_SYNC_DELAY_S)
        self._sync_task = None
        await self.sync()
