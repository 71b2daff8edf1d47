"""Makes drops durable in a drive's threads: appends tombstones and unlinks segment files.

Each segment has one tombstone file, which is removed together with it. Tombstones take their space
from the drive's ballast if need be. A change that fails all the same costs its segment or its
drive, or else is repeated until it succeeds.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from kvorum.core.errors import ChecksumError
from kvorum.node.runtime.storage.record_log import CRC_BYTES, RecordLog, read_log
from kvorum.node.tiers.cold.segments.io import SegmentDirectory
from kvorum.node.tiers.cold.segments.threads import IoThreads, report_progress
from kvorum.system.files import sync_path

_TOMBSTONE: Final = struct.Struct("<QI")  # sequence number, low 32 bits of the segment number
TOMBSTONE_BYTES: Final = _TOMBSTONE.size + CRC_BYTES
ERASED: Final = 0
"""No record has this sequence number. Its tombstone says that the preceding ones are erased."""
_SEGMENT_MASK: Final = 0xFFFF_FFFF
_REST_S: Final = 0.002
"""Pause between batches, which bounds the syncs per second."""
_RETRY_S: Final = 0.25


@dataclass(slots=True)
class _Batch:
    """Changes that become durable together.

    Attributes:
        done: whether they are durable, or the drive has failed. If not, the next batch has them.
        tombstones: sequence numbers by segment.
        lengths: where segments are truncated.
        unlinks: file sizes by segment.
    """

    since_s: float
    done: asyncio.Future[bool]
    tombstones: dict[int, list[int]] = field(default_factory=dict)
    lengths: dict[int, int] = field(default_factory=dict)
    unlinks: dict[int, int] = field(default_factory=dict)


class Fallbacks(Protocol):
    """Gives up more than the dropped records after an error. Each returns whether it has."""

    def give_up_segment(self, number: int, error: OSError) -> bool:
        """Remove a segment that could not be changed."""

    def give_up_drive(self, error: OSError) -> bool:
        """Take the drive out of use, because dropped records may remain on it."""


class Removals:
    """Commits one batch at a time, and collects the next one meanwhile.

    Attributes:
        unlinking_bytes: size of the files that wait to be unlinked.
    """

    def __init__(self, disk: SegmentDirectory, threads: IoThreads, fallbacks: Fallbacks) -> None:
        self.unlinking_bytes = 0
        self._disk = disk
        self._threads = threads
        self._fallbacks = fallbacks
        self._is_closing = False
        self._running: _Batch | None = None
        self._next: _Batch | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def pending(self) -> asyncio.Future[bool] | None:
        """The `_Batch.done` of the queued changes; None if there are none."""
        last = self._next or self._running
        return None if last is None else last.done

    @property
    def lag_s(self) -> float:
        """Age of the oldest change that is not durable."""
        first = self._running or self._next
        return 0.0 if first is None else time.monotonic() - first.since_s

    def append_tombstone(self, number: int, sequence: int) -> None:
        """Queue a tombstone."""
        self._open_batch().tombstones.setdefault(number, []).append(sequence)

    def truncate(self, number: int, length_bytes: int) -> None:
        """Queue the removal of what a failed write has left in a segment."""
        self._open_batch().lengths[number] = length_bytes

    def unlink(self, number: int, size_bytes: int) -> None:
        """Queue the removal of a segment, which must get no tombstone afterwards."""
        batch = self._open_batch()
        batch.tombstones.pop(number, None)
        batch.lengths.pop(number, None)
        if number not in batch.unlinks:
            batch.unlinks[number] = size_bytes
            self.unlinking_bytes += size_bytes

    async def sync(self) -> None:
        """Wait for `pending`."""
        if (pending := self.pending) is not None:
            await asyncio.shield(pending)

    async def close(self) -> None:
        """Wait until no change is left, except those that have just failed."""
        self._is_closing = True
        if self._task is not None:
            await asyncio.shield(self._task)

    def _open_batch(self) -> _Batch:
        if self._next is None:
            loop = asyncio.get_running_loop()
            self._next = _Batch(time.monotonic(), loop.create_future())
            if self._task is None:
                self._task = loop.create_task(self._run(), name="cold-removals")
        return self._next

    async def _run(self) -> None:
        while (batch := self._next) is not None:
            self._running = batch
            self._next = None
            unlinked_bytes = sum(batch.unlinks.values())
            is_done = await self._apply(batch)
            self.unlinking_bytes -= unlinked_bytes
            self._running = None
            if not is_done and not self._is_closing:
                self._repeat(batch)
            batch.done.set_result(is_done)
            await asyncio.sleep(_REST_S if is_done else _RETRY_S)
        self._task = None

    async def _apply(self, batch: _Batch) -> bool:
        """Return the result for `batch.done`, and leave in `batch` what has to be repeated."""
        try:
            failures = await self._threads.run(_commit, self._disk, batch)
            removed = _Batch(batch.since_s, batch.done)
            for number, error in failures.items():
                if self._fallbacks.give_up_segment(number, error):
                    removed.unlinks[number] = 0
                    batch.tombstones.pop(number, None)
                    batch.lengths.pop(number, None)
            if removed.unlinks:  # now, because the callers of `sync` do not wait for the next batch
                await self._threads.run(_commit, self._disk, removed)
        except OSError as error:
            return self._fallbacks.give_up_drive(error)
        return not (batch.tombstones or batch.lengths)

    def _repeat(self, failed: _Batch) -> None:
        """Put the rest of a batch before the changes that were queued meanwhile."""
        batch = self._open_batch()
        batch.since_s = failed.since_s
        for number, sequences in failed.tombstones.items():
            batch.tombstones[number] = sequences + batch.tombstones.get(number, [])
        batch.lengths.update(failed.lengths)
        for number, size_bytes in (failed.unlinks | batch.unlinks).items():
            self.unlink(number, size_bytes)


def _commit(disk: SegmentDirectory, batch: _Batch) -> dict[int, OSError]:
    """Apply a batch durably and empty it, except for the returned segments, which have failed."""
    disk.check_present()
    for number in list(batch.unlinks):  # first, because tombstones may need the space
        disk.unlink(number)
        del batch.unlinks[number]
    failures: dict[int, OSError] = {}
    for number in [*batch.lengths, *batch.tombstones]:
        try:
            if number in batch.lengths:
                disk.truncate(number, batch.lengths[number])
                del batch.lengths[number]
            if number in batch.tombstones:
                _append(disk, number, batch.tombstones[number])
                del batch.tombstones[number]
        except OSError as error:
            failures[number] = error
    sync_path(disk.directory)
    return failures


def _append(disk: SegmentDirectory, number: int, sequences: Sequence[int]) -> None:
    path = disk.tombstone_path(number)
    with contextlib.closing(RecordLog(path, _TOMBSTONE, disk.ballast)) as log:
        log.commit(*[(sequence, number & _SEGMENT_MASK) for sequence in sequences])
    report_progress()


def read_tombstones(disk: SegmentDirectory, number: int) -> list[int]:
    """Return the sequence numbers in a segment's tombstone file, in order.

    Raises:
        ChecksumError: a tombstone is corrupt, so any record may be dead.
        OSError: the file cannot be read.
    """
    try:
        records = list(read_log(disk.tombstone_path(number), _TOMBSTONE))
    except FileNotFoundError:
        return []
    found = []
    for record in records:
        if record is None:
            raise ChecksumError(f"corrupt tombstone in segment {number}", field="cold_dir")
        sequence, owner = record
        if owner != number & _SEGMENT_MASK:
            raise ChecksumError(
                f"tombstone segment mismatch: expected {number}, got {owner}", field="cold_dir"
            )
        found.append(sequence)
    return found
