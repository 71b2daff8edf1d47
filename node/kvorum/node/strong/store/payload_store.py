"""PayloadStore: the payloads of one node, durable on its disk, and an index of them in memory.

A payload is staged in three steps: `begin` reserves its room, `write` takes its bytes in order,
`finish` returns once it survives a loss of power. Those that finish at the same time share their
syncs. A read gives nothing out that was not compared with its writer's checksums. After a failed
write or sync the store takes nothing more: nobody can say what is on the disk then.

Incoming: a payload on its way into the store.

Syncing: payloads that finish at the same time are made durable together.
"""

from __future__ import annotations

import asyncio
import logging
import os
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
from typing import Final, TypeAlias, TypeVar

from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    InternalError,
    InvalidArgumentError,
    TooLargeError,
)
from kvorum.node.runtime import looked_at
from kvorum.node.strong.payload import (
    GRANULE_BYTES,
    Payload,
    PayloadId,
    RecordHeader,
    head_bytes,
    room_bytes,
)
from kvorum.node.strong.store import recovery
from kvorum.node.strong.store.index import Extent, IndexEntry, PayloadIndex
from kvorum.node.strong.store.recovery import FIRST, recover
from kvorum.node.strong.store.segments import (
    CommitResult,
    CompletedPayload,
    PayloadDiskError,
    PayloadVerifier,
    Segments,
    disk_errors,
    read_at,
    write_at,
)

_LOG: Final = logging.getLogger(__name__)

BATCH_RECORDS_MAX: Final = 512
"""Payloads that are made durable together, at most."""
_LANES: Final = 2
"""Batches at once: while the disk syncs one, the next one is written."""

Work: TypeAlias = "Callable[[Callable[[], list[CommitResult]]], Awaitable[list[CommitResult]]]"

PIECE_BYTES: Final = 1 << 20
"""Bytes that a read hands out at once, at most."""
_THREADS: Final = 4

T = TypeVar("T")


class IncomingPayload:
    """A payload on its way into the store.

    Attributes:
        payload: what it is.
        written: bytes that came so far.
        room_bytes: what it takes of the store.
    """

    def __init__(self, payload: Payload) -> None:
        self.payload = payload
        self.written = 0
        self.offset = head_bytes(payload)
        self.room_bytes = room_bytes(self.offset + payload.size_bytes)
        self.extent: Extent | None = None
        self.fd = -1
        self.is_over = False
        self.busy: Future[None] | None = None
        self.held: memoryview | None = None


class Syncing:
    """See the module.

    Args:
        segments: where they go.
        work: runs a call in a thread.
        settle: is told what became of each, in the event loop, whether or not anybody waits.
    """

    def __init__(
        self,
        segments: Segments,
        work: Work,
        settle: Callable[[CompletedPayload, CommitResult], None],
    ) -> None:
        self._segments = segments
        self._work = work
        self._settle = settle
        self._waiting: list[tuple[CompletedPayload, asyncio.Future[None]]] = []
        self._lanes: set[asyncio.Task[None]] = set()

    async def commit(self, whole: CompletedPayload) -> None:
        """Make a payload durable; raises what `settle` raises.

        Once begun it is carried to its end whatever becomes of the caller: there may be no record
        that the index does not know.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        done.add_done_callback(looked_at)
        self._waiting.append((whole, done))
        if len(self._lanes) < _LANES:
            self._lanes.add(asyncio.ensure_future(self._run()))
        await asyncio.shield(done)

    async def end(self) -> None:
        """Wait for what is under way."""
        while self._lanes:
            await asyncio.wait(self._lanes)

    async def _run(self) -> None:
        try:
            while self._waiting:
                batch = self._waiting[:BATCH_RECORDS_MAX]
                del self._waiting[:BATCH_RECORDS_MAX]
                records = [whole for whole, _ in batch]
                outcomes = await self._committed(records)
                for (whole, done), outcome in zip(batch, outcomes, strict=True):
                    try:
                        self._settle(whole, outcome)
                    except Exception as error:  # noqa: BLE001  # it is the caller's to hear
                        done.set_exception(error)
                    else:
                        done.set_result(None)
        finally:
            task = asyncio.current_task()
            if task is not None:  # at once: whoever comes next begins another one
                self._lanes.discard(task)

    async def _committed(self, records: list[CompletedPayload]) -> list[CommitResult]:
        try:
            return await self._work(partial(self._segments.commit, records))
        except Exception as error:  # noqa: BLE001  # else who waits for them does so for ever
            _LOG.exception("payloads could not be written")
            failed = PayloadDiskError(f"payloads could not be written: {error}", field="state_dir")
            return [CommitResult(None, failed)] * len(records)


class PayloadStore:
    """See the module. Its methods belong to one event loop; `open` makes it.

    Attributes:
        capacity_bytes: what all payloads may take.
        used_bytes: what they take, those on their way included.
        corrupt: payloads that were not what was written.
        broken: why nothing more is taken; None while all is well.
        places: where they lie; nobody else changes it.
    """

    def __init__(self, segments: Segments, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.used_bytes = 0
        self.corrupt = 0
        self.broken: PayloadDiskError | None = None
        self.places = PayloadIndex()
        self._segments = segments
        self._pool = ThreadPoolExecutor(_THREADS, thread_name_prefix="payload")
        self._syncing = Syncing(segments, self.work, self._settle)
        self._checkpoints = recovery.Checkpointer(segments, self.work)
        self._readers: Counter[Extent] = Counter()
        self._doomed: set[Extent] = set()  # removed, and still read

    @classmethod
    async def open(cls, path: Path, capacity_bytes: int) -> PayloadStore:
        """Return the store of a folder, with all whole payloads that are in it.

        Raises:
            PayloadDiskError: the folder cannot be used, or another process holds it.
        """
        segments = await asyncio.to_thread(Segments, path)
        store = cls(segments, capacity_bytes)
        try:
            store._checkpoints.changed(store.places, await store.work(store._rebuild))
        except BaseException:
            await store.close()
            raise
        return store

    def _rebuild(self) -> int:
        """Fill the index; return how many payloads were not in its checkpoint."""
        segments = self._segments
        places, since = recovery.load_checkpoint(segments.path) or (
            self.places,
            recovery.ReplayPoint(FIRST, 0),
        )
        rooms = places.rooms()
        gone = rooms.keys() - set(segments.numbers())
        places.drop(gone)
        found = recover(segments, places, since.extent)
        if gone or found.records:
            rooms = places.rooms()
        live = {number: records for number, (records, _) in rooms.items()}
        segments.adopt(live, max(found.batch, since.batch))
        self.used_bytes = sum(granules for _, granules in rooms.values()) * GRANULE_BYTES
        self.places = places
        return found.records

    async def close(self) -> None:
        """End what is under way, and let go of the folder."""
        await self._syncing.end()
        await self._checkpoints.end(self.places)
        await asyncio.to_thread(self._pool.shutdown, wait=True)
        await asyncio.to_thread(self._segments.close)

    async def work(self, call: Callable[[], T]) -> T:
        """Return what `call` returns, in one of the store's threads. Once begun, it ends."""
        return await asyncio.get_running_loop().run_in_executor(self._pool, call)

    # ------------------------------------------------------------ the index

    def __len__(self) -> int:
        return len(self.places)

    def find(self, payload_id: PayloadId) -> IndexEntry | None:
        """Return where a payload that is durable here lies, or None."""
        return self.places.find(payload_id)

    # ------------------------------------------------------------ staging

    def begin(self, payload: Payload) -> IncomingPayload:
        """Reserve the room of a payload. End it by `finish` or `abort`.

        Raises:
            ArenaFullError: the store is full.
            PayloadDiskError: the disk failed before.
        """
        self._check_disk()
        incoming = IncomingPayload(payload)
        if self.used_bytes + incoming.room_bytes > self.capacity_bytes:
            raise ArenaFullError(
                f"{self.used_bytes} bytes of payload are stored",
                field="payload_max",
                limit=f"{self.capacity_bytes} bytes",
            )
        self.used_bytes += incoming.room_bytes
        return incoming

    async def write(
        self,
        incoming: IncomingPayload,
        data: memoryview,
        first: Callable[[], None] | None = None,
        *,
        is_brief: bool = False,
    ) -> None:
        """Take the next bytes of a payload; nobody may change them any more.

        Args:
            incoming: from `begin`.
            data: the bytes.
            first: what to do before in the same thread, such as checking them; what it raises
                is raised.
            is_brief: whether that takes so little that the loop may do it.

        Raises:
            TooLargeError: they are more than was announced.
            ArenaFullError: the disk is full.
            PayloadDiskError: the disk failed.
        """
        self._check_disk()
        size, start = incoming.payload.size_bytes, incoming.written
        if start + data.nbytes > size:
            raise TooLargeError(
                f"{start + data.nbytes} bytes came", field="payload", limit=f"{size} bytes"
            )
        incoming.written += data.nbytes
        if data.nbytes == size <= PIECE_BYTES:  # it is written in one go with its syncs
            if first is not None and is_brief:
                first()
            elif first is not None:
                await self.work(first)
            incoming.held = data
            return

        def write() -> None:
            if first is not None:
                first()
            if incoming.extent is None:
                incoming.extent = self._segments.reserve(incoming.offset + size)
                incoming.fd = self._segments.open(incoming.extent.segment)
            with disk_errors("write a payload"):
                write_at(incoming.fd, [data], incoming.extent.offset + incoming.offset + start)

        try:
            incoming.busy = self._pool.submit(write)
            await asyncio.wrap_future(incoming.busy)
        except PayloadDiskError as error:
            raise self._break(error) from error

    async def finish(self, incoming: IncomingPayload, digest: bytes) -> None:
        """Make a payload durable.

        Raises:
            InvalidArgumentError: bytes are missing.
            ArenaFullError: the disk is full.
            PayloadDiskError: the disk failed.
        """
        self._check_disk()
        payload = replace(incoming.payload, digest=digest)
        if incoming.written != payload.size_bytes or incoming.is_over:
            raise InvalidArgumentError(
                f"{incoming.written} bytes came",
                field="payload",
                limit=f"{payload.size_bytes} bytes",
            )
        incoming.is_over = True
        whole = CompletedPayload(
            payload, incoming.offset, incoming.held, incoming.extent, incoming.fd
        )
        await self._syncing.commit(whole)

    def _settle(self, whole: CompletedPayload, outcome: CommitResult) -> None:
        """Put a payload into the index, or raise why it is not durable."""
        extent, error = outcome
        if error is None and self.broken is not None:  # another sync heard of it first
            error = self.broken
        if error is None and extent is not None:
            payload = whole.payload
            replaced = self.places.put(payload.id, IndexEntry(extent, payload.deadline_ms))
            self._segments.settle([extent])
            if replaced is not None:  # by the same bytes
                self.used_bytes -= replaced.extent.room_bytes
                self._let_go([replaced.extent])
            self._checkpoints.changed(self.places, 1)
            return
        self.used_bytes -= room_bytes(whole.offset + whole.payload.size_bytes)
        if isinstance(error, PayloadDiskError):
            self._break(error)
            self._check_disk()
        if extent is not None:
            self._let_go([extent])
        raise error or InternalError("a payload was neither written nor refused")

    def abort(self, incoming: IncomingPayload) -> None:
        """Give up a payload that is not finished; called again, or after that, it does nothing."""
        if incoming.is_over:
            return
        incoming.is_over = True
        self.used_bytes -= incoming.room_bytes
        if incoming.busy is not None:  # a write whose caller was cancelled goes on in its thread
            incoming.busy.add_done_callback(lambda _: self._discard(incoming))

    def _discard(self, incoming: IncomingPayload) -> None:
        if incoming.fd >= 0:
            os.close(incoming.fd)
        if incoming.extent is not None:
            self._free([incoming.extent])

    # ------------------------------------------------------------ reading

    @contextmanager
    def _reading(self, payload_id: PayloadId) -> Iterator[Extent]:
        """Keep the bytes of a payload where they are for the time of a `with`.

        Raises:
            ChecksumError: it is not here.
        """
        place = self.find(payload_id)
        if place is None:
            raise ChecksumError("the payload is not here", field="payload")
        extent = place.extent
        self._readers[extent] += 1
        try:
            yield extent
        finally:
            self._readers[extent] -= 1
            if not self._readers[extent]:
                del self._readers[extent]
                if extent in self._doomed:
                    self._doomed.remove(extent)
                    self._let_go([extent])

    def _head(self, fd: int, extent: Extent, payload_id: PayloadId) -> RecordHeader:
        head = self._segments.head(fd, extent)
        if head.payload.id != payload_id:
            raise ChecksumError("another payload lies here", field="payload")
        return head

    async def heads(self, ids: Sequence[PayloadId]) -> list[Payload | None]:
        """Return what is known of payloads; None for one that is damaged, or not here.

        Raises:
            PayloadDiskError: the disk failed.
        """
        places = [self.find(payload_id) for payload_id in ids]

        def read(payload_id: PayloadId, place: IndexEntry | None) -> Payload | None:
            if place is None:
                return None
            try:
                with self._segments.opened(place.extent.segment) as fd:
                    return self._head(fd, place.extent, payload_id).payload
            except ChecksumError:
                return None

        return await self.work(lambda: list(map(read, ids, places)))

    async def head(self, payload_id: PayloadId) -> Payload:
        """Return all that is known of a payload.

        Raises:
            ChecksumError: it is damaged, or not here.
            PayloadDiskError: the disk failed.
        """
        (found,) = await self.heads([payload_id])
        if found is None:
            raise ChecksumError("the payload is damaged, or not here", field="payload")
        return found

    async def load(self, payload_id: PayloadId) -> tuple[Payload, bytearray]:
        """Return a payload with all its bytes, every one of them verified.

        Raises:
            ChecksumError: it is damaged, or not here.
            PayloadDiskError: the disk failed.
        """
        with self._reading(payload_id) as extent:

            def read() -> tuple[Payload, bytearray]:
                with self._segments.opened(extent.segment) as fd:
                    payload, start, _, _ = self._head(fd, extent, payload_id)
                    data = read_at(fd, payload.size_bytes, extent.offset + start)
                check = PayloadVerifier(payload)
                check.feed(memoryview(data))
                check.finish()
                return payload, data

            return await self.work(read)

    async def pieces(self, payload_id: PayloadId) -> AsyncIterator[memoryview]:
        """Yield the bytes of a payload, at most 1 MiB at once, each frame verified at its end.

        Raises:
            ChecksumError: it is damaged or not here; what was yielded is void then.
            PayloadDiskError: the disk failed.
        """
        with self._reading(payload_id) as extent:
            fd = await self.work(lambda: self._segments.open(extent.segment))
            try:
                payload, head, _, _ = await self.work(lambda: self._head(fd, extent, payload_id))
                check, size, first = (
                    PayloadVerifier(payload),
                    payload.size_bytes,
                    extent.offset + head,
                )
                for start in range(0, size, PIECE_BYTES):
                    yield await self.work(
                        lambda start=start: check.read(
                            fd, first + start, min(PIECE_BYTES, size - start)
                        )  # type: ignore[misc]
                    )
                check.finish()
            finally:
                os.close(fd)

    # ------------------------------------------------------------ removing

    async def remove(self, ids: Iterable[PayloadId]) -> None:
        """Remove payloads; their room is free when it returns, or nobody reads them any more.

        Raises:
            PayloadDiskError: the disk failed.
        """
        gone = [place.extent for each in ids if (place := self.places.remove(each)) is not None]
        free = [extent for extent in gone if extent not in self._readers]
        self._doomed.update(extent for extent in gone if extent in self._readers)
        await self.work(lambda: self._segments.free(free))
        self.used_bytes -= sum(extent.room_bytes for extent in gone)
        self._checkpoints.changed(self.places, len(gone))

    async def spoiled(self, payload_id: PayloadId) -> None:
        """Count and remove a payload that turned out to be damaged."""
        self.corrupt += 1
        await self.remove([payload_id])
        self._checkpoints.soon(self.places)  # or the next start takes it for a whole one

    def _let_go(self, extents: Collection[Extent]) -> None:
        self._pool.submit(self._free, extents)

    def _free(self, extents: Collection[Extent]) -> None:
        try:
            self._segments.free(extents)
        except (PayloadDiskError, ArenaFullError, ChecksumError) as error:
            _LOG.warning("the room of a payload stays taken until the next start: %s", error)

    def _check_disk(self) -> None:
        if self.broken is not None:
            raise PayloadDiskError(self.broken.message, field=self.broken.field)

    def _break(self, error: PayloadDiskError) -> PayloadDiskError:
        self.broken = self.broken or error
        return error
