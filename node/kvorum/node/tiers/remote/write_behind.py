"""Write-behind and read-through between the cold tier and a remote store.

Newly demoted blocks are uploaded from a bounded queue that drops its oldest entries. Blocks that a
lookup missed are downloaded, so that the next lookup finds them.
Deleted blocks must not return. Deletes have their own queue, and a block with a pending delete is
not downloaded. If that queue is full, the namespace with the most deletes is purged instead. If a
crash loses pending deletes, `DeleteWatermark` blocks all older data. Deletes, namespace purges and
uploads take turns, so a store that refuses one kind gets the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import mmap
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.core.owners import tags_of
from kvorum.node.engine.events.base import NamespaceId, Outcome, ReplicaBlock
from kvorum.node.engine.events.blocks import AbortReplica, BeginReplica, CommitReplica, ReplicaGrant
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.cold.drives import Drives
from kvorum.node.tiers.errors import ColdStoreError
from kvorum.node.tiers.parts import copy
from kvorum.node.tiers.remote.base import ColdName, ColdStore, ColdValue
from kvorum.node.tiers.remote.watermark import DeleteWatermark
from kvorum.node.tiers.settings import RemoteSettings

_LOG: Final = logging.getLogger(__name__)

_PAUSE_S: Final = 1.0
_CLOSE_S: Final = 1.5
_BATCH_BYTES: Final = 8 << 20
_ABSENT_MAX: Final = 65_536
_ABSENT_MS: Final = 30_000


@dataclass(slots=True)
class RemoteCounters:
    """Block and byte counts since startup."""

    stored_blocks: int = 0
    stored_bytes: int = 0
    overflowed: int = 0
    failed: int = 0
    deleted: int = 0
    deletes_failed: int = 0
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
        segments: Drives,
        store: ColdStore,
        settings: RemoteSettings,
        state_dir: Path,
    ) -> None:
        self.counters = RemoteCounters()
        self._driver = driver
        self._segments = segments
        self._store = store
        self._settings = settings
        self.watermark = DeleteWatermark(state_dir)
        self._puts: OrderedDict[ColdName, tuple[int, ReplicaBlock, int]] = OrderedDict()
        self._deletes: OrderedDict[ColdName, None] = OrderedDict()
        self._recalls: OrderedDict[ColdName, None] = OrderedDict()
        self._queued_bytes = 0
        self._purges: dict[NamespaceId, AsyncIterator[ColdName] | None] = {}  # listings in progress
        self._block_bytes: dict[NamespaceId, int] = {}  # of the largest block seen
        self._retry_at_s: dict[str, float] = {}  # by kind of work that is failing
        self._absent: OrderedDict[ColdName, int] = OrderedDict()
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()
        self._closing = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def is_purging(self) -> bool:
        """Whether the store still has blocks that were deleted."""
        return bool(self._purges or self._deletes)

    async def start(self) -> None:
        """Load the delete watermark and start the background tasks."""
        now_ms = self._driver.clock.now_ms()
        self.watermark.start(now_ms)
        await asyncio.gather(*(self.watermark.adopt(one, now_ms) for one in self._segments.working))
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
        self._note_size(block)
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
        self.watermark.mark()
        self._idle.clear()
        if len(self._deletes) > self._settings.deletes_max:
            self._purge_busiest()
        self._wake.set()

    async def erase(self, namespace: NamespaceId, tag: int) -> None:
        """Delete the blocks that the erasure of a tag covers; raises `KvorumError`."""
        for name, (_, block, _) in list(self._puts.items()):  # some may be on their way
            if name.namespace == namespace and tag in tags_of(block.owner):
                self.delete_soon(namespace, name.key)
        marks: list[ColdName] = []
        async for mark in self._store.marks(namespace, tag):
            marks.append(mark)
            if len(marks) == self._settings.batch_items_max:
                await self._delete_marked(marks)
                marks = []
        await self._delete_marked(marks)

    async def _delete_marked(self, marks: Sequence[ColdName]) -> None:
        """The marks go last, so that a repeated erasure finds what this one has left."""
        for names in ([mark._replace(mark="") for mark in marks], marks):
            if error := next(filter(None, await self._delete(names)), None):
                raise error

    def _purge_busiest(self) -> None:
        """Replace the deletes of the namespace that has the most with a purge."""
        ((namespace, count),) = Counter(name.namespace for name in self._deletes).most_common(1)
        message = "too many deletes wait for the remote store, so it is purged of %s/%s: count=%d"
        _LOG.warning(message, *namespace, count)
        for name in [name for name in self._deletes if name.namespace == namespace]:
            del self._deletes[name]
        self.counters.deletes_lost += count
        self.purge_soon(namespace)

    def purge_soon(self, namespace: NamespaceId) -> None:
        """Queue the deletion of a namespace, and block its downloads until then."""
        self.watermark.mark()
        self._purges[namespace] = None  # a listing in progress has missed the later uploads
        self._block_bytes.pop(namespace, None)
        self._idle.clear()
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
        await self._settle_watermark()
        await self._store.close()

    # Uploads and deletes

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        kinds = (
            ("delete", self._deletes, self._delete_some),
            ("purge", self._purges, self._purge_some),
            ("put", self._puts, self._put_some),
        )
        while not self._closing.is_set():
            worked = False
            for kind, queue, work in kinds:
                if queue and loop.time() >= self._retry_at_s.get(kind, 0.0):
                    worked = True
                    self._record(kind, await work(), loop.time())
            await self._settle_watermark()
            if not (self._deletes or self._purges or self._puts):
                self._idle.set()
                await self._wait()
                self._idle.clear()
            elif not worked:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_PAUSE_S):
                        await self._wait()

    def _record(self, kind: str, error: KvorumError | None, now_s: float) -> None:
        """Pause a kind of work after a failure; log when it starts and stops failing."""
        if error is None:
            if self._retry_at_s.pop(kind, None) is not None:
                _LOG.info("remote store recovered: operation=%s", kind)
            return
        if kind not in self._retry_at_s:
            _LOG.warning("remote store failing, will retry: operation=%s: %s", kind, error)
        self._retry_at_s[kind] = now_s + _PAUSE_S

    async def _settle_watermark(self) -> None:
        """Make the watermark durable, and remove its marker if no delete is pending."""
        with contextlib.suppress(ColdStoreError):  # logged by `sync`; the marker stays
            await self.watermark.sync()
        if not (self._deletes or self._purges):
            self.watermark.unmark()

    async def _delete_some(self) -> KvorumError | None:
        names = list(islice(self._deletes, self._settings.batch_items_max))
        answers = await self._delete(names)
        for name, answer in zip(names, answers, strict=True):
            if answer is None:
                self._deletes.pop(name, None)
            elif name in self._deletes:
                self._deletes.move_to_end(name)  # a locked object must not block the others
        return next(filter(None, answers), None)

    async def _purge_some(self) -> KvorumError | None:
        """Delete the next blocks of a deleted namespace; after an error, list it again."""
        namespace, listing = next(iter(self._purges.items()))
        self._purges[namespace] = listing = listing or self._store.names(namespace)
        names: list[ColdName] = []
        try:
            while len(names) < self._settings.batch_items_max and (
                name := await anext(listing, None)
            ):
                names.append(name)
            error = next(filter(None, await self._delete(names)), None)
        except KvorumError as failure:
            error = failure
        is_repeated = self._purges.pop(namespace) is None  # the others go first next time
        if error is not None or is_repeated:
            self._purges[namespace] = None
        elif names:
            self._purges[namespace] = listing
        return error

    async def _delete(self, names: Sequence[ColdName]) -> list[KvorumError | None]:
        answers = await self._store.delete(names, self._settings.call_s_max)
        self.counters.deleted += answers.count(None)
        self.counters.deletes_failed += len(answers) - answers.count(None)
        return answers

    async def _put_some(self) -> KvorumError | None:
        values, taken, size = list[ColdValue](), list[tuple[ColdName, int]](), 0
        batch = list(islice(self._puts.items(), self._settings.batch_items_max))
        for name, (handle, block, block_bytes) in batch:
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
                if answer is None:  # it replaced the value that an earlier delete was meant for
                    self._deletes.pop(name, None)
        return next((answer for answer in answers if answer and answer.retryable), None)

    async def _read(self, handle: int, block: ReplicaBlock) -> ColdValue | None:
        if handle not in self._segments:
            return None
        sizes = [sum(frames) for frames in block.frame_sizes]
        parts = [memoryview(mmap.mmap(-1, max(size, 1)))[:size] for size in sizes]
        [error] = await self._segments.read([(handle, block, parts)])
        if error is not None:
            self._segments.report_unread(handle, error)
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
            await self._recall(self._next_recalls())

    def _next_recalls(self) -> list[ColdName]:
        """Return a batch of limited size, judged by each namespace's largest block so far."""
        names, size = list[ColdName](), 0
        for name in islice(self._recalls, self._settings.batch_items_max):
            size += self._block_bytes.get(name.namespace, _BATCH_BYTES)
            if names and size > _BATCH_BYTES:
                break
            names.append(name)
        return names

    def _note_size(self, block: ReplicaBlock) -> None:
        known = self._block_bytes.get(block.namespace, 0)
        self._block_bytes[block.namespace] = max(known, sum(map(sum, block.frame_sizes)))

    async def _recall(self, names: Sequence[ColdName]) -> None:
        answers = await self._store.get(names, self._settings.call_s_max)
        for name, answer in zip(names, answers, strict=True):
            wanted = name in self._recalls and not self._has_pending_delete(name)
            self._recalls.pop(name, None)
            if isinstance(answer, ColdValue) and wanted:
                self._note_size(answer.block)
                await self._take(name, answer)
            elif isinstance(answer, ChecksumError):
                self.counters.corrupt += 1
                self.delete_soon(name.namespace, name.key)  # a retry would fail again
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
        if value.block.stored_ms <= self.watermark.floor_ms:
            self.counters.recall_refused += 1
            return
        try:
            # The store has all deletes that are not pending.
            grant = self._driver.apply(BeginReplica(value.block._replace(sender_lag_ms=0)))
        except KvorumError as error:
            grant = error
        if not isinstance(grant, ReplicaGrant):
            self.counters.recall_refused += 1
            return
        try:
            for extent, part in zip(grant.extents, value.parts, strict=True):
                await asyncio.to_thread(copy, self._driver.view(extent), part)
        except BaseException:
            self._driver.apply(AbortReplica(grant.id))
            raise
        if self._has_pending_delete(name):
            self._driver.apply(AbortReplica(grant.id))
            return
        self.counters.recalled += self._driver.apply(CommitReplica(grant.id)) is Outcome.STORED

    async def _wait(self) -> None:
        if not self._closing.is_set():
            self._wake.clear()
            await self._wake.wait()
