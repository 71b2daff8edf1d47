"""Makes drops durable in a drive's threads: appends tombstones and unlinks segment files.

Each segment has one tombstone file, which is removed together with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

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


@dataclass(slots=True)
class _Batch:
    """Changes that become durable together.

    Attributes:
        tombstones: sequence numbers by segment.
        unlinks: file sizes by segment.
    """

    since_s: float
    done: asyncio.Future[None]
    tombstones: dict[int, list[int]] = field(default_factory=dict)
    unlinks: dict[int, int] = field(default_factory=dict)


class Removals:
    """Commits one batch at a time, and collects the next one meanwhile.

    Args:
        disk: the drive's files.
        threads: its threads.
        on_unwritable: receives a segment that was unlinked because it took no tombstone.
        on_failed: called if dropped records may remain on the drive.

    Attributes:
        unlinking_bytes: size of the files that wait to be unlinked.
    """

    def __init__(
        self,
        disk: SegmentDirectory,
        threads: IoThreads,
        on_unwritable: Callable[[int, OSError], None],
        on_failed: Callable[[OSError], None],
    ) -> None:
        self.unlinking_bytes = 0
        self._disk = disk
        self._threads = threads
        self._on_unwritable = on_unwritable
        self._on_failed = on_failed
        self._running: _Batch | None = None
        self._next: _Batch | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def pending(self) -> asyncio.Future[None] | None:
        """Completes when the queued changes are durable or the drive has failed; None if idle."""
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

    def unlink(self, number: int, size_bytes: int) -> None:
        """Queue the removal of a segment, which must get no tombstone afterwards."""
        batch = self._open_batch()
        batch.tombstones.pop(number, None)
        if number not in batch.unlinks:
            batch.unlinks[number] = size_bytes
            self.unlinking_bytes += size_bytes

    async def sync(self) -> None:
        """Wait for `pending`."""
        if (pending := self.pending) is not None:
            await asyncio.shield(pending)

    async def close(self) -> None:
        """Wait until no change is left."""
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
            try:
                unwritable = await self._threads.run(_commit, self._disk, batch)
            except OSError as error:
                self._on_failed(error)
            else:
                for number, failure in unwritable.items():
                    self._on_unwritable(number, failure)
            self.unlinking_bytes -= sum(batch.unlinks.values())
            self._running = None
            batch.done.set_result(None)
            await asyncio.sleep(_REST_S)
        self._task = None


def _commit(disk: SegmentDirectory, batch: _Batch) -> dict[int, OSError]:
    """Apply a batch durably; return the segments that were unlinked in place of a tombstone."""
    disk.check_present()
    for number in batch.unlinks:  # first, because tombstones may need the space
        disk.unlink(number)
    unwritable: dict[int, OSError] = {}
    for number, sequences in batch.tombstones.items():
        try:
            _append(disk, number, sequences)
        except OSError as error:
            disk.unlink(number)
            unwritable[number] = error
    sync_path(disk.directory)
    return unwritable


def _append(disk: SegmentDirectory, number: int, sequences: Sequence[int]) -> None:
    path = disk.tombstone_path(number)
    with contextlib.closing(RecordLog(path, _TOMBSTONE)) as log:
        log.append(*[(sequence, number & _SEGMENT_MASK) for sequence in sequences])
    sync_path(path)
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
