"""The durable local payload store, with an in-memory index.

Staging has three steps: `begin` reserves space, `write` takes the bytes in order, and `finish`
returns once they would survive a power loss. Concurrent finishes share a sync. Reads are verified
against the writer's checksums. After a failed write or sync the store rejects all writes, because
the state of the disk is unknown.

`copy_in` stages a batch whose bytes the data process writes.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import shutil
import time
from collections import Counter
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Sequence,
)
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from kvorum.consensus.machines.shard.named_values import NAMED_SIZE_MAX
from kvorum.core import error_fields
from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    TooLargeError,
)
from kvorum.node.ipc.messages import PayloadCopy, PullSource, WritePayloads
from kvorum.node.member.strong.payload import (
    GRANULE_BYTES,
    Payload,
    PayloadId,
    RecordHeader,
    disk_bytes,
    head_bytes,
)
from kvorum.node.member.strong.store import recovery
from kvorum.node.member.strong.store.index import Extent, IndexEntry, PayloadIndex
from kvorum.node.member.strong.store.recovery import FIRST, recover
from kvorum.node.member.strong.store.segments import (
    CommitResult,
    CompletedPayload,
    PayloadDiskError,
    PayloadVerifier,
    Segments,
    disk_errors,
    read_at,
)
from kvorum.node.runtime.process import ignore_exception
from kvorum.node.runtime.storage.group_commit import GroupCommit
from kvorum.system.files import write_all
from kvorum.wire.frames.pulls import FileRange

_LOG: Final = logging.getLogger(__name__)

BATCH_RECORDS_MAX: Final = 512
"""Maximum payloads per group commit."""
_CONCURRENT_BATCHES: Final = 2
"""Concurrent batches: the next is written while one is being synced."""


CHUNK_BYTES: Final = 1 << 20
"""Maximum chunk size of a read."""
_THREADS: Final = 4
DISK_RESERVE_BYTES: Final = 96 << 20
"""Free disk space that payloads leave for the logs."""
_BALLAST_BYTES_MAX: Final = NAMED_SIZE_MAX + (1 << 20)
"""Holds the largest value with its header."""
_BALLAST_STEP_BYTES: Final = 16 << 20
_BALLAST_FACTOR: Final = 8
"""A store's ballast is so many times its content, because a replaced value is not freed at once."""
_FREE_SPACE_S: Final = 0.1
_FULL_S: Final = 30.0

T = TypeVar("T")


class IncomingPayload:
    """A payload being written. `disk_bytes` is the space reserved for its record."""

    def __init__(self, payload: Payload, *, frees_space: bool) -> None:
        self.frees_space = frees_space
        self.payload = payload
        self.written = 0
        self.offset = head_bytes(payload)
        self.disk_bytes = disk_bytes(self.offset + payload.size_bytes)
        self.extent: Extent | None = None
        self.fd = -1
        self.is_closed = False
        self.busy: Future[None] | None = None
        self.held: memoryview | None = None


class CopiedPayloads(NamedTuple):
    """A written batch. `durable` resolves to each payload's error, or None."""

    payloads: Sequence[Payload]
    ranges: Sequence[FileRange]
    durable: asyncio.Future[list[KvorumError | None]]


class PayloadStore:
    """Stores, reads and removes payloads. Create it with `open` and use it on one event loop.

    Attributes:
        used_bytes: space used, including payloads being written.
        corrupt: number of corrupt payloads found.
        failure: the disk error that stopped writes, or None.
        index: payload locations; only the store adds or removes entries.
        write_payloads: sends a request of `copy_in` to the data process.
        replaces_larger: whether a payload will replace a larger one. A full store or disk takes it.
    """

    def __init__(self, segments: Segments, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.used_bytes = 0
        self._free_bytes, self._measured_s, self._refused_s = 0, -math.inf, -math.inf
        self.corrupt = 0
        self.failure: PayloadDiskError | None = None
        self.index = PayloadIndex()
        self.write_payloads: Callable[[WritePayloads], Awaitable[tuple[bytes, ...] | int]]
        self.replaces_larger: Callable[[Payload], bool] = lambda _: False
        self._copies: set[asyncio.Future[Any]] = set()
        self._segments = segments
        self._pool = ThreadPoolExecutor(_THREADS, thread_name_prefix="payload")
        self._group_commit = GroupCommit(
            self._commit_batch, items_max=BATCH_RECORDS_MAX, concurrency=_CONCURRENT_BATCHES
        )
        self._checkpoints = recovery.Checkpointer(segments, self.run_in_thread)
        self._readers: Counter[Extent] = Counter()
        self._pending_free: set[Extent] = set()  # removed, but still being read

    @classmethod
    async def open(cls, path: Path, capacity_bytes: int) -> PayloadStore:
        """Open the store in a directory and recover all complete payloads.

        A capacity of 0 means half of the space that is free or already used by the store, so that
        a restart does not lower it.

        Raises:
            PayloadDiskError: the directory is unusable or locked by another process.
        """
        segments = await asyncio.to_thread(Segments, path)
        store = cls(segments, capacity_bytes)
        try:
            store._checkpoints.changed(store.index, await store.run_in_thread(store._rebuild))
            await store.keep_ballast()
            if not capacity_bytes:
                own_bytes = store.used_bytes + segments.ballast.size_bytes
                store.capacity_bytes = (shutil.disk_usage(path).free + own_bytes) // 2
        except BaseException:
            await store.close()
            raise
        return store

    def _rebuild(self) -> int:
        """Rebuild the index and return the number of payloads that the checkpoint lacked."""
        segments = self._segments
        index, since = recovery.load_checkpoint(segments.path) or (
            self.index,
            recovery.ReplayPoint(FIRST, 0),
        )
        usage = index.segment_usage()
        removed = usage.keys() - set(segments.numbers())
        index.drop(removed)
        found = recover(segments, index, since.extent)
        if removed or found.records:
            usage = index.segment_usage()
        live = {number: records for number, (records, _) in usage.items()}
        segments.resume(live, max(found.batch, since.batch))
        self.used_bytes = sum(granules for _, granules in usage.values()) * GRANULE_BYTES
        self.index = index
        return found.records

    async def close(self) -> None:
        """Finish pending work, write a checkpoint and unlock the directory."""
        await self._group_commit.drain()
        while self._copies:
            await asyncio.wait(self._copies)
        await self._checkpoints.close(self.index)
        await asyncio.to_thread(self._pool.shutdown, wait=True)
        await asyncio.to_thread(self._segments.close)

    async def run_in_thread(self, call: Callable[[], T]) -> T:
        """Run `call` in the store's thread pool. Once started, it cannot be cancelled."""
        return await asyncio.get_running_loop().run_in_executor(self._pool, call)

    # Index

    def __len__(self) -> int:
        return len(self.index)

    def find(self, payload_id: PayloadId) -> IndexEntry | None:
        """Return the index entry of a durable payload, or None."""
        return self.index.find(payload_id)

    # Staging

    def begin(self, payload: Payload) -> IncomingPayload:
        """Reserve space for a payload. The caller must `finish` or `abort` it.

        Raises:
            ArenaFullError: the store is full.
            PayloadDiskError: the disk has failed.
        """
        self._check_disk()
        incoming = IncomingPayload(payload, frees_space=self.replaces_larger(payload))
        if not self._disk_has_room(incoming.disk_bytes) and not incoming.frees_space:
            self._refused_s = time.monotonic()
            raise ArenaFullError(
                "the disk is almost full",
                field=error_fields.STATE_DIR,
                limit=f"{DISK_RESERVE_BYTES} bytes free",
            )
        excess_bytes_max = _BALLAST_BYTES_MAX if incoming.frees_space else 0
        if self.used_bytes + incoming.disk_bytes > self.capacity_bytes + excess_bytes_max:
            self._refused_s = time.monotonic()
            raise ArenaFullError(
                f"payload store is full: {self.used_bytes} bytes used, {incoming.disk_bytes} "
                "requested",
                field=error_fields.PAYLOAD_MAX,
                limit=f"{self.capacity_bytes} bytes",
            )
        self.used_bytes += incoming.disk_bytes
        self._free_bytes -= incoming.disk_bytes
        return incoming

    @property
    def _ballast_bytes(self) -> int:
        steps = -(-_BALLAST_FACTOR * self.used_bytes // _BALLAST_STEP_BYTES)
        return min(steps * _BALLAST_STEP_BYTES, _BALLAST_BYTES_MAX)

    async def keep_ballast(self) -> None:
        """Fit the ballast to the content, and refill it."""
        self._segments.ballast.target_bytes = self._ballast_bytes
        await self.run_in_thread(self._segments.ballast.refill)

    def is_short_of(self, size_bytes: int) -> bool:
        """Return whether a payload of this size had no room at the last `begin`."""
        is_full = self.used_bytes + size_bytes > self.capacity_bytes
        return is_full or self._free_bytes - size_bytes < DISK_RESERVE_BYTES

    def _disk_has_room(self, size_bytes: int) -> bool:
        if time.monotonic() >= self._measured_s + _FREE_SPACE_S:
            with disk_errors("read the free space"):
                self._free_bytes = shutil.disk_usage(self._segments.path).free
            self._measured_s = time.monotonic()
        return self._free_bytes - size_bytes >= DISK_RESERVE_BYTES

    @property
    def is_full(self) -> bool:
        """Whether a payload was recently rejected for lack of space."""
        return time.monotonic() < self._refused_s + _FULL_S

    async def write(
        self,
        incoming: IncomingPayload,
        data: memoryview,
        verify: Callable[[], None] | None = None,
        *,
        inline: bool = False,
    ) -> None:
        """Append a chunk to a payload.

        Args:
            incoming: the result of `begin`.
            data: the chunk; must not be modified afterwards.
            verify: called before the write, in the same thread. Its errors propagate.
            inline: `verify` is cheap enough to run on the event loop.

        Raises:
            TooLargeError: the chunk exceeds the declared size.
            ArenaFullError: the disk is full.
            PayloadDiskError: the disk failed.
        """
        self._check_disk()
        size, start = incoming.payload.size_bytes, incoming.written
        if start + data.nbytes > size:
            raise TooLargeError(
                f"chunk ends at {start + data.nbytes} bytes, beyond the declared size",
                field="payload",
                limit=f"{size} bytes",
            )
        incoming.written += data.nbytes
        if data.nbytes == size <= CHUNK_BYTES:  # the group commit writes it along with its header
            if verify is not None and inline:
                verify()
            elif verify is not None:
                await self.run_in_thread(verify)
            incoming.held = data
            return

        def write() -> None:
            if verify is not None:
                verify()
            if incoming.extent is None:
                incoming.extent = self._reserve(incoming)
                incoming.fd = self._segments.open(incoming.extent.segment)
            with disk_errors("write a payload"):
                write_all(incoming.fd, [data], incoming.extent.offset + incoming.offset + start)

        try:
            incoming.busy = self._pool.submit(write)
            await asyncio.wrap_future(incoming.busy)
        except PayloadDiskError as error:
            raise self._fail(error) from error

    def _reserve(self, incoming: IncomingPayload) -> Extent:
        return self._segments.reserve(incoming.disk_bytes, frees_space=incoming.frees_space)

    async def finish(self, incoming: IncomingPayload, digest: bytes) -> None:
        """Make a payload durable.

        Raises:
            InvalidArgumentError: bytes are missing.
            ArenaFullError: the disk is full.
            PayloadDiskError: the disk failed.
        """
        self._check_disk()
        payload = replace(incoming.payload, digest=digest)
        if incoming.written != payload.size_bytes or incoming.is_closed:
            raise InvalidArgumentError(
                f"cannot finish a payload that is incomplete or closed: {incoming.written} bytes "
                "written",
                field="payload",
                limit=f"{payload.size_bytes} bytes",
            )
        incoming.is_closed = True
        record = CompletedPayload(
            payload,
            incoming.offset,
            incoming.held,
            incoming.extent,
            incoming.fd,
            incoming.frees_space,
        )
        if (error := await self._group_commit.submit(record)) is not None:
            raise error

    async def copy_in(
        self,
        source: PullSource | int,
        payloads: Sequence[Payload],
        locations: Iterable[tuple[int, int]],
        *,
        hashed: bool = True,
    ) -> CopiedPayloads:
        """Write payloads from their (segment, offset) in `source`, and start their sync.

        If `hashed`, their digests are computed, and compared with those that they have.

        Raises:
            KvorumError: none of them was stored.
        """
        # If a cancellation freed the ranges, the data process would allocate them again.
        return await self._shielded(self._copy_in(source, payloads, locations, hashed=hashed))

    def _shielded(self, work: Awaitable[T]) -> asyncio.Future[T]:
        task = asyncio.ensure_future(work)
        self._copies.add(task)
        task.add_done_callback(self._copies.discard)
        task.add_done_callback(ignore_exception)
        return asyncio.shield(task)

    async def _copy_in(
        self,
        source: PullSource | int,
        payloads: Sequence[Payload],
        locations: Iterable[tuple[int, int]],
        *,
        hashed: bool,
    ) -> CopiedPayloads:
        batch, ranges, fds = list[IncomingPayload](), list[FileRange](), dict[int, int]()

        def reserve() -> None:
            for incoming in batch:
                size = incoming.payload.size_bytes
                extent = incoming.extent = self._reserve(incoming)
                if extent.segment not in fds:  # before the writes, so that a sync sees their errors
                    incoming.fd = fds[extent.segment] = self._segments.open(extent.segment)
                ranges.append(FileRange(extent.segment, extent.offset + incoming.offset, size))

        try:
            batch.extend(map(self.begin, payloads))
            reserving = self._pool.submit(reserve)
            for incoming in batch:
                incoming.busy = reserving
            await asyncio.wrap_future(reserving)
            copies = [
                PayloadCopy(FileRange(*start, to.size), to, one.frame_sizes, one.frame_crc32c)
                for one, start, to in zip(payloads, locations, ranges, strict=True)
            ]
            reply = await self.write_payloads(WritePayloads(source, tuple(copies), hashed))
            payloads = _with_digests(payloads, reply)
        except BaseException as error:
            if isinstance(error, PayloadDiskError):
                self._fail(error)
            for incoming in batch:
                self.abort(incoming)
            raise
        records = [
            CompletedPayload(payload, incoming.offset, None, incoming.extent, fds[to.segment])
            for payload, incoming, to in zip(payloads, batch, ranges, strict=True)
        ]
        return CopiedPayloads(payloads, ranges, self._shielded(self._commit_batch(records)))

    async def _commit_batch(self, records: list[CompletedPayload]) -> list[KvorumError | None]:
        """Write, sync and index payloads, even those whose callers were cancelled."""
        try:
            results = await self.run_in_thread(partial(self._segments.commit, records))
        except Exception as error:  # noqa: BLE001  # the state of the disk is unknown
            _LOG.exception("payload commit failed")
            failed = PayloadDiskError(
                f"cannot write payloads: {error}", field=error_fields.STATE_DIR
            )
            results = [CommitResult(None, failed)] * len(records)
        errors = list(map(self._apply_result, records, results))
        if self._ballast_bytes > self._segments.ballast.target_bytes:
            await self.keep_ballast()
        return errors

    def _apply_result(self, record: CompletedPayload, outcome: CommitResult) -> KvorumError | None:
        """Add a committed payload to the index, or return its error."""
        extent, error = outcome
        if error is None and self.failure is not None:  # a concurrent sync received the disk error
            error = self.failure
        if error is None and extent is not None:
            payload = record.payload
            replaced = self.index.put(payload.id, IndexEntry(extent, payload.deadline_ms))
            self._segments.mark_indexed([extent])
            if replaced is not None:  # a duplicate with the same bytes
                self.used_bytes -= replaced.extent.disk_bytes
                self._free_later([replaced.extent])
            self._checkpoints.changed(self.index, 1)
            return None
        self.used_bytes -= disk_bytes(record.offset + record.payload.size_bytes)
        if isinstance(error, PayloadDiskError):
            self.failure = self.failure or error
            return PayloadDiskError(self.failure.message, field=self.failure.field)
        if extent is not None:
            self._free_later([extent])
        return error or InternalError("payload commit returned neither an extent nor an error")

    def abort(self, incoming: IncomingPayload) -> None:
        """Abort an unfinished payload. Has no effect after `finish` or `abort`."""
        if incoming.is_closed:
            return
        incoming.is_closed = True
        self.used_bytes -= incoming.disk_bytes
        if incoming.busy is not None:  # a cancelled write keeps running in its thread
            incoming.busy.add_done_callback(lambda _: self._discard(incoming))

    def _discard(self, incoming: IncomingPayload) -> None:
        if incoming.fd >= 0:
            os.close(incoming.fd)
        if incoming.extent is not None:
            self._free([incoming.extent])

    # Reading

    @contextmanager
    def _reading(self, payload_id: PayloadId) -> Iterator[Extent]:
        """Keep a payload's extent from being freed within the context."""
        entry = self.find(payload_id)
        if entry is None:
            raise ChecksumError("payload not found", field="payload")
        extent = entry.extent
        self._readers[extent] += 1
        try:
            yield extent
        finally:
            self._readers[extent] -= 1
            if not self._readers[extent]:
                del self._readers[extent]
                if extent in self._pending_free:
                    self._pending_free.remove(extent)
                    self._free_later([extent])

    def _head(self, fd: int, extent: Extent, payload_id: PayloadId) -> RecordHeader:
        head = self._segments.read_header(fd, extent)
        if head.payload.id != payload_id:
            raise ChecksumError("the record belongs to another payload", field="payload")
        return head

    async def read_headers(self, ids: Sequence[PayloadId]) -> list[Payload | None]:
        """Read payload metadata; None for a payload that is corrupt or missing."""
        index = [self.find(payload_id) for payload_id in ids]

        def read(payload_id: PayloadId, entry: IndexEntry | None) -> Payload | None:
            if entry is None:
                return None
            try:
                with self._segments.opened(entry.extent.segment) as fd:
                    return self._head(fd, entry.extent, payload_id).payload
            except ChecksumError:
                return None

        return await self.run_in_thread(lambda: list(map(read, ids, index)))

    async def read_header(self, payload_id: PayloadId) -> Payload:
        """Read one payload's metadata."""
        (found,) = await self.read_headers([payload_id])
        if found is None:
            raise ChecksumError("the payload is corrupt or missing", field="payload")
        return found

    async def load(self, payload_id: PayloadId) -> tuple[Payload, bytearray]:
        """Read and verify a whole payload.

        Raises:
            ChecksumError: it is corrupt or missing.
            PayloadDiskError: the disk failed.
        """
        with self._reading(payload_id) as extent:

            def read() -> tuple[Payload, bytearray]:
                with self._segments.opened(extent.segment) as fd:
                    payload, start, _, _ = self._head(fd, extent, payload_id)
                    data = read_at(fd, payload.size_bytes, extent.offset + start)
                verifier = PayloadVerifier(payload)
                verifier.feed(memoryview(data))
                verifier.finish()
                return payload, data

            return await self.run_in_thread(read)

    async def read_chunks(self, payload_id: PayloadId) -> AsyncIterator[memoryview]:
        """Yield a payload in chunks of at most 1 MiB, verifying each frame as it completes.

        Raises:
            ChecksumError: it is corrupt or missing; the chunks yielded so far are invalid.
            PayloadDiskError: the disk failed.
        """
        with self._reading(payload_id) as extent:
            fd = await self.run_in_thread(lambda: self._segments.open(extent.segment))
            try:
                payload, head, _, _ = await self.run_in_thread(
                    lambda: self._head(fd, extent, payload_id)
                )
                verifier, size, first = (
                    PayloadVerifier(payload),
                    payload.size_bytes,
                    extent.offset + head,
                )
                for start in range(0, size, CHUNK_BYTES):
                    yield await self.run_in_thread(
                        lambda start=start: verifier.read(
                            fd, first + start, min(CHUNK_BYTES, size - start)
                        )  # type: ignore[misc]
                    )
                verifier.finish()
            finally:
                os.close(fd)

    # Removing

    async def remove(self, ids: Iterable[PayloadId]) -> None:
        """Remove payloads. Their disk space is freed now, or when the last reader finishes."""
        removed = [entry.extent for each in ids if (entry := self.index.remove(each)) is not None]
        free = [extent for extent in removed if extent not in self._readers]
        self._pending_free.update(extent for extent in removed if extent in self._readers)
        await self.run_in_thread(lambda: self._segments.free(free))
        self.used_bytes -= sum(extent.disk_bytes for extent in removed)
        self._checkpoints.changed(self.index, len(removed))

    async def remove_corrupt(self, payload_id: PayloadId) -> None:
        """Count and remove a corrupt payload."""
        self.corrupt += 1
        await self.remove([payload_id])
        self._checkpoints.start(self.index)  # or a restart would load it as intact

    def _free_later(self, extents: Collection[Extent]) -> None:
        self._pool.submit(self._free, extents)

    def _free(self, extents: Collection[Extent]) -> None:
        try:
            self._segments.free(extents)
        except (PayloadDiskError, ArenaFullError, ChecksumError) as error:
            _LOG.warning("failed to free payload space: %s", error)

    def _check_disk(self) -> None:
        if self.failure is not None:
            raise PayloadDiskError(self.failure.message, field=self.failure.field)

    def _fail(self, error: PayloadDiskError) -> PayloadDiskError:
        self.failure = self.failure or error
        return error


def _with_digests(payloads: Sequence[Payload], reply: tuple[bytes, ...] | int) -> list[Payload]:
    """Apply the reply to `WritePayloads`."""
    if isinstance(reply, int):
        with disk_errors("write a payload"):
            raise OSError(reply, os.strerror(reply))
    pairs = list(zip(payloads, reply, strict=True))
    if any(digest and payload.digest not in (b"", digest) for payload, digest in pairs):
        raise ChecksumError("payload has the wrong digest", field="payload")
    return [replace(payload, digest=payload.digest or digest) for payload, digest in pairs]
