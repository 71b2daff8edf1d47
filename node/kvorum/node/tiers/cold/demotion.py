"""Copies stored blocks to the drives in the background, so that eviction needs no I/O."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from kvorum.core import error_fields
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.status.disk_status import FLUSH_PROGRESS, Unwritten
from kvorum.node.engine.events.base import Extent, NamespaceId, ReplicaBlock
from kvorum.node.engine.events.blocks import CorruptPart, EndRead
from kvorum.node.engine.events.tiers import (
    BeginDemote,
    DemoteBlocks,
    Demotion,
    DemotionBatch,
    ForgetCold,
    ListInUse,
    ListUnpinnedCopies,
    NewCopy,
    SetCold,
)
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.cold.drive import Drive
from kvorum.node.tiers.cold.drives import Drives
from kvorum.node.tiers.cold.segments.io import DecodingSource
from kvorum.node.tiers.cold.segments.store import WriteItem
from kvorum.node.tiers.parts import check_part
from kvorum.node.tiers.settings import TieringSettings
from kvorum.system import periodic
from kvorum.system.periodic import wait_for_event

_LOG: Final = logging.getLogger(__name__)

_DAY_S: Final = 86_400
_BURSTS_PER_DAY: Final = 24
"""One such share of `cold_daily_max` can be written at once."""
_RETRY_S: Final = 0.25
_IDLE_S: Final = 1.0
"""Without a backlog, only a drive that has lost space needs a writer. It is measured as often."""
_FAILED_S: Final = 2.0
_PROGRESS_S: Final = 2.0
_TICK_S: Final = 0.001
"""Resolution of the event loop's clock."""
_ROUND_BLOCKS: Final = 256
_DROP_BLOCKS: Final = 4_096
"""Copies of unpinned blocks that are dropped at once."""
_ROUND_BYTES: Final = 64 << 20
_ROUND_S: Final = 0.5
"""A round exceeds `_ROUND_BYTES` only if it ends within this time, as stores may wait for it."""
_RECODE_BACKLOG_SHARE_MAX: Final = 0.5
"""With more of the arena unwritten, blocks are written without waiting to be compressed."""
_ARENA_SHARES: Final = 8
"""The blocks being written cannot be evicted, so they take at most one such share of the arena."""


@dataclass(slots=True)
class DemotionCounters:
    """Block and byte counts since startup."""

    copied_blocks: int = 0
    copied_bytes: int = 0
    outdated: int = 0
    failed: int = 0
    corrupt: int = 0


class _Written(NamedTuple):
    """A block whose record is durable, and that record's `recoded`."""

    block: ReplicaBlock
    handle: int
    recoded: tuple[int, ...]

    @property
    def raw_bytes(self) -> int:
        """The size of the block."""
        return sum(map(sum, self.block.frame_sizes))

    @property
    def saved_bytes(self) -> int:
        """What the record saves by compression."""
        return self.raw_bytes - sum(self.recoded[::2]) if self.recoded else 0


class WriteBudget:
    """A token bucket that allows `daily_bytes` in any 24 hours, 1/24 of it at once; 0 for all."""

    def __init__(self, daily_bytes: int) -> None:
        self.daily_bytes = daily_bytes
        self._burst_bytes = daily_bytes / _BURSTS_PER_DAY
        self._left_bytes = self._burst_bytes
        self._written_bytes = 0
        self._at_s: float | None = None

    def left_bytes(self, written_bytes: int, now_s: float) -> float:
        """Return how much may be written now, given the total written so far; negative in debt."""
        if not self.daily_bytes:
            return float("inf")
        passed_s = 0.0 if self._at_s is None else now_s - self._at_s
        earned = passed_s * (self.daily_bytes - self._burst_bytes) / _DAY_S
        self._left_bytes = min(self._left_bytes + earned, self._burst_bytes)
        self._left_bytes -= written_bytes - self._written_bytes
        self._written_bytes, self._at_s = written_bytes, now_s
        return self._left_bytes


class Demoter:
    """Runs one writer per drive. Each copies the unwritten blocks of its slots in rounds.

    `on_copied`, if given, receives each copied block and its handle.

    Attributes:
        knows_use: whether the blocks in use before the restart are known. Until then a full drive
            takes no writes, because it might evict them.
        recoding: returns the namespaces whose new blocks are about to be compressed.
    """

    def __init__(
        self,
        driver: Driver,
        drives: Drives,
        settings: TieringSettings,
        recoding: Callable[[], Collection[NamespaceId]],
        on_copied: Callable[[ReplicaBlock, int], None] | None,
    ) -> None:
        self.counters = DemotionCounters()
        self._on_copied = on_copied
        self.knows_use = False
        self.recoding = recoding
        self._driver = driver
        self._drives = drives
        self._settings = settings
        self._budget = WriteBudget(settings.daily_bytes_max)
        self._writers: dict[Drive, asyncio.Task[None]] = {}
        self._poller: asyncio.Task[None] | None = None
        self._round_ended: asyncio.Future[bool] | None = None
        self._is_final = False
        self._pin_waiters = 0
        self._may_have_unpinned = settings.only_pins
        self._closing = asyncio.Event()
        self._changed = asyncio.Event()

    @property
    def is_over_budget(self) -> bool:
        """Whether the daily budget allows no write now."""
        return self._budget_bytes() <= 0

    @property
    def is_writing(self) -> bool:
        """Whether any drive in use has a round in progress."""
        return any(drive.health.fault is None for drive in self._writers)

    def start(self) -> None:
        """Start to look for unwritten blocks."""
        self._poller = asyncio.get_running_loop().create_task(self._poll(), name="cold-demotion")
        if self._settings.only_pins:
            self._driver.engine.watch_pins(self._on_pin_change)
        else:
            self._driver.engine.watch_keys(lambda *_: self.wake())

    def wake(self) -> None:
        """Look for unwritten blocks soon, because a block has arrived or has lost its copy."""
        self._changed.set()

    def next_round(self) -> asyncio.Future[bool] | None:
        """Return a future for the next round that copies blocks; None if nothing can be written.

        Its result is False if the writers stop without such a round.
        """
        self._start_writers()
        if not self.is_writing:
            return None
        if self._round_ended is None:
            self._round_ended = asyncio.get_running_loop().create_future()
        return self._round_ended

    async def write_pins(self, name: NamespaceId, keys: Sequence[bytes], timeout_s: float) -> None:
        """Wait until those of some blocks that are pinned have a copy, as their ancestors do.

        Raises:
            DeadlineError: the drives are too slow.
            OverloadedError: they have no room.
            UnavailableError: none works.
        """
        is_unwritten = partial(self._driver.engine.has_unwritten_pin, name, keys)
        self._pin_waiters += 1
        try:
            async with asyncio.timeout(timeout_s):
                # A round that has begun before the pin may find nothing, and be the last.
                for _ in range(2):
                    while is_unwritten() and (ended := self.next_round()) is not None:
                        if not await asyncio.shield(ended):
                            break
        except TimeoutError:
            raise DeadlineError("timed out writing pinned blocks", field=self._field) from None
        finally:
            self._pin_waiters -= 1
        if is_unwritten():
            raise self.pin_error()
        await self._drives.save_list()  # a drive that was behind may be off it

    @property
    def pin_capacity_bytes(self) -> int:
        """What the drives can hold of pins. Where they are also a cache, they keep half for it."""
        capacity_bytes = self._drives.pin_capacity_bytes
        if self._settings.only_pins:
            return capacity_bytes
        in_arena_bytes = self._driver.engine.settings.pinned_bytes_max
        return min(capacity_bytes, max(self._drives.capacity_bytes // 2, in_arena_bytes))

    @property
    def has_working_drive(self) -> bool:
        """Whether any drive is without a fault."""
        return any(drive.health.fault is None for drive in self._drives.all)

    def pin_error(self) -> KvorumError:
        """Return the error for a pin that cannot be written."""
        if not self.has_working_drive:
            return UnavailableError("cannot write pinned blocks: disk failure", field=self._field)
        return OverloadedError(
            "the disk has no room for more pinned blocks",
            field=error_fields.PINNED_MAX,
            limit=f"{self.pin_capacity_bytes} bytes",
            hint=f"unpin blocks, or give the members' `{self._field}` more space",
        )

    @property
    def _field(self) -> str:
        return "state_dir" if self._settings.only_pins else "cold_dir"

    def _on_pin_change(self) -> None:
        self._may_have_unpinned = True
        self.wake()

    def _drop_unpinned(self) -> None:
        """Drop the copies that no pin needs. Before the restore has ended, that is unknown."""
        if not self._may_have_unpinned or not self.knows_use:
            return
        handles = self._driver.apply(ListUnpinnedCopies(_DROP_BLOCKS))
        for handle in handles:
            self._drives.drop(handle)
        self._driver.apply(ForgetCold(handles))
        self._may_have_unpinned = len(handles) == _DROP_BLOCKS
        if self._may_have_unpinned:
            self.wake()

    async def flush(self, timeout_s: float) -> Unwritten:
        """Write the remaining blocks for up to `timeout_s`, those in use first.

        The result is empty if more time, working drives and the budget would have saved no block.
        """
        self._is_final = True
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        logged_s = loop.time()
        writable: list[Drive] = []
        while not self._closing.is_set() and (left_s := deadline_s - loop.time()) > 0:
            before, writable = writable, self._drives.writable(loop.time())
            if writable != before:  # the others take over from a drive that was suspended meanwhile
                self._start_writers()
            if self.is_writing:
                await asyncio.wait(self._writers.values(), timeout=min(left_s, _RETRY_S))
            elif not writable and self._awaits_drive(loop.time()):
                await asyncio.sleep(min(left_s, _RETRY_S))
            elif writable == self._drives.writable(loop.time()):
                return self._unwritten(is_late=False)
            if loop.time() - logged_s >= _PROGRESS_S:
                logged_s = loop.time()
                _LOG.info("%s%d", FLUSH_PROGRESS, self._driver.engine.unwritten_blocks)
        return self._unwritten(is_late=True)

    def _awaits_drive(self, now_s: float) -> bool:
        """Return whether blocks wait for a drive that may be in use again soon."""
        if self._drives.is_stopping or not self._driver.engine.unwritten_blocks:
            return False
        working = self._drives.working
        return any(one.health.fault is not None or one.paused_until_s > now_s for one in working)

    def _unwritten(self, *, is_late: bool) -> Unwritten:
        blocks = self._driver.engine.unwritten_blocks
        if not blocks:
            return Unwritten()
        if not self._drives.writable(asyncio.get_running_loop().time()):
            return Unwritten(blocks, "no drive takes writes: check their errors and free space")
        if self.is_over_budget:
            return Unwritten(blocks, "cold_daily_max allows no more writes")
        if is_late:
            return Unwritten(blocks, "the drives need more time: raise drain_s")
        return Unwritten()  # the drives have evicted the rest, or it exceeds a quota

    async def close(self) -> None:
        """Stop once the running rounds have ended."""
        self._closing.set()
        self.wake()
        if self._poller is not None:
            await asyncio.wait([self._poller, *self._writers.values()])

    async def copy_requested(self, request: DemoteBlocks) -> int:
        """Copy the blocks of `request` out of turn, and free the memory of those that have a copy.

        Raises:
            KvorumError: nothing was copied because of a store error.
        """
        if self.is_over_budget:
            return 0
        return await self._copy(self._driver.apply(request))

    async def _poll(self) -> None:
        has_changed = False
        while not self._closing.is_set():
            self._start_writers()
            if has_changed:
                await wait_for_event(self._closing, min(self._settings.period_s, _RETRY_S))
            # An unchanged backlog is mostly blocks that cannot be written, so it is scanned rarely.
            period_s = _RETRY_S if self._driver.engine.unwritten_blocks else _IDLE_S
            has_changed = await periodic.wait(self._changed, period_s)

    def _start_writers(self) -> None:
        if self._closing.is_set():
            return
        loop = asyncio.get_running_loop()
        self._drop_unpinned()
        has_backlog = self._driver.engine.unwritten_blocks > 0 or self._may_have_unpinned
        writable = self._drives.writable(loop.time()) if has_backlog else []
        for drive in self._drives.working:
            if drive not in self._writers and (drive in writable or self._must_evict(drive)):
                self._writers[drive] = loop.create_task(self._write(drive), name="cold-writer")

    async def _write(self, drive: Drive) -> None:
        """Run rounds until the drive's slots have no block to write."""
        try:
            has_more = True
            while has_more and not self._closing.is_set():
                has_more = await self._round(drive)
        except KvorumError as error:
            _LOG.warning("demotion failed: directory=%s: %s", drive.directory, error)
            drive.paused_until_s = asyncio.get_running_loop().time() + _FAILED_S
        finally:
            del self._writers[drive]
            if not self.is_writing:
                self._end_round(has_copied=False)

    def _end_round(self, *, has_copied: bool) -> None:
        ended, self._round_ended = self._round_ended, None
        if ended is not None:
            ended.set_result(has_copied)

    async def _round(self, drive: Drive) -> bool:
        """Copy the next blocks of a drive's slots; return whether there were any."""
        if self._must_evict(drive):
            in_use = None if self._settings.only_pins else partial(self._in_use, drive)
            await drive.store.reclaim(in_use)
        batch = self._begin(drive)
        if not batch.grant_id:
            return False
        loop, counters = asyncio.get_running_loop(), drive.store.counters
        started_s, before_bytes = loop.time(), counters.device_bytes
        await self._copy(batch)
        if self._settings.only_pins:  # a block may have been unpinned during its write
            self._on_pin_change()
        elapsed_s = max(loop.time() - started_s, _TICK_S)
        drive.written_bytes_s = (counters.device_bytes - before_bytes) / elapsed_s
        self._end_round(has_copied=True)
        return True

    def _begin(self, drive: Drive) -> DemotionBatch:
        """Open a read of the next blocks of a drive's slots."""
        store, only_pins = drive.store, self._settings.only_pins
        batch = DemotionBatch(0, ())
        slots = self._drives.slots_of(drive, asyncio.get_running_loop().time())
        may_evict = not only_pins and (self.knows_use or self._is_final)
        if slots is None or (store.is_full and not may_evict):
            return batch
        if not (only_pins or self._driver.engine.unwritten_blocks):  # saves a scan of the index
            return batch
        share = self._driver.engine.settings.capacity_bytes // _ARENA_SHARES // self._drives.usable
        timely_bytes = max(drive.written_bytes_s * _ROUND_S, _ROUND_BYTES)
        size = int(min(self._settings.demote_bytes_max, timely_bytes, share))
        size = min(size, store.space.segment_bytes)  # which `reclaim` keeps free
        largest = store.block_bytes_max
        if only_pins:  # the store would evict a file for a block that exceeds its limit
            free_bytes = store.space.limit_bytes - store.catalog.file_bytes
            largest = min(largest, free_bytes * 3 // 4)
        event = BeginDemote(size, _ROUND_BLOCKS, slots, largest, self._is_final)
        # A pin that a caller waits for may overdraw the budget, which later writes then repay.
        if only_pins or self._pin_waiters:
            batch = self._driver.apply(replace(event, only_pinned=True))
        budget_bytes = self._budget_bytes()
        if batch.grant_id or only_pins or budget_bytes <= 0:
            return batch
        size = int(min(size, budget_bytes))
        return self._driver.apply(replace(event, bytes_max=size, recoding=self._awaited()))

    def _awaited(self) -> Collection[NamespaceId]:
        """Return the namespaces whose compression the writers wait for, if they have time."""
        if self._is_final or self._round_ended is not None or not (names := self.recoding()):
            return ()
        return names if self._driver.engine.unwritten_share <= _RECODE_BACKLOG_SHARE_MAX else ()

    def _must_evict(self, drive: Drive) -> bool:
        store = drive.store
        if drive.health.fault is not None or not store.is_full:
            return False
        # The reserve cannot wait for the restore, which may itself need space in `state_dir`.
        uses_reserve = store.catalog.file_bytes > store.space.limit_bytes
        return self.knows_use or self._is_final or uses_reserve

    def _in_use(self, drive: Drive, sequences: Sequence[int], since_ms: int | None) -> list[int]:
        handles = self._driver.apply(ListInUse(since_ms, drive.handles(sequences)))
        return drive.sequences(handles)

    def _budget_bytes(self) -> float:
        now_s = asyncio.get_running_loop().time()
        return self._budget.left_bytes(self._drives.device_bytes, now_s)

    async def _copy(self, batch: DemotionBatch) -> int:
        """Write a batch and register its copies; return their number.

        Must not be cancelled: threads read the blocks from the arena until they are on disk.
        """
        if not batch.grant_id:
            return 0
        copied, failure = 0, None
        try:
            recoded = list(map(self._recoded, batch.blocks))
            answers = await self._drives.write(list(map(self._item, batch.blocks, recoded)))
            written = [
                _Written(one.block, answer, stored)
                for one, stored, answer in zip(batch.blocks, recoded, answers, strict=True)
                if isinstance(answer, int)
            ]
            for name, run in groupby(written, lambda one: one.block.namespace):
                copied += self._register(name, list(run))
            for one, answer in zip(batch.blocks, answers, strict=True):
                if isinstance(answer, ChecksumError):
                    await self._report(one)
                elif isinstance(answer, KvorumError):
                    self.counters.failed += 1
                    failure = answer
        finally:
            self._driver.apply(EndRead(batch.grant_id))
        if failure is not None and not copied:
            raise failure
        return copied

    def _recoded(self, one: Demotion) -> tuple[int, ...]:
        """Return `Record.recoded` for a block's copy. The warm tier makes one frame of each part.

        Each read of a compressed record costs a decoding, so only the codec `lossless` gets them.
        """
        record = self._driver.engine.namespace(one.block.namespace) if one.is_recoded else None
        if record is None or record.policy.codec != CodecPolicy.LOSSLESS.number:
            return ()
        return tuple(number for part in one.extents for number in (part.size, *part.frame_crc32c))

    def _item(self, one: Demotion, recoded: tuple[int, ...]) -> WriteItem:
        parts = list(map(self._driver.view, one.extents))
        if one.is_recoded and not recoded:
            return one.block, DecodingSource(parts, self._driver.offloader)
        return one.block, parts, recoded

    def _register(self, name: NamespaceId, written: Sequence[_Written]) -> int:
        """Register the copies of one namespace, and drop the outdated ones; return the others."""
        # A record may be gone already, with its file or its drive.
        present = [one for one in written if one.handle in self._drives]
        copies = [NewCopy(x.block.key, x.block.group, x.handle, x.saved_bytes) for x in present]
        copied = 0
        for one, is_set in zip(present, self._driver.apply(SetCold(name, copies)), strict=True):
            if not is_set:
                self._drives.drop(one.handle)
                continue
            copied += 1
            self.counters.copied_bytes += one.raw_bytes - one.saved_bytes
            if self._on_copied is not None:
                self._on_copied(one.block, one.handle)
        self.counters.copied_blocks += copied
        self.counters.outdated += len(written) - copied
        return copied

    async def _report(self, one: Demotion) -> None:
        """Find the corrupt part of a block and report it to the engine."""
        self.counters.corrupt += 1
        block = one.block
        for part, extent in enumerate(one.extents):
            if await asyncio.to_thread(_is_corrupt, self._driver.view(extent), extent):
                self._driver.apply(
                    CorruptPart(block.namespace, block.key, part, block.group, extent.offset)
                )
                return


def _is_corrupt(data: memoryview, extent: Extent) -> bool:
    try:
        check_part(data, extent.frame_sizes, extent.frame_crc32c)
    except KvorumError:
        return True
    return False
