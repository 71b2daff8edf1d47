"""The cold tier's write path: `WriteQueue` batches, `SegmentLog` rotates, `ActiveFile` writes.

A second thread verifies a batch while the first writes it, so the drive waits for no checksum. A
corrupt record is then deleted like any other. If a crash comes first, reading it fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from kvorum.core.errors import KvorumError, OverloadedError, UnavailableError
from kvorum.core.structures.columns import flattened
from kvorum.node.runtime.storage.group_commit import GroupCommit
from kvorum.node.tiers.cold.segments.format import Record
from kvorum.node.tiers.cold.segments.io import (
    SCRATCH_BYTES,
    AlignedWriter,
    FileSource,
    PayloadSource,
    RecordLocation,
    SegmentDirectory,
)
from kvorum.node.tiers.cold.segments.recovery import write_footer
from kvorum.node.tiers.cold.segments.retention import SegmentRetention
from kvorum.node.tiers.cold.segments.threads import IoThreads, report_progress
from kvorum.node.tiers.errors import ColdSpaceError, ColdStoreError, disk_error
from kvorum.node.tiers.parts import check_parts
from kvorum.node.tiers.settings import GRANULE_BYTES, WRITE_BYTES, SegmentSettings

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_FOOTER_SPARE = 3 * GRANULE_BYTES
Outcomes = list["RecordLocation | KvorumError"]


class WriteJob(NamedTuple):
    """A record to write, with its packed header and payload source."""

    record: Record
    header: bytes
    source: PayloadSource

    @property
    def size(self) -> int:
        """Bytes of the record and of its index entry."""
        return self.record.granules * GRANULE_BYTES + len(self.header) + 4


class ActiveFile:
    """The segment file being appended to; its methods block and run one at a time.

    Attributes:
        end: length of its durable records.
        index_bytes: size of its future index.
        counted: bytes already charged to the quota.
    """

    def __init__(self, disk: SegmentDirectory, number: int) -> None:
        self.number = number
        self.end = 0
        self.index_bytes = 0
        self.counted = 0
        self._disk = disk
        disk.create(number)
        self._scratch = memoryview(mmap.mmap(-1, SCRATCH_BYTES))
        self._headers: list[tuple[int, bytes]] = []

    def append(self, jobs: Sequence[WriteJob]) -> list[RecordLocation | KvorumError]:
        """Write and sync records; return each one's location or error.

        Raises:
            OSError: the write failed; the file must be truncated to `end`.
        """
        with self._disk.writing(self.number) as fd:
            writer = AlignedWriter(fd, self.end, self._scratch)
            placed = []
            for job in jobs:
                if writer.buffered_bytes + job.size > WRITE_BYTES and writer.buffered_bytes:
                    writer.flush()
                    if not self._disk.is_direct:  # limits the page cache and the last sync's time
                        self._disk.sync(fd)
                placed.append(self._write(job, writer))
            writer.flush()
            self._disk.sync(fd)
        for job, place in zip(jobs, placed, strict=True):
            if isinstance(place, RecordLocation):
                self._headers.append((place.granule, job.header))
                self.index_bytes += len(job.header) + 4
        self.end = writer.offset
        return placed

    def seal(self) -> int:
        """Write the index and return the file's length.

        Raises:
            OSError: the write failed; the file will be scanned at startup.
        """
        with self._disk.writing(self.number) as fd:
            return write_footer(self._disk, fd, self.end, self._headers)

    def _write(self, job: WriteJob, writer: AlignedWriter) -> RecordLocation | KvorumError:
        report_progress()
        start = writer.offset
        try:
            writer.put(memoryview(job.header))
            if not job.record.is_inline:
                writer.pad()
            job.source.feed(job.record, writer)
            writer.pad()
        except KvorumError as error:
            writer.rewind(start)
            return error
        return RecordLocation(self.number, start // GRANULE_BYTES, job.record.granules)


def _verify(jobs: Sequence[WriteJob], offloader: Offloader | None) -> dict[int, KvorumError]:
    """Return the error of each corrupt job, by its position."""
    report_progress()
    unverified = [job for job in jobs if job.source.unverified]
    parts = flattened(job.source.unverified for job in unverified)
    try:
        check_parts(parts, flattened(job.record.frames for job in unverified), offloader)
    except KvorumError as error:
        if len(jobs) == 1:
            return {0: error}
        each = [_verify([job], offloader) for job in jobs]
        return {at: mismatch[0] for at, mismatch in enumerate(each) if mismatch}
    return {}


class SegmentLog:
    """Appends batches to the active segment, rotating files and enforcing the quota."""

    def __init__(
        self,
        settings: SegmentSettings,
        retention: SegmentRetention,
        threads: IoThreads,
        offloader: Offloader | None = None,
    ) -> None:
        self.next_segment = 1
        self._offloader = offloader
        self._settings = settings
        self._retention = retention
        self._threads = threads
        self._active: ActiveFile | None = None
        self._writing = asyncio.Lock()

    async def append(self, jobs: Sequence[WriteJob]) -> list[RecordLocation | KvorumError]:
        """Write one batch and return a location or error per job; never raises."""
        async with self._writing:
            return await self._append(jobs)

    async def seal(self) -> None:
        """Write the active file's index and close it."""
        async with self._writing:
            await self._seal()

    async def _append(self, jobs: Sequence[WriteJob]) -> list[RecordLocation | KvorumError]:
        try:
            active = await self._ready(sum(job.size for job in jobs))
            outcomes, mismatches = await self._write_and_verify(active, jobs)
        except OSError as error:
            return await self._fail(jobs, error)
        except ColdStoreError as error:
            self._retention.count_error(error)
            return [error] * len(jobs)
        segment = self._retention.catalog.segments[active.number]
        self._retention.catalog.grow(segment, active.end - active.counted)
        self._retention.counters.device_bytes += active.end - active.counted
        active.counted = active.end
        for at, (job, outcome) in enumerate(zip(jobs, outcomes, strict=True)):
            if not isinstance(outcome, RecordLocation):
                continue
            if at in mismatches:
                self._retention.discard(job.record.sequence, outcome)
                outcomes[at] = mismatches[at]
            else:
                self._place(job, outcome)
        if self._retention.active_lost:
            self._abandon()
        return outcomes

    async def _write_and_verify(
        self, active: ActiveFile, jobs: Sequence[WriteJob]
    ) -> tuple[Outcomes, dict[int, KvorumError]]:
        """Return the results of `ActiveFile.append` and `_verify`, once both have ended."""
        verifying = self._threads.submit(_verify, jobs, self._offloader)
        try:
            outcomes = await self._threads.run(active.append, jobs)
        except OSError:
            with contextlib.suppress(OSError):  # the write's error says more
                await verifying
            raise
        return outcomes, await verifying

    async def _seal(self) -> None:
        active, self._active = self._active, None
        if active is None:
            return
        segment = self._retention.catalog.segments[active.number]
        try:
            length = await self._threads.run(active.seal)
            self._retention.catalog.grow(segment, length - active.end)
        except OSError as error:
            self._retention.count_error(disk_error(error, "close a segment"))
        self._retention.close_segment(segment)

    def _place(self, job: WriteJob, place: RecordLocation) -> None:
        sequence, counters = job.record.sequence, self._retention.counters
        if not isinstance(job.source, FileSource):
            counters.written_records += 1
            counters.written_bytes += sum(job.record.part_bytes)
        elif (previous := self._retention.catalog.find(sequence)) is not None:
            self._retention.erase(previous)  # in case the rest of its file is not moved
            counters.compacted_records += 1
        else:  # dropped during compaction
            self._retention.discard(sequence, place)
            return
        self._retention.catalog.place(sequence, place)

    async def _ready(self, size: int) -> ActiveFile:
        """Return a file with room for `size` bytes, within the quota."""
        if self._retention.active_lost:
            self._abandon()
        active, settings, space = self._active, self._settings, self._retention.space
        if active is not None and active.end:
            is_full = active.end + size > space.segment_bytes
            if is_full or active.index_bytes >= settings.index_bytes_max:
                await self._seal()
        index_bytes = self._active.index_bytes if self._active else 0
        needed_bytes = size + index_bytes + _FOOTER_SPARE
        self._retention.make_room(needed_bytes)
        if self._retention.used_bytes + needed_bytes > space.limit_bytes:
            await self._retention.removals.sync()
        if self._active is None:
            number, self.next_segment = self.next_segment, self.next_segment + 1
            self._active = await self._threads.run(ActiveFile, self._retention.disk, number)
            self._retention.open_segment(number)
        return self._active

    async def _fail(
        self, jobs: Sequence[WriteJob], error: OSError
    ) -> list[RecordLocation | KvorumError]:
        """Fail a batch and abandon the file."""
        retention, active = self._retention, self._active
        typed = disk_error(error, "write a segment")
        retention.count_error(typed)
        if isinstance(typed, ColdSpaceError):
            retention.space.refuse_growth(retention.used_bytes, time.monotonic())
        if active is not None:  # otherwise a start would restore records that get no tombstone
            retention.truncate(active.number, active.end)
        self._abandon()
        await retention.removals.sync()
        return [typed] * len(jobs)

    def _abandon(self) -> None:
        """Close the active file without an index; its durable records stay valid."""
        active, self._active = self._active, None
        if active is not None:
            self._retention.close_segment(self._retention.catalog.segments[active.number])


class WriteQueue:
    """A bounded queue that group-commits records through `append`, which must not raise."""

    def __init__(
        self, settings: SegmentSettings, append: Callable[[Sequence[WriteJob]], Awaitable[Outcomes]]
    ) -> None:
        self._settings = settings
        self._is_open = False
        self._commits = GroupCommit(
            append,
            items_max=settings.batch_records_max,
            bytes_max=settings.batch_bytes_max,
            delay_s=settings.batch_delay_s,
            prompt_bytes=WRITE_BYTES,
        )

    def start(self) -> None:
        """Start accepting writes."""
        self._is_open = True

    async def write(self, jobs: Sequence[WriteJob]) -> Outcomes:
        """Write records durably and return one outcome each.

        Must not be cancelled, and the payloads must not change until it returns.
        """
        pending = [self._submit(job) for job in jobs]
        return [item if isinstance(item, KvorumError) else await item for item in pending]

    async def close(self) -> None:
        """Reject further writes and wait for the queued ones."""
        self._is_open = False
        await self._commits.drain()

    def _submit(self, job: WriteJob) -> asyncio.Future[RecordLocation | KvorumError] | KvorumError:
        if not self._is_open:
            return UnavailableError("cold tier is closed", field="cold_dir")
        pending_bytes = self._commits.pending_bytes
        if self._commits.queued and pending_bytes + job.size > self._settings.queue_bytes_max:
            return OverloadedError(
                f"cold tier write queue is full: {pending_bytes} bytes pending",
                field="tiers.queue_bytes_max",
                limit=f"{self._settings.queue_bytes_max} bytes",
            )
        return self._commits.submit(job, job.size)
