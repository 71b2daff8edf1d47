"""The cold tier on local disk: blocks in segment files, each found again by its handle.

State is the loop's alone; only transfers of bytes run in threads. A handle is the record's
sequence number, and stays the same when compaction moves the record.

    write ─▶ writing (group commit) ─▶ log ─▶ appending      records into the youngest file
                         ▲              └───▶ shelf          tombstones, quota, what goes
                    compaction                  ▲
    read, drop ─────────────────────────────────┘

Compaction: the live records of a sparse segment move to the youngest file, then it goes.

A crash at any point leaves each record once or twice on disk, with the same sequence number, and
every tombstone that concerns it: the old file goes only after its copies and all tombstones are
durable.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError, TooLargeError
from kvorum.node.engine.events import ColdRows, ReplicaBlock
from kvorum.node.storage.files import sync_existing
from kvorum.node.tiers.cold.catalog import Catalog, Segment, SegmentCounters, Shelf
from kvorum.node.tiers.cold.format import IndexRows, describe
from kvorum.node.tiers.cold.io import (
    Disk,
    FileSource,
    MemorySource,
    Place,
    Threads,
    Wanted,
    read_records,
    takes_direct,
)
from kvorum.node.tiers.cold.recovery import Found, dead_sequences, read_segment, segment_numbers
from kvorum.node.tiers.cold.writer import Job, Log, Writing
from kvorum.node.tiers.errors import ColdDiskError, disk_error
from kvorum.node.tiers.settings import SegmentSettings

_BATCH_BYTES = 4 << 20
_PERIOD_S = 0.25
_Asked = tuple[int, tuple[int, ReplicaBlock, Sequence[memoryview]]]
Offer = Callable[[ColdRows], "Sequence[bool] | None"]
_SYNC_DELAY_S: Final = 0.01
_SEQUENCE_BITS: Final = 32


class Compaction:
    """Copies live records, at a limited rate.

    Args:
        settings: from which live share on, and how fast.
        shelf: the files.
        writing: where the copies go.
        threads: where the indexes are read.
        settle: makes all tombstones durable.
    """

    def __init__(
        self,
        settings: SegmentSettings,
        shelf: Shelf,
        writing: Writing,
        threads: Threads,
        settle: Callable[[], Awaitable[None]],
    ) -> None:
        self._settings = settings
        self._shelf = shelf
        self._writing = writing
        self._threads = threads
        self._settle = settle
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Look for sparse segments from now on, unless the settings turn that off."""
        if self._settings.compact_bytes_s:
            loop = asyncio.get_running_loop()
            self._task = loop.create_task(self._run(), name="cold-compaction")

    async def close(self) -> None:
        """End; a segment that is being compacted stays."""
        self._closing.set()
        if self._task is not None:
            await asyncio.shield(self._task)

    async def compact(self) -> int:
        """Compact the sparsest segment if it is sparse enough; return the bytes copied."""
        segment = self._shelf.catalog.sparsest(self._settings.compact_below)
        if segment is None or self._shelf.compacting:
            return 0
        self._shelf.compacting = segment.number
        try:
            copied = await self._copy_live(segment.number)
            await self._settle()
        finally:
            self._shelf.compacting = 0
        self._shelf.remove_if_empty(segment.number)
        return copied

    async def _run(self) -> None:
        while not self._closing.is_set():
            await self.compact()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), _PERIOD_S)

    async def _copy_live(self, number: int) -> int:
        segment = self._shelf.catalog.segments[number]
        live = set(self._shelf.catalog.live(segment))
        jobs = await self._threads.run(_jobs, self._shelf.disk, number, live)
        for sequence in live - {job.record.sequence for job in jobs}:
            self._shelf.counters.corrupt_records += 1
            self._shelf.give_up(sequence)
        copied, batch, size = 0, list[Job](), 0
        for job in jobs:
            batch.append(job)
            size += job.size
            if size >= _BATCH_BYTES or job is jobs[-1]:
                if self._closing.is_set():
                    break
                await self._copy(batch)
                copied += size
                if self._settings.compact_bytes_s:
                    await asyncio.sleep(size / self._settings.compact_bytes_s)
                batch, size = [], 0
        return copied

    async def _copy(self, jobs: Sequence[Job]) -> None:
        for job, outcome in zip(jobs, await self._writing.write(jobs), strict=True):
            if isinstance(outcome, ChecksumError):
                self._shelf.counters.corrupt_records += 1
                self._shelf.give_up(job.record.sequence)


def _jobs(disk: Disk, number: int, live: set[int]) -> list[Job]:
    jobs = []
    for starts, _, rows in read_segment(disk, number).pieces:
        for position, sequence in enumerate(rows.handles):
            if sequence in live:
                record, header = describe(rows.block(position), sequence)
                place = Place(number, starts[position], record.granules)
                jobs.append(Job(record, header, FileSource(disk, place)))
    return jobs


class SegmentStore:
    """Blocks in the segment files of one folder.

    Args:
        settings: bounds.
        now_ms: the time, in milliseconds.
        on_lost: hears of handles whose records went without having been dropped: for room, or
            because the disk lost them.

    Attributes:
        settings: bounds.
        on_lost: see above.
    """

    def __init__(
        self,
        settings: SegmentSettings,
        now_ms: Callable[[], int],
        on_lost: Callable[[Sequence[int]], None],
    ) -> None:
        self.settings = settings
        self.on_lost = on_lost
        self._now_ms = now_ms
        self._threads = Threads(settings.threads)
        self._shelf = Shelf(settings, now_ms, on_lost)
        self._log = Log(settings, self._shelf, self._threads)
        self._writing = Writing(settings, self._log.append)
        self._compaction = Compaction(
            settings, self._shelf, self._writing, self._threads, self.settle
        )
        self._sync_lock = asyncio.Lock()
        self._sync_task: asyncio.Task[None] | None = None
        self._next_sequence = 1
        self._lock_fd = -1

    @property
    def counters(self) -> SegmentCounters:
        """What happened since the start."""
        return self._shelf.counters

    @property
    def catalog(self) -> Catalog:
        """What lies where."""
        return self._shelf.catalog

    @property
    def is_direct(self) -> bool:
        """Whether the page cache is bypassed."""
        return self._shelf.disk.is_direct

    async def start(self) -> None:
        """Claim the folder, and be ready to write. What it holds stays unknown until `restore`.

        Raises:
            InvalidArgumentError: the folder cannot be used, or another process uses it.
        """
        self._claim()
        folder = self.settings.folder
        disk = Disk(folder, is_direct=self.settings.is_direct and takes_direct(folder))
        self._shelf.disk = disk
        numbers = segment_numbers(folder)
        self._shelf.graves.remove_orphans(numbers)
        for number in numbers:
            self._take_stock(number)
        if numbers:
            dead = await self._threads.run(dead_sequences, disk, self._shelf.graves, numbers)
            self._shelf.dead = dead | {0}  # never empty: drops are noted while files are pending
        self._log.next_segment = max(numbers, default=0) + 1
        # Every process that writes makes a file, so no two files share a number. One may come again
        # when its file is gone, and no later file is there that its records could have moved to.
        self._next_sequence = self._log.next_segment << _SEQUENCE_BITS
        self._shelf.make_room(0)
        self._writing.start()
        self._compaction.start()

    async def restore(self, offer: Offer) -> None:
        """Offer the whole blocks of earlier processes, the youngest files first.

        `offer` gets blocks of one namespace and answers which of them it takes; what it refuses
        gets a tombstone. For what it answers None to, it is asked again by the next call; that
        reads the files that hold such blocks once more.
        """
        waiting = [one for one in self.catalog.segments.values() if one.pending]
        for segment in sorted(waiting, key=lambda one: -one.number):
            found = await self._threads.run(read_segment, self._shelf.disk, segment.number)
            await self._restore(segment, found, offer)
        if not any(one.pending for one in self.catalog.segments.values()):
            self._shelf.dead = set()

    async def write(
        self, items: Sequence[tuple[ReplicaBlock, Sequence[memoryview]]]
    ) -> list[int | KvorumError]:
        """Write blocks, each with one view a part; return a handle or an error for each.

        The views must stay as they are until this returns. A handle says that the block is
        durable.
        """
        jobs: list[Job] = []
        answers: list[int | KvorumError] = []
        for block, parts in items:
            try:
                jobs.append(self._job(block, parts))
                answers.append(jobs[-1].record.sequence)
            except KvorumError as error:
                answers.append(error)
        outcomes = iter(await self._writing.write(jobs))
        for position, answer in enumerate(answers):
            if isinstance(answer, int):
                outcome = next(outcomes)
                if isinstance(outcome, KvorumError):
                    answers[position] = outcome
        return answers

    async def read(
        self,
        items: Sequence[tuple[int, ReplicaBlock, Sequence[memoryview]]],
        *,
        is_use: bool = True,
    ) -> list[KvorumError | None]:
        """Read blocks by their handles, each into one view a part; return an error or None each.

        The views may be written to until this returns. A record that is damaged
        (`ChecksumError`), gone or unreadable (`ColdStoreError`) was dropped. What is used lately
        stays longer, and so it matters whether this is a use.
        """
        answers: list[KvorumError | None] = [None] * len(items)
        left = list(enumerate(items))
        for is_last in (False, True):  # compaction may move a record once in between
            left = await self._read(left, answers, is_last=is_last, is_use=is_use)
        for (handle, block, _), answer in zip(items, answers, strict=True):
            if answer is None:
                self.counters.read_records += 1
                self.counters.read_bytes += sum(map(sum, block.frame_sizes))
                continue
            if isinstance(answer, ChecksumError):
                self.counters.corrupt_records += 1
            else:
                self._shelf.count(answer)
            self.drop(handle)
        return answers

    def drop(self, handle: int) -> None:
        """Let a record go for ever: a tombstone is written before this returns."""
        self._shelf.drop(handle)
        if self.is_unsettled and self._sync_task is None:
            loop = asyncio.get_running_loop()
            self._sync_task = loop.create_task(self._settle_soon(), name="cold-tombstones")

    @property
    def is_unsettled(self) -> bool:
        """Whether the loss of power now might bring a record back that was dropped."""
        return self._shelf.graves.dirty or self._shelf.unlinked or self._sync_lock.locked()

    async def settle(self) -> None:
        """Wait until all tombstones so far are durable against the loss of power too."""
        async with self._sync_lock:
            paths = self._shelf.graves.take_dirty()
            if not paths and not self._shelf.unlinked:
                return
            self._shelf.unlinked = False
            try:
                await self._threads.run(sync_existing, [*paths, self.settings.folder])
            except OSError as error:
                self._shelf.count(disk_error(error, "sync tombstones"))
                for path in paths:
                    self._shelf.lose(int(path.stem, 16))

    async def compact(self) -> int:
        """Compact the sparsest segment if it is sparse enough; return the bytes copied."""
        return await self._compaction.compact()

    async def close(self) -> None:
        """Write what is queued, close the file that is being written, and let the folder go."""
        await self._compaction.close()
        await self._writing.close()
        if self._sync_task is not None:
            await asyncio.shield(self._sync_task)
        await self.settle()
        await self._log.seal()
        await self._threads.close()
        self._shelf.graves.close()
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def _claim(self) -> None:
        folder = self.settings.folder
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock_fd = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise InvalidArgumentError(
                f"the folder cannot be used: {error.strerror}",
                field="cold_dir",
                limit="a folder that this process may write and no other uses",
            ) from error

    def _take_stock(self, number: int) -> None:
        segment = self._shelf.open_segment(number)
        self._shelf.writing_to = 0
        segment.closed = segment.pending = True
        with contextlib.suppress(FileNotFoundError):
            status = self._shelf.disk.path(number).stat()
            segment.used_ms = status.st_mtime_ns // 1_000_000
            self.catalog.grow(segment, status.st_size)
            self.catalog.grow(segment, self._shelf.graves.path(number).stat().st_size)

    async def _restore(self, segment: Segment, found: Found, offer: Offer) -> None:
        number = segment.number
        if number not in self.catalog.segments:
            return  # it had to make room meanwhile
        self.catalog.grow(segment, found.grown_bytes)
        self.counters.torn_bytes += found.torn_bytes
        self.counters.corrupt_records += found.corrupt
        segment.pending = False
        for piece in reversed(found.pieces):
            self._offer(segment, piece, offer)
            await asyncio.sleep(0)
            if number not in self.catalog.segments:
                return
        self._shelf.remove_if_empty(number)

    def _offer(self, segment: Segment, piece: IndexRows, offer: Offer) -> None:
        dead, catalog = self._shelf.dead, self.catalog
        is_new = [one not in dead and one not in catalog for one in piece.rows.handles]
        if not all(is_new):
            piece = piece.selected(is_new)
        handles = piece.rows.handles
        if not handles:
            return
        catalog.restore(segment, handles, piece.starts, piece.granules)
        answers = offer(piece.rows)
        if answers is None:
            segment.pending = True
            for handle in handles:
                catalog.remove(handle)
            return
        taken = sum(answers)
        self.counters.restored_records += taken
        self.counters.refused_records += len(answers) - taken
        if taken < len(answers):
            for handle, is_taken in zip(handles, answers, strict=True):
                if not is_taken:
                    self.drop(handle)

    def _job(self, block: ReplicaBlock, parts: Sequence[memoryview]) -> Job:
        sequence, self._next_sequence = self._next_sequence, self._next_sequence + 1
        record, header = describe(block, sequence)
        job = Job(record, header, MemorySource(parts))
        if job.size > self.settings.bytes_max // 4:
            raise TooLargeError(
                f"a record has {job.size} bytes", field="cold_max", limit="a quarter of it"
            )
        return job

    async def _read(
        self,
        asked: list[_Asked],
        answers: list[KvorumError | None],
        *,
        is_last: bool,
        is_use: bool,
    ) -> list[_Asked]:
        """Read what can be read; return what may lie elsewhere by now."""
        wanted: list[Wanted] = []
        going: list[_Asked] = []
        for position, item in asked:
            place = self.catalog.find(item[0])
            if place is None:
                answers[position] = ColdDiskError("the block is gone", field="cold_dir")
                continue
            if is_use:
                self.catalog.segments[place.segment].used_ms = self._now_ms()
            wanted.append(Wanted(place, describe(item[1], item[0])[0], item[2]))
            going.append((position, item))
        if not wanted:
            return []
        moved = []
        outcomes = await self._threads.run(read_records, self._shelf.disk, wanted)
        for (position, item), one, outcome in zip(going, wanted, outcomes, strict=True):
            if isinstance(outcome, OSError):
                answers[position] = disk_error(outcome, "read a record")
                if not is_last and self.catalog.find(item[0]) != one.place:
                    answers[position] = None
                    moved.append((position, item))
            else:
                answers[position] = outcome
        return moved

    async def _settle_soon(self) -> None:
        await asyncio.sleep(_SYNC_DELAY_S)
        self._sync_task = None
        await self.settle()
