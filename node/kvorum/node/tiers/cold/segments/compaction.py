"""Frees space on a drive: evicts its oldest segment files, and compacts the sparse ones.

Both copy the records that stay to the active file. The old file is removed only after the copies
and all tombstones are durable. A crash therefore leaves each record once or twice under one
sequence number, with its tombstones.

A file with pinned records that cannot be copied stays. Its other records are erased in place, which
needs no space.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence
from typing import Final, TypeAlias

from kvorum.core.errors import ChecksumError
from kvorum.core.pacing.rate_limiter import RateLimiter
from kvorum.node.tiers.cold.segments.catalog import Segment
from kvorum.node.tiers.cold.segments.erasure import Eraser
from kvorum.node.tiers.cold.segments.format import pack_record
from kvorum.node.tiers.cold.segments.io import FileSource, RecordLocation, SegmentDirectory
from kvorum.node.tiers.cold.segments.recovery import read_segment
from kvorum.node.tiers.cold.segments.retention import SegmentRetention
from kvorum.node.tiers.cold.segments.threads import IoThreads
from kvorum.node.tiers.cold.segments.writer import WriteJob, WriteQueue
from kvorum.node.tiers.errors import AbandonedError, disk_error
from kvorum.node.tiers.settings import GRANULE_BYTES, SegmentSettings
from kvorum.system.periodic import wait_for_event

InUse: TypeAlias = "Callable[[Sequence[int], int | None], Sequence[int]]"
"""Returns those of some records that were used since a Unix time in ms, the most valuable first.

Without a time, it returns those in use now, which pinned and leased blocks always are.
"""

_BATCH_BYTES: Final = 4 << 20
_PERIOD_S: Final = 0.25
_SPARED_MAX: Final = 64
"""Files that one `reclaim` may spare; after that, the drive is too small for the blocks in use."""
_ERASE_S_MAX: Final = 1.0
_BLOCKED_PAUSE_FACTOR: Final = 20
"""Evictions that find only pins take at most a twentieth of the time."""
_BLOCKED_S_MAX: Final = 10.0


class SparePolicy:
    """Decides which files one `reclaim` spares. Its two limits make the eviction end.

    The first files are spared for any block in use, and further ones only for pinned or leased
    blocks.
    """

    def __init__(self, files: int, in_use: InUse) -> None:
        self._in_use = in_use
        self._spares_left = min(_SPARED_MAX, files)
        self._pinned_spares_left = files

    def should_spare(self, at_risk: Sequence[int]) -> bool:
        """Decide on a file whose eviction would lose these records in use, and count a spare."""
        if not at_risk:
            return False
        if self._spares_left:
            self._spares_left -= 1
            return True
        if self._pinned_spares_left and self._in_use(at_risk, None):
            self._pinned_spares_left -= 1
            return True
        return False


class Compactor:
    """Moves the records of one drive's closed files; one file at a time."""

    def __init__(
        self,
        settings: SegmentSettings,
        retention: SegmentRetention,
        queue: WriteQueue,
        threads: IoThreads,
        eraser: Eraser,
    ) -> None:
        self._settings = settings
        self._retention = retention
        self._queue = queue
        self._threads = threads
        self._moving = asyncio.Lock()
        self._eraser = eraser
        self._is_urgent = False
        self._blocked_until_s: float | None = None
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start background compaction unless it is disabled."""
        if self._settings.compact_bytes_s:
            loop = asyncio.get_running_loop()
            self._task = loop.create_task(self._run(), name="cold-compaction")

    async def close(self) -> None:
        """Stop; a partly compacted segment is kept."""
        self._closing.set()
        self._retention.wake_compactor.set()
        if self._task is not None:
            await asyncio.shield(self._task)

    async def compact(self) -> int:
        """Compact the sparsest segment if it is sparse enough and fits; return the bytes copied."""
        catalog = self._retention.catalog
        segment = catalog.sparsest(self._settings.compact_below)
        if segment is None or self._moving.locked():
            return 0
        space = self._retention.space
        if space.is_reduced and segment.live_granules * GRANULE_BYTES >= space.free_bytes:
            return 0
        async with self._moving:
            copied = await self._move(segment.number, catalog.live(segment))
        self._retention.remove_if_empty(segment.number)
        return copied

    async def reclaim(self, in_use: InUse | None, now_ms: int) -> None:
        """Evict the oldest files until the next writes fit, but keep the blocks that are in use.

        These are the blocks that were used in the newer half of the time that the drive covers.
        A file in which they take more than half is spared, and otherwise they are copied. So a
        block is written at most twice on average. Without `in_use`, it evicts nothing.
        """
        if not self.is_full or time.monotonic() < (self._blocked_until_s or 0.0):
            return
        # An eviction costs a whole file, maybe of a tenant other than the one that is at its quota.
        if self._retention.unerased_bytes >= self._retention.space.segment_bytes // 8:
            await self._eraser.erase(_ERASE_S_MAX)
        self._is_urgent = True
        try:
            async with self._moving:
                await self._compact_until_room()
                if in_use is not None:
                    await self._evict(in_use, now_ms)
        finally:
            self._is_urgent = False

    @property
    def is_blocked(self) -> bool:
        """Whether it is full, and the last eviction has found only pinned records."""
        return self._blocked_until_s is not None and self.is_full

    @property
    def is_full(self) -> bool:
        """Whether too little is free for a round of writes, and for the copies out of one file."""
        return self._free_bytes < 0

    @property
    def room_bytes(self) -> int:
        """What can be written without an eviction; 0 if less than an eviction may have freed."""
        free_bytes = self._free_bytes
        return free_bytes if free_bytes > self._retention.space.limit_bytes // 10 else 0

    @property
    def _free_bytes(self) -> int:
        space = self._retention.space
        spare_bytes = min(2 * space.segment_bytes, space.limit_bytes // 4)
        return space.limit_bytes - spare_bytes - self._retention.catalog.file_bytes

    async def _compact_until_room(self) -> None:
        """Compact the files that are mostly dead records, which were too small to leave holes."""
        catalog = self._retention.catalog
        for segment in list(catalog.closed()):
            if not self.is_full or self._closing.is_set() or self._threads.is_closed:
                return
            live_bytes = segment.live_granules * GRANULE_BYTES
            if segment.pending or segment.number not in catalog.segments:
                continue
            if live_bytes < self._movable_bytes(segment):
                await self._move(segment.number, catalog.live(segment))
                self._retention.remove_if_empty(segment.number)

    async def _evict(self, in_use: InUse, now_ms: int) -> None:
        if self._retention.pins.are_unknown():
            return
        began_s = time.thread_time()
        has_pins = await self._evict_until_room(in_use, now_ms)
        self._blocked_until_s = None
        if has_pins and self.is_full:
            pause_s = min(_BLOCKED_PAUSE_FACTOR * (time.thread_time() - began_s), _BLOCKED_S_MAX)
            self._blocked_until_s = time.monotonic() + pause_s

    async def _evict_until_room(self, in_use: InUse, now_ms: int) -> bool:
        """Return whether a file has stayed for its pins."""
        retention, catalog = self._retention, self._retention.catalog
        stayed: set[int] = set()
        oldest = catalog.least_valuable()
        since_ms = (min(one.used_ms for one in catalog.closed()) + now_ms) // 2 if oldest else 0
        spares = SparePolicy(len(catalog.segments), in_use)
        while self.is_full and (victim := catalog.least_valuable(stayed)) is not None:
            live = catalog.live(victim)
            wanted = in_use(live, since_ms)
            kept = self._movable(victim, wanted)
            if spares.should_spare(wanted[len(kept) :]):
                newest_ms = max(one.used_ms for one in catalog.segments.values())
                victim.used_ms = newest_ms + 1
                await asyncio.sleep(0)
                continue
            if kept and set(kept).issuperset(retention.pins.among(live)):
                await self._move(victim.number, kept)
            if self._closing.is_set():
                break
            if retention.has_pins(victim):  # too many, or their copy has failed, or they are new
                stayed.add(victim.number)
                retention.displace_unpinned(victim)
                await self._eraser.erase(_ERASE_S_MAX)
            else:
                retention.remove_segment(victim.number, is_displaced=True)
            await asyncio.sleep(0)
        return bool(stayed)

    def _movable_bytes(self, segment: Segment) -> int:
        """Return how much of a file may be copied: half, if the file system has that much free."""
        space = self._retention.space
        if not space.is_reduced:
            return segment.file_bytes // 2
        free_bytes = space.limit_bytes + space.reserve_bytes - self._retention.catalog.file_bytes
        return min(segment.file_bytes // 2, free_bytes, space.limit_bytes)

    def _movable(self, segment: Segment, sequences: Sequence[int]) -> Sequence[int]:
        """Return the leading records that fit in `_movable_bytes`."""
        left = self._movable_bytes(segment) // GRANULE_BYTES
        for count, place in enumerate(map(self._retention.catalog.find, sequences)):
            left -= 0 if place is None else place.granules
            if left < 0:
                return sequences[:count]
        return sequences

    async def _run(self) -> None:
        wake = self._retention.wake_compactor
        while not self._closing.is_set() and not self._threads.is_closed:
            wake.clear()
            if self._retention.catalog.sparsest(self._settings.compact_below) is None:
                await wake.wait()
            else:
                await self.compact()
            await wait_for_event(self._closing, _PERIOD_S)

    async def _move(self, number: int, sequences: Collection[int]) -> int:
        """Copy records of a closed file, and make the tombstones durable; return the bytes."""
        self._retention.compacting = number
        try:
            copied = await self._copy_all(number, set(sequences))
            await self._retention.removals.sync()
        except AbandonedError:
            return 0
        finally:
            self._retention.compacting = 0
        return copied

    async def _copy_all(self, number: int, sequences: set[int]) -> int:
        jobs, error = await self._threads.run(_jobs, self._retention.disk, number, sequences)
        unreadable = sequences - {job.record.sequence for job in jobs}
        if error is not None:  # which says nothing about the records themselves
            self._retention.count_error(disk_error(error, "read a segment"))
            unreadable.difference_update(self._retention.pinned(list(unreadable)))
        for sequence in unreadable:
            self._retention.drop_unreadable(sequence)
        limiter = RateLimiter(self._settings.compact_bytes_s)
        copied, batch, size = 0, list[WriteJob](), 0
        for job in jobs:
            batch.append(job)
            size += job.size
            if size >= _BATCH_BYTES or job is jobs[-1]:
                if self._closing.is_set() or self._threads.is_closed:
                    break
                await self._copy(batch)
                copied += size
                if self._settings.compact_bytes_s and not self._is_urgent:
                    await asyncio.sleep(limiter.reserve(size, time.monotonic()))
                batch, size = [], 0
        return copied

    async def _copy(self, jobs: Sequence[WriteJob]) -> None:
        for job, outcome in zip(jobs, await self._queue.write(jobs), strict=True):
            if isinstance(outcome, ChecksumError):
                self._retention.drop_unreadable(job.record.sequence)


def _jobs(
    disk: SegmentDirectory, number: int, live: set[int]
) -> tuple[list[WriteJob], OSError | None]:
    jobs, found = [], read_segment(disk, number)
    for starts, _, rows in found.pieces:
        for position, sequence in enumerate(rows.handles):
            if sequence in live:
                record, header = pack_record(rows.block(position), sequence, rows.recoded[position])
                place = RecordLocation(number, starts[position], record.granules)
                jobs.append(WriteJob(record, header, FileSource(disk, place)))
    return jobs, found.error
