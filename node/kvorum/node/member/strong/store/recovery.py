"""Crash recovery of the payload store, and the index checkpoints that shorten it.

A record is recovered if its header is valid. Records in the last batches, whose sync may not have
completed, must also pass payload verification. Every record that was reported durable meets these
conditions. The space between records is deallocated.

A checkpoint is written while the index keeps changing. It names the record from which recovery must
scan; payloads removed since are detected when read. Without a valid checkpoint, all segments are
scanned. Its format:

    header      magic KVPI, segment and granule of that record, last batch, CRC-32C
    partitions  each: number, length, CRC-32C, rows
    trailer     a partition header whose number is the partition count
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import struct
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.core.checksum import crc32c
from kvorum.core.errors import ArenaFullError, ChecksumError
from kvorum.node.member.strong.payload import GRANULE_BYTES, Payload
from kvorum.node.member.strong.store.index import PARTS, Extent, IndexEntry, PayloadIndex
from kvorum.node.member.strong.store.segments import (
    PayloadDiskError,
    PayloadVerifier,
    Segments,
    disk_errors,
    punch_hole,
)
from kvorum.system.files import atomic_write

FIRST: Final = Extent(0, 1, 0)
"""Sorts before every record."""

_LOG: Final = logging.getLogger(__name__)

NAME: Final = "index"
CHANGES_MIN: Final = 4_096
"""Minimum number of index changes between checkpoints."""
CHANGES_SHARE: Final = 64
"""The changes must also amount to one in this many payloads."""

_HEAD: Final = struct.Struct("<4sIIQI")
_PART: Final = struct.Struct("<III")
_MAGIC: Final = b"KVPI"


class Recovered(NamedTuple):
    """The number of records recovered, and the highest batch number seen."""

    records: int
    batch: int


class _Found(NamedTuple):
    extent: Extent
    payload: Payload
    head_bytes: int
    batch: int


def recover(segments: Segments, index: PayloadIndex, since: Extent) -> Recovered:
    """Index the records from `since` on. All of them are durable on return."""
    records = batch = durable = 0
    unconfirmed: list[_Found] = []
    for number in segments.numbers():
        if number < since.segment:
            continue
        first = since.granule if number == since.segment else 1
        extents = []
        for found, synced in _scan(segments, number, first):
            records, batch, durable = records + 1, max(batch, found.batch), max(durable, synced)
            extents.append(found.extent)
            unconfirmed.append(found)
            for confirmed in [each for each in unconfirmed if each.batch <= durable]:
                unconfirmed.remove(confirmed)
                _put(segments, index, confirmed)
        _trim_and_sync(segments, number, first, extents)
    for found in unconfirmed:
        if _is_intact(segments, found):
            _put(segments, index, found)
        else:
            records -= 1
            _free(segments, found.extent)
    return Recovered(records, batch)


def _scan(segments: Segments, number: int, granule: int) -> Iterator[tuple[_Found, int]]:
    """Yield a segment's records with valid headers, each with its last known durable batch."""
    with segments.opened(number) as fd:
        with disk_errors("read payloads"):
            size = os.fstat(fd).st_size
        while granule * GRANULE_BYTES < size:
            try:
                head = segments.read_header(fd, Extent(number, granule, 0))
            except ChecksumError:
                granule = _next_data(fd, granule + 1)
                continue
            length = head.size_bytes + head.payload.size_bytes
            extent = Extent(number, granule, -(-length // GRANULE_BYTES))
            if extent.offset + length <= size:
                yield _Found(extent, head.payload, head.size_bytes, head.batch), head.durable
            granule += extent.granules


def _next_data(fd: int, granule: int) -> int:
    """Return the next granule that is not in a hole."""
    try:
        return os.lseek(fd, granule * GRANULE_BYTES, os.SEEK_DATA) // GRANULE_BYTES
    except OSError as error:
        if error.errno == errno.ENXIO:  # no more data
            return 1 << 40
        with disk_errors("read payloads"):
            raise


def _is_intact(segments: Segments, found: _Found) -> bool:
    verifier, end = PayloadVerifier(found.payload), found.extent.offset + found.head_bytes
    with segments.opened(found.extent.segment) as fd:
        try:
            for size in found.payload.frame_sizes:
                verifier.read(fd, end, size)
                end += size
            verifier.finish()
        except ChecksumError:
            return False
    return True


def _put(segments: Segments, index: PayloadIndex, found: _Found) -> None:
    before = index.put(found.payload.id, IndexEntry(found.extent, found.payload.deadline_ms))
    if before is not None and before.extent != found.extent:
        _free(segments, before.extent)


def _free(segments: Segments, extent: Extent) -> None:
    with segments.opened(extent.segment) as fd, disk_errors("free payload space"):
        punch_hole(fd, extent.offset, extent.disk_bytes)


def _trim_and_sync(
    segments: Segments, number: int, granule: int, extents: Sequence[Extent]
) -> None:
    """Sync a segment and deallocate the space between and after its records."""
    with segments.opened(number) as fd, disk_errors("free payload space"):
        for extent in extents:
            if extent.granule > granule:
                size = (extent.granule - granule) * GRANULE_BYTES
                punch_hole(fd, granule * GRANULE_BYTES, size)
            granule = extent.granule + extent.granules
        os.ftruncate(fd, granule * GRANULE_BYTES)
        os.fdatasync(fd)


class ReplayPoint(NamedTuple):
    """Where recovery resumes after loading a checkpoint.

    Attributes:
        extent: records from here on may be missing from the checkpoint.
        batch: the last batch number before the checkpoint.
    """

    extent: Extent
    batch: int


def save_checkpoint(folder: Path, index: PayloadIndex, since: ReplayPoint) -> None:
    """Write the index. `since` must be read before the index. Thread-safe.

    Raises:
        ArenaFullError: the disk is full; the previous checkpoint is intact.
        PayloadDiskError: the disk failed.
    """
    head = _HEAD.pack(_MAGIC, since.extent.segment, since.extent.granule, since.batch, 0)[:-4]
    with disk_errors("write the payload index"), atomic_write(folder / NAME) as file:
        file.write(head + crc32c(head).to_bytes(4, "little"))
        for number, part in index.encoded():
            file.write(_PART.pack(number, len(part), crc32c(part)))
            file.write(part)
        file.write(_PART.pack(PARTS, 0, 0))


def load_checkpoint(folder: Path) -> tuple[PayloadIndex, ReplayPoint] | None:
    """Return the last checkpoint, or None if it is missing or corrupt."""
    index = PayloadIndex()
    with disk_errors("read the payload index"):
        try:
            with (folder / NAME).open("rb", buffering=1 << 20) as file:
                head = file.read(_HEAD.size)
                if len(head) < _HEAD.size:
                    return None
                magic, segment, granule, batch, checksum = _HEAD.unpack(head)
                if magic != _MAGIC or crc32c(head[:-4]) != checksum:
                    return None
                while len(start := file.read(_PART.size)) == _PART.size:
                    number, size, checksum = _PART.unpack(start)
                    if number == PARTS:
                        return (index, ReplayPoint(Extent(segment, granule, 0), batch))
                    part = file.read(size)
                    if number > PARTS or crc32c(part) != checksum:
                        return None
                    index.load(number, part)
        except (FileNotFoundError, ChecksumError):
            pass
    return None


class Checkpointer:
    """Writes a checkpoint in the background once the index has changed enough."""

    def __init__(
        self, segments: Segments, run_in_thread: Callable[[Callable[[], None]], Awaitable[None]]
    ) -> None:
        self._segments = segments
        self._run_in_thread = run_in_thread
        self._changes = 0
        self._saving: asyncio.Task[None] | None = None

    def changed(self, index: PayloadIndex, changes: int) -> None:
        """Count added or removed payloads, and start a checkpoint if it is due."""
        self._changes += changes
        if self._changes >= max(CHANGES_MIN, len(index) // CHANGES_SHARE):
            self.start(index)

    def start(self, index: PayloadIndex) -> None:
        """Start a checkpoint unless one is running."""
        if self._saving is None:
            self._changes = 0
            self._saving = asyncio.ensure_future(self._save(index))

    async def close(self, index: PayloadIndex) -> None:
        """Wait for a running checkpoint, and write a final one if needed."""
        if self._saving is not None:
            await asyncio.wait((self._saving,))
        if self._changes:
            await self._save(index)

    async def _save(self, index: PayloadIndex) -> None:
        def write() -> None:
            since = ReplayPoint(*self._segments.position())  # must precede reading the index
            save_checkpoint(self._segments.path, index, since)

        try:
            await self._run_in_thread(write)
        except (PayloadDiskError, ArenaFullError) as error:
            _LOG.warning("payload index checkpoint failed: %s", error)
        finally:
            self._saving = None
