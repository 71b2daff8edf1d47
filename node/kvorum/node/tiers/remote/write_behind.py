"""Write-behind and read-through between the cold tier and a remote store.

Newly demoted blocks are uploaded from a bounded queue that drops its oldest entries. Blocks that a
lookup missed are downloaded, so that the next lookup finds them.
Deleted blocks must not return. Deletes have their own queue and run first, and a block with a
pending delete is not downloaded. If pending deletes are lost, `DeleteWatermark` blocks all older
data.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError
from kvorum.node.driver import Driver
from kvorum.node.engine.events import (
    AbortReplica,
    BeginReplica,
    CommitReplica,
    NamespaceId,
    Outcome,
    ReplicaBlock,
    ReplicaGrant,
)
from kvorum.node.tiers.cold.io import copy
from kvorum.node.tiers.cold.store import SegmentStore
from kvorum.node.tiers.remote.base import ColdName, ColdStore, ColdValue
from kvorum.node.tiers.settings import RemoteSettings

_PAUSE_S: Final = 1.0
_CLOSE_S: Final = 1.5
_BATCH_BYTES: Final = 8 << 20
_ABSENT_MAX: Final = 65_536
_ABSENT_MS: Final = 30_000


class DeleteWatermark:
    """The time up to which remote blocks may have missed a delete and must not be read back.

    A marker file exists while deletes are pending. Finding it at startup, or overflowing the delete
    queue, raises `floor_ms` (Unix time, 0 for none) to the present.
    """

    def __init__(self, directory: Path) -> None:
        self._marker = directory / "deletes.waiting"
        self._file = directory / "recall.floor"
        self._is_marked = False
        self.floor_ms = 0

    def start(self, now_ms: int) -> None:
        """Load the watermark, and raise it if the previous process left deletes pending.

        Raises:
            InvalidArgumentError: the watermark file is unreadable.
        """
        try:
            if self._file.exists():
                self.floor_ms = int(self._file.read_text())
        except (OSError, ValueError) as error:
            raise InvalidArgumentError(
                f"cannot read the delete watermark {self._file}", field="cold_dir"
            ) from error
        if self._marker.exists():
            self.raise_to(now_ms)
            self._is_marked = True
            self.unmark()

    def mark(self) -> None:
        """Record that deletes are pending."""
        if not self._is_marked:
            self._is_marked = True
            self._marker.touch()

    def unmark(self) -> None:
        """Record that no deletes are pending."""
        if self._is_marked:
            self._is_marked = False
            self._marker.unlink(missing_ok=True)

    def raise_to(self, now_ms: int) -> None:
        """Raise the watermark to `now_ms` and persist it."""
        self.floor_ms = max(self.floor_ms, now_ms)
        fresh = self._file.with_suffix(".new")
        fresh.write_text(str(self.floor_ms))
        fresh.replace(self._file)


@dataclass(slots=True)
class RemoteCounters:
    """Block and byte counts since startup."""

    stored_blocks: int = 0
    stored_bytes: int = 0
    overflowed: int = 0
    failed: int = 0
    deleted: int = 0
    deletes_lost: int = 0
    recalled: int = 0
    recall_misses: int = 0
    recall_refused: int = 0
    corrupt: int = 0


class RemoteTier:
    """Runs the upload, delete and download queues of a remote store."""

    def __init__(
        self,
        driver: Driver,
        segments: SegmentStore,
        store: ColdStore,
        settings: RemoteSettings,
        directory: Path,
    ) -> None:
        self.counters = RemoteCounters()
        self._driver = driver
        self._segments = segments
        self._store = store
        self._settings = settings
        self._watermark = DeleteWatermark(directory)
        self._puts: OrderedDict[ColdName, tuple[int, ReplicaBlock, int]] = OrderedDict()
        self._deletes: OrderedDict[ColdName, None] = OrderedDict()
        self._recalls: OrderedDict[ColdName, None] = OrderedDict()
        self._queued_bytes = 0
        self._purges: dict[NamespaceId, None] = {}
        self._absent: OrderedDict[ColdName, int] = OrderedDict()
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()
        self._closing = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Load the delete watermark and start the background tasks."""
        self._watermark.start(self._driver.clock.now_ms())
        loop = asyncio.get_running_loop()
        self._tasks = [
            loop.create_task(self._run(), name="cold-persistence"),
            loop.create_task(self._run_recalls(), name="cold-recall"),
        ]

    def put_soon(self, block: ReplicaBlock, handle: int) -> None:
        """Queue the upload of a block that has a cold copy."""
        name = ColdName(block.namespace, block.key)
        if self._closing.is_set():
            return
        size = sum(map(sum, block.frame_sizes))
        self._forget_put(name)
        self._puts[name] = (handle, block, size)
        self._queued_bytes += size
        while self._queued_bytes > self._settings.queue_bytes_max and len(self._puts) > 1:
            self._forget_put(next(iter(self._puts)))
            self.counters.overflowed += 1
        self._wake.set()

    def delete_soon(self, namespace: NamespaceId, key: bytes) -> None:
        """Queue a remote delete, and block downloads of the block from now on."""
        name = ColdName(namespace, key)
        self._forget_put(name)
        self._recalls.pop(name, None)
        self._deletes[name] = None
        self._watermark.mark()
        if len(self._deletes) > self._settings.deletes_max:
            self._deletes.popitem(last=False)
            self.counters.deletes_lost += 1
            self._watermark.raise_to(self._driver.clock.now_ms())
        self._wake.set()

    def purge_soon(self, namespace: NamespaceId) -> None:
        """Queue the deletion of a namespace, and block its downloads until then."""
        self._watermark.mark()
        self._purges[namespace] = None
        self._wake.set()

    def recall_soon(self, namespace: NamespaceId, keys: Sequence[bytes]) -> None:
        """Queue downloads of missed blocks, as far as the queue has space."""
        now_ms = self._driver.clock.now_ms()
        for key in keys:
            name = ColdName(namespace, key)
            if self._absent.get(name, 0) > now_ms:
                continue
            if len(self._recalls) >= self._settings.recalls_max or self._has_pending_delete(name):
                self.counters.recall_refused += 1
            else:
                self._recalls[name] = None
        self._wake.set()

    def _has_pending_delete(self, name: ColdName) -> bool:
        return name in self._deletes or name.namespace in self._purges

    async def close(self) -> None:
        """Drain the queues for a short time, then stop."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_S):
                await self._idle.wait()
        self._closing.set()
        self._wake.set()
        for task in self._tasks:
            await task
        await self._store.close()

    # Uploads and deletes

    async def _run(self) -> None:
        while not self._closing.is_set():
            if self._purges:
                succeeded = await self._purge(next(iter(self._purges)))
            elif self._deletes:
                succeeded = await self._delete_some()
            elif self._puts:
                succeeded = await self._put_some()
            else:
                self._watermark.unmark()
                self._idle.set()
                await self._wait()
                self._idle.clear()
                continue
            if not succeeded:
                await self._pause()

    async def _delete_some(self) -> bool:
        names = list(self._deletes)[: self._settings.batch_items_max]
        answers = await self._store.delete(names, self._settings.call_s_max)
        for name, answer in zip(names, answers, strict=True):
            if answer is None:
                self._deletes.pop(name, None)
                self.counters.deleted += 1
        return all(answer is None for answer in answers)

    async def _purge(self, namespace: NamespaceId) -> bool:
        """Queue the deletes of all blocks of a namespace."""
        try:
            async for name in self._store.names(namespace):
                self.delete_soon(*name)
        except KvorumError:
            return False
        del self._purges[namespace]
        return True

    async def _put_some(self) -> bool:
        values, taken, size = list[ColdValue](), list[tuple[ColdName, int]](), 0
        for name in list(self._puts)[: self._settings.batch_items_max]:
            handle, block, block_bytes = self._puts[name]
            size += block_bytes
            if values and size > _BATCH_BYTES:
                break
            taken.append((name, handle))
            value = await self._read(handle, block)
            if value is None:
                self._forget_put(name)
            else:
                values.append(value)
        answers = await self._store.put(values, self._settings.call_s_max)
        handles = dict(taken)
        for value, answer in zip(values, answers, strict=True):
            name = value.name
            if answer is None:
                self.counters.stored_blocks += 1
                self.counters.stored_bytes += sum(part.nbytes for part in value.parts)
                self._absent.pop(name, None)
            else:
                self.counters.failed += 1
            # A block deleted or replaced meanwhile has a newer queue entry, which must stay.
            is_done = answer is None or not answer.retryable
            if is_done and name in self._puts and self._puts[name][0] == handles[name]:
                self._forget_put(name)
        return all(answer is None or not answer.retryable for answer in answers)

    async def _read(self, handle: int, block: ReplicaBlock) -> ColdValue | None:
        if handle not in self._segments.catalog:
            return None
        sizes = [sum(frames) for frames in block.frame_sizes]
        parts = [memoryview(mmap.mmap(-1, max(size, 1)))[:size] for size in sizes]
        [error] = await self._segments.read([(handle, block, parts)])
        if error is not None:
            self._segments.on_lost([handle])
            return None
        return ColdValue(block, parts)

    def _forget_put(self, name: ColdName) -> None:
        queued = self._puts.pop(name, None)
        if queued is not None:
            self._queued_bytes -= queued[2]

    # Downloads

    async def _run_recalls(self) -> None:
        while not self._closing.is_set():
            if not self._recalls:
                await self._wait()
                continue
            names = list(self._recalls)[: self._settings.batch_items_max]
            answers = await self._store.get(names, self._settings.call_s_max)
            for name, answer in zip(names, answers, strict=True):
                wanted = name in self._recalls and not self._has_pending_delete(name)
                self._recalls.pop(name, None)
                if isinstance(answer, ColdValue) and wanted:
                    await self._take(name, answer)
                elif isinstance(answer, ChecksumError):
                    self.counters.corrupt += 1
                    self.delete_soon(*name)  # a retry would fail again
                else:
                    self.counters.recall_misses += 1
                    if answer is None:  # cache only confirmed absence, not errors
                        self._miss(name)

    def _miss(self, name: ColdName) -> None:
        """Add a block to the negative cache."""
        self._absent[name] = self._driver.clock.now_ms() + _ABSENT_MS
        if len(self._absent) > _ABSENT_MAX:
            self._absent.popitem(last=False)

    async def _take(self, name: ColdName, value: ColdValue) -> None:
        """Insert a block as a replica write, so that the engine applies tombstones and versions."""
        if value.block.stored_ms <= self._watermark.floor_ms:
            self.counters.recall_refused += 1
            return
        try:
            grant = self._driver.tell(BeginReplica(value.block))
        except KvorumError as error:
            grant = error
        if not isinstance(grant, ReplicaGrant):
            self.counters.recall_refused += 1
            return
        try:
            for extent, part in zip(grant.extents, value.parts, strict=True):
                await asyncio.to_thread(copy, self._driver.view(extent), part)
        except BaseException:
            self._driver.tell(AbortReplica(grant.id))
            raise
        if self._has_pending_delete(name):
            self._driver.tell(AbortReplica(grant.id))
            return
        self.counters.recalled += self._driver.tell(CommitReplica(grant.id)) is Outcome.STORED

    async def _wait(self) -> None:
        self._wake.clear()
        await self._wake.wait()

    async def _pause(self) -> None:
        """Pause after a store failure."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._closing.wait(), _PAUSE_S)
