"""The cold tier's log-structured block store on one drive.

State belongs to the event loop; every file operation runs in the threads. Here, a block's *handle*
is its record's sequence number, which does not change when compaction moves the record.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

from kvorum.core.errors import ChecksumError, KvorumError, TooLargeError
from kvorum.node.engine.events.base import ReplicaBlock
from kvorum.node.engine.events.tiers import ColdRows
from kvorum.node.tiers.cold.segments.catalog import Catalog, Segment, SegmentCounters
from kvorum.node.tiers.cold.segments.compaction import Compactor, InUse
from kvorum.node.tiers.cold.segments.erasure import Eraser
from kvorum.node.tiers.cold.segments.format import IndexRows, pack_record
from kvorum.node.tiers.cold.segments.io import (
    DecodingSource,
    MemorySource,
    RecordLocation,
    SegmentDirectory,
    supports_direct_io,
)
from kvorum.node.tiers.cold.segments.reader import ReadRequest, read_records
from kvorum.node.tiers.cold.segments.recovery import (
    ExistingSegment,
    RecoveredSegment,
    existing_segments,
    read_segment,
)
from kvorum.node.tiers.cold.segments.retention import LossListener, SegmentRetention
from kvorum.node.tiers.cold.segments.space import SpaceLimit
from kvorum.node.tiers.cold.segments.threads import IoThreads
from kvorum.node.tiers.cold.segments.writer import SegmentLog, WriteJob, WriteQueue
from kvorum.node.tiers.errors import (
    ColdDiskError,
    ColdSpaceError,
    DriveUnavailableError,
    disk_error,
)
from kvorum.node.tiers.settings import SegmentSettings

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_ReadItem = tuple[int, tuple[int, ReplicaBlock, Sequence[memoryview]]]
WriteItem: TypeAlias = (
    "tuple[ReplicaBlock, Sequence[memoryview] | DecodingSource] "
    "| tuple[ReplicaBlock, Sequence[memoryview], tuple[int, ...]]"
)
"""A block, a view of each part, and `Record.recoded` if those are compressed."""
Offer = Callable[[ColdRows], Sequence[bool]]
_SEQUENCE_BITS: Final = 32


class SegmentStore:
    """Stores blocks in the segment files of one directory, which its caller has locked.

    `offloader` verifies the records that are written and read.

    Attributes:
        is_restoring: whether files from before the restart wait for `restore`.
    """

    def __init__(
        self,
        settings: SegmentSettings,
        now_ms: Callable[[], int],
        listener: LossListener,
        threads: IoThreads,
        offloader: Offloader | None = None,
    ) -> None:
        self.settings = settings
        self._offloader = offloader
        self._now_ms = now_ms
        self._threads = threads
        self.retention = SegmentRetention(settings, now_ms, listener, threads)
        self.eraser = Eraser(self.retention, threads)
        self._log = SegmentLog(settings, self.retention, self._threads, offloader)
        self._queue = WriteQueue(settings, self._log.append)
        self._compactor = Compactor(settings, self.retention, self._queue, threads, self.eraser)
        self._erased: dict[int, set[int]] = {}
        self._next_sequence = 1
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
    def disk(self) -> SegmentDirectory:
        """The files; use them only in the threads."""
        return self.retention.disk

    @property
    def space(self) -> SpaceLimit:
        """How large the files may grow."""
        return self.retention.space

    @property
    def block_bytes_max(self) -> int:
        """Size of the largest block that surely fits, with its header and padding."""
        return self.space.limit_bytes // 5

    @property
    def is_full(self) -> bool:
        """See `Compactor.is_full`."""
        return self._compactor.is_full

    @property
    def is_blocked(self) -> bool:
        """See `Compactor.is_blocked`."""
        return self._compactor.is_blocked

    @property
    def room_bytes(self) -> int:
        """See `Compactor.room_bytes`."""
        return self._compactor.room_bytes

    async def start(self) -> None:
        """Accept writes; existing records appear only with `restore`. May raise `OSError`."""
        if self.settings.is_direct:
            self.disk.is_direct = await self._threads.run(supports_direct_io, self.disk.directory)
        existing = await self._threads.run(existing_segments, self.disk)
        if existing:
            self.is_restoring = True
            self.retention.dead = {0}  # non-empty, so that drops are recorded during restore
        for found in existing:
            self._add_existing(found)
        self._log.next_segment = max((found.number for found in existing), default=0) + 1
        # Every process writes to a new file, so sequence numbers are unique. A number recurs only
        # if its file is gone and no later file exists to which its records could have moved.
        self._next_sequence = self._log.next_segment << _SEQUENCE_BITS
        with contextlib.suppress(ColdSpaceError):  # the files may have pins
            self.retention.make_room(0)
        await self.sync()
        await self.measure()
        self._queue.start()
        self._compactor.start()
        self.eraser.start()

    async def measure(self) -> None:
        """Fit `space` to the file system's free space. May raise `OSError`."""
        before_bytes = self.retention.used_bytes
        size_bytes, free_bytes = await self._threads.run(self.disk.measure)
        used_bytes = max(before_bytes, self.retention.used_bytes)
        self.space.update(size_bytes, free_bytes, used_bytes, time.monotonic())

    async def restore(self, offer: Offer) -> None:
        """Pass the records found at startup to `offer`, newest file first.

        `offer` gets blocks of one namespace and returns which it accepts; the rest are dropped.

        Raises:
            AbandonedError: the drive has failed.
        """
        waiting = [one for one in self.catalog.segments.values() if one.pending]
        for segment in sorted(waiting, key=lambda one: -one.number):
            found = await self._threads.run(read_segment, self.retention.disk, segment.number)
            await self._restore(segment, found, offer)
        self.retention.dead = set()
        self._erased.clear()
        self.is_restoring = False

    async def write(self, items: Sequence[WriteItem]) -> list[int | KvorumError]:
        """Write blocks durably; return a handle or an error for each.

        The views must not change until this returns.
        """
        jobs: list[WriteJob] = []
        answers: list[int | KvorumError] = []
        for item in items:
            try:
                jobs.append(self._job(*item))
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

        A record that fails is dropped, unless the error is `DriveUnavailableError`.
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
            if handle not in self.catalog or isinstance(answer, DriveUnavailableError):
                continue
            if isinstance(answer, ChecksumError):
                self.counters.corrupt_records += 1
            else:
                self.retention.count_error(answer)
            self.drop(handle)
        return answers

    def drop(self, handle: int) -> None:
        """Delete a record. It stays deleted across a restart once `sync` has returned."""
        self.retention.drop(handle)

    async def sync(self) -> None:
        """Wait until all drops so far are durable, or the drive has failed."""
        await self.retention.removals.sync()

    async def compact(self) -> int:
        """Compact the sparsest segment if it is sparse enough; return the bytes copied."""
        return await self._compactor.compact()

    async def reclaim(self, in_use: InUse | None) -> None:
        """Free the space of dead records, and then evict; see `Compactor.reclaim`."""
        await self._compactor.reclaim(in_use, self._now_ms())
        if self.is_full:  # the limit has fallen below the active file
            await self._log.seal()

    async def close(self) -> None:
        """Finish queued writes and drops, and seal the active file."""
        await self._compactor.close()
        await self.eraser.close()
        await self._queue.close()
        await self._log.seal()
        await self.retention.removals.close()

    def _add_existing(self, found: ExistingSegment) -> None:
        segment = self.catalog.open(found.number, found.modified_ms)
        segment.closed = segment.pending = True
        self.catalog.grow(segment, found.length_bytes)
        self.catalog.set_holes(segment, found.hole_bytes)
        self.retention.dead.update(found.dead)
        self._erased[found.number] = found.erased
        if found.is_lost:
            self.retention.remove_segment(found.number)

    async def _restore(self, segment: Segment, found: RecoveredSegment, offer: Offer) -> None:
        number = segment.number
        if number not in self.catalog.segments:
            return  # evicted meanwhile
        self.catalog.grow(segment, found.grown_bytes)
        self.counters.torn_bytes += found.torn_bytes
        self.counters.corrupt_records += len(set(found.corrupt) - self.retention.dead)
        if found.error is not None:
            self.retention.count_error(disk_error(found.error, "read a segment"))
        for piece in reversed(found.pieces):
            self._offer(segment, piece, offer)
            await asyncio.sleep(0)
            if number not in self.catalog.segments:
                return
        # Not earlier: a partly restored segment could be removed or compacted with its records.
        segment.pending = False
        self.retention.wake_compactor.set()
        self.retention.remove_if_empty(number)

    def _offer(self, segment: Segment, piece: IndexRows, offer: Offer) -> None:
        """Offer one namespace's records, and drop those that are refused."""
        dead, catalog = self.retention.dead, self.catalog
        is_new = [one not in dead and one not in catalog for one in piece.rows.handles]
        if not all(is_new):
            self._erase_leftovers(segment.number, piece.selected([not new for new in is_new]))
            piece = piece.selected(is_new)
        handles = piece.rows.handles
        if not handles:
            return
        catalog.restore(segment, handles, piece.starts, piece.granules)
        answers = offer(piece.rows)
        taken = sum(answers)
        self.counters.restored_records += taken
        self.counters.refused_records += len(answers) - taken
        if taken < len(answers):
            for handle, is_taken in zip(handles, answers, strict=True):
                if not is_taken:
                    self.drop(handle)

    def _erase_leftovers(self, number: int, piece: IndexRows) -> None:
        """Queue the dead records and older copies that the previous process has not erased."""
        records = zip(piece.rows.handles, piece.starts, piece.granules, strict=True)
        for handle, start, granules in records:
            place = RecordLocation(number, start, granules)
            if handle not in self._erased[number]:
                self.retention.erase(place)

    def _job(
        self,
        block: ReplicaBlock,
        parts: Sequence[memoryview] | DecodingSource,
        recoded: tuple[int, ...] = (),
    ) -> WriteJob:
        sequence, self._next_sequence = self._next_sequence, self._next_sequence + 1
        record, header = pack_record(block, sequence, recoded)
        if isinstance(parts, DecodingSource):
            job = WriteJob(record, header, parts)
        else:
            job = WriteJob(record, header, MemorySource(parts))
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
            handle, block, targets = item
            record, header = pack_record(block, handle)
            wanted.append(ReadRequest(place, record, targets, header))
            issued.append((position, item))
        if not wanted:
            return []
        moved = []
        try:
            outcomes = await self._threads.run(
                read_records, self.disk, wanted, self._offloader, is_read=True
            )
        except OSError as error:
            for position, _ in issued:
                answers[position] = disk_error(error, "read a record")
            return []
        for (position, item), one, outcome in zip(issued, wanted, outcomes, strict=True):
            # The old place of a record that was moved or dropped may be erased or unlinked.
            if outcome is not None and not is_last and self.catalog.find(item[0]) != one.place:
                moved.append((position, item))
            elif isinstance(outcome, OSError):
                answers[position] = disk_error(outcome, "read a record")
            else:
                answers[position] = outcome
        return moved
