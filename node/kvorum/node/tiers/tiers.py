"""Runs the cold and remote tiers in the data process and connects them to the engine.

Start `Tiers`, call `begin_restore` once the namespaces are current, call `promote` when a read
returns `Cold`, and pass every engine effect to `apply_effect`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import compress
from pathlib import Path
from typing import Final, TypeVar

from kvorum.core.config.tuning import Tuning
from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.core.lookups.block_states import MISS_REASONS
from kvorum.core.status.disk_status import Unwritten
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    DropCold,
    Effect,
    Event,
    Miss,
    NamespaceId,
    NamespaceRecord,
    ReadAhead,
    ReplicaBlock,
    Replicate,
    ReplicateTombstone,
)
from kvorum.node.engine.events.blocks import Lookup, LookupReply
from kvorum.node.engine.events.tiers import ColdRows, DemoteBlocks, Purpose, SetColdCapacity
from kvorum.node.engine.handlers.reads import ColdCopy
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.driver import Driver
from kvorum.node.runtime.process import ignore_exception
from kvorum.node.tiers.cold.demotion import Demoter
from kvorum.node.tiers.cold.drives import Drives
from kvorum.node.tiers.cold.ownership import Claim
from kvorum.node.tiers.cold.promotion import Promoter
from kvorum.node.tiers.cold.segments.erasure import ErasureLag
from kvorum.node.tiers.cold.segments.pins import Pins
from kvorum.node.tiers.cold.warming import Warmer
from kvorum.node.tiers.cold.working_set import WorkingSet
from kvorum.node.tiers.counts import counts_by_name
from kvorum.node.tiers.remote.factory import open_store
from kvorum.node.tiers.remote.write_behind import RemoteTier
from kvorum.node.tiers.settings import RemoteSettings, TieringSettings
from kvorum.system import periodic

ReplyT = TypeVar("ReplyT")
_RESTORABLE: Final = frozenset({Miss.NEVER_STORED, Miss.EVICTED})
_MISSED_MAX: Final = 16
"""Of a lookup's missing blocks, only the first so many are requested from the remote store."""
_REQUESTED_MAX: Final = 64
_LOG: Final = logging.getLogger(__name__)
_CHECK_S: Final = 1.0
"""Interval between checks of the namespaces, and of the capacity, which is measured as often."""
_BACKLOG_SHARE_MAX: Final = 0.5
"""With more of the arena unwritten, peers slow their repair, which would be evicted unwritten."""
_REQUESTED_BYTES: Final = 16 << 20
_PIN_COUNTERS: Final = (
    *("restoring", "erase_lag_s", "unwritten_blocks"),
    *("failed_drives", "records", "file_bytes"),
)
"""The status with `only_pins`. It has no capacity, because the node has no drives for a cache."""


class ReadThroughDriver(Driver):
    """A `Driver` that reports a lookup's first misses to `on_missed`, for remote read-through."""

    def __init__(self, engine: Engine, arena: Arena, clock: Clock) -> None:
        super().__init__(engine, arena, clock)
        self.on_missed: Callable[[NamespaceId, Sequence[bytes]], None] | None = None

    def apply(self, event: Event[ReplyT]) -> ReplyT:
        """See `Driver`."""
        reply = super().apply(event)
        if type(event) is Lookup and self.on_missed is not None:
            assert isinstance(reply, LookupReply)  # noqa: S101  # for the type checker
            is_restorable = map(_RESTORABLE.__contains__, reply.states[MISS_REASONS])
            if missed := list(compress(event.keys, is_restorable)):
                self.on_missed(event.namespace, missed[:_MISSED_MAX])
        return reply


@dataclass(frozen=True, slots=True)
class TierHooks:
    """What the tiers need from the other parts of the data process.

    Attributes:
        recoding: returns the namespaces whose new blocks are about to be compressed.
        on_restored: awaited once the blocks of some namespaces are in the index, and before a full
            drive evicts any.
        awaits_pins: whether `on_restored` may still pin blocks.
    """

    recoding: Callable[[], Collection[NamespaceId]]
    on_restored: Callable[[Sequence[NamespaceRecord]], Awaitable[None]]
    awaits_pins: Callable[[], bool]


class Tiers:
    """Owns the drives and the demotion, promotion and remote-copy tasks.

    Attributes:
        promoter: reads cold blocks.
        demoter: writes blocks to the drives.
    """

    def __init__(
        self,
        driver: Driver,
        drives: Drives,
        settings: TieringSettings,
        hooks: TierHooks,
        remote: RemoteTier | None = None,
    ) -> None:
        self._driver = driver
        self._settings = settings
        self._drives = drives
        self.promoter = Promoter(driver, drives, settings)
        on_copied = None if remote is None else self._upload
        self.demoter = Demoter(driver, drives, settings, hooks.recoding, on_copied)
        self._on_restored = hooks.on_restored
        self._awaits_pins = hooks.awaits_pins
        self._warmer = Warmer(driver, self.promoter)
        self._working_set = WorkingSet(driver, drives, self.promoter)
        self._remote = remote
        self._erasure = ErasureLag()
        self._requested: deque[DemoteBlocks] = deque(maxlen=_REQUESTED_MAX)
        self._offer: Callable[[ColdRows], list[bool]] | None = None
        self._records: tuple[NamespaceRecord, ...] | None = None
        self._closing = asyncio.Event()
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def is_restoring(self) -> bool:
        """See `Drives.is_restoring`."""
        return self._drives.is_restoring

    @property
    def is_behind(self) -> bool:
        """Whether the drives are writing, but so far behind that unwritten blocks may be lost."""
        return self.demoter.is_writing and self._has_large_backlog

    @property
    def repair_room_bytes(self) -> int:
        """What the drives take without an eviction; 0 while they do not keep up with the stores."""
        return 0 if self._has_large_backlog else self._drives.room_bytes

    @property
    def is_full(self) -> bool:
        """Whether a new block costs another one, because the drives hold more than the arena."""
        arena_bytes = self._driver.engine.settings.capacity_bytes
        return self._drives.capacity_bytes > arena_bytes and not self._drives.room_bytes

    @property
    def _has_large_backlog(self) -> bool:
        return self._driver.engine.unwritten_share > _BACKLOG_SHARE_MAX

    async def start(self, claim: Claim | None = None) -> None:
        """Lock the directories and start; existing blocks wait for `begin_restore`.

        Raises:
            InvalidArgumentError: see `Drives.start`.
        """
        await self._drives.start(claim)
        if self._remote is not None:
            await self._remote.start()
        self.demoter.start()
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._run(), name="tiers")

    def begin_restore(self, offer: Callable[[ColdRows], list[bool]]) -> None:
        """Pass the drives' blocks to `offer`, erase those that it refuses, and allow downloads."""
        self._offer = offer
        self._wake.set()
        if self._remote is not None and isinstance(self._driver, ReadThroughDriver):
            self._driver.on_missed = self._remote.recall_soon

    async def promote(
        self,
        namespace: NamespaceId,
        keys: Sequence[bytes],
        purpose: Purpose = Purpose.READ,
        following: Sequence[bytes] = (),
    ) -> None:
        """See `Promoter.promote`."""
        await self.promoter.promote(namespace, keys, purpose, following)

    def read_ahead(self, namespace: NamespaceId, keys: Sequence[bytes], purpose: Purpose) -> None:
        """See `Promoter.read_ahead`."""
        self.promoter.read_ahead(namespace, keys, purpose)

    def next_round(self) -> asyncio.Future[bool] | None:
        """See `Demoter.next_round`."""
        return self.demoter.next_round()

    def demote_soon(self, namespace: NamespaceId, keys: tuple[bytes, ...]) -> None:
        """Move blocks out of the arena ahead of the eviction order, if it is half full."""
        self._requested.append(DemoteBlocks(namespace, keys, _REQUESTED_BYTES))
        self._wake.set()

    async def _demote_requested(self) -> None:
        engine = self._driver.engine
        while self._requested and not self._closing.is_set():
            request = self._requested.popleft()
            is_full = 2 * engine.free_bytes < engine.settings.capacity_bytes
            if is_full and await self.demoter.copy_requested(request):
                self._requested.appendleft(request)
            await asyncio.sleep(0)

    def tune(self, tuning: Tuning) -> None:
        """Switch warming on or off."""
        self._warmer.set_enabled(is_enabled=tuning.warm)

    async def scrub(self, copies: Sequence[ColdCopy]) -> int:
        """Verify cold copies and drop those that fail; return how many were corrupt."""
        wrong = 0
        for handle, block in copies:
            parts = [memoryview(bytearray(sum(sizes))) for sizes in block.frame_sizes]
            (answer,) = await self._drives.read([(handle, block, parts)])
            if answer is not None:
                self._drives.report_unread(handle, answer)
                wrong += isinstance(answer, ChecksumError)
        return wrong

    def apply_effect(self, effect: Effect) -> None:
        """Start the reads that an engine effect asks for, or delete the copies that it outdates."""
        if isinstance(effect, DropCold):
            self._drives.drop(effect.handle)
            self.demoter.wake()
        elif isinstance(effect, ReadAhead):
            self.promoter.read_ahead(effect.namespace, effect.keys, Purpose.LOOKUP)
        elif self._remote is not None and isinstance(effect, ReplicateTombstone):
            for key in effect.keys:
                self._remote.delete_soon(effect.namespace, key)
        elif self._remote is not None and isinstance(effect, Replicate) and effect.overwrite:
            self._remote.delete_soon(effect.namespace, effect.key)

    async def erase_remote(self, namespace: NamespaceId, tag: int) -> None:
        """See `RemoteTier.erase`. The store may have blocks that no member has any more."""
        if self._remote is not None:
            await self._remote.erase(namespace, tag)

    @property
    def needs_sync(self) -> bool:
        """Whether a power loss could resurrect a dropped copy."""
        return self._drives.needs_sync or (
            self._remote is not None and self._remote.watermark.needs_sync
        )

    async def sync(self) -> bool:
        """See `Drives.sync`; raises `DeadlineError` after `settle_s_max`."""
        limit_s = self._settings.settle_s_max
        syncing = asyncio.ensure_future(self._sync())
        syncing.add_done_callback(ignore_exception)
        done, _ = await asyncio.wait({syncing}, timeout=limit_s)  # continues after a timeout
        if not done:
            raise DeadlineError(
                "timed out syncing a delete to the cold tier",
                field="cold_dir",
                limit=f"{limit_s} s",
            )
        return syncing.result()

    async def _sync(self) -> bool:
        is_durable = await self._drives.sync(self._settings.settle_s_max / 2)
        if self._remote is not None:
            await self._remote.watermark.sync()
        return is_durable

    def status(self) -> dict[str, int]:
        """Return the tiers' gauges and counters by name."""
        status = {
            **self._drives.status(),
            "restoring": int(self._drives.is_restoring),
            "erase_lag_s": math.ceil(self._update_erase_lag()),
            "unwritten_blocks": self._driver.engine.unwritten_blocks,
            "over_budget": int(self.demoter.is_over_budget),
            "warmed_blocks": self._warmer.warmed_blocks + self._working_set.loaded_blocks,
            **counts_by_name(self.promoter.counters, "promotion_"),
            **counts_by_name(self.demoter.counters, "demotion_"),
            **({} if self._remote is None else counts_by_name(self._remote.counters, "remote_")),
        }
        if self._settings.only_pins:
            return {name: status.get(name, 0) for name in _PIN_COUNTERS}
        return status

    async def finish_writes(self) -> Unwritten:
        """Demote the remaining blocks for up to `drain_s`, and then no more; return the rest."""
        self._drives.is_stopping = True
        unwritten = await self.demoter.flush(self._settings.drain_s)
        await self.demoter.close()
        # The rounds that had begun have been completed since.
        blocks = min(unwritten.blocks, self._driver.engine.unwritten_blocks)
        return unwritten._replace(blocks=blocks)

    async def close(self) -> None:
        """Stop, demote the remaining blocks for up to `drain_s`, and close the files.

        A round that has begun is completed. Blocks that are not copied are lost with the arena.
        """
        self._closing.set()
        self._wake.set()
        self._drives.is_stopping = True
        self._warmer.set_enabled(is_enabled=False)
        if self._task is not None:
            if self._drives.is_restoring:
                self._task.cancel()
            await asyncio.wait([self._task])
            await self.finish_writes()
        await self.demoter.close()
        await self._working_set.close()
        await self.promoter.close()
        if self._remote is not None:
            await self._remote.close()
        await self._drives.close()

    def _update_erase_lag(self) -> float:
        """Return for how long deleted blocks may have stayed on the drives or remotely."""
        is_purging = self._drives.is_restoring or self._driver.engine.is_purging
        if self._remote is not None:
            is_queued = self._records == self._driver.engine.namespaces()
            is_purging = is_purging or self._remote.is_purging or not is_queued
        return self._erasure.update(
            self._drives.erase_lag_s, time.monotonic(), is_purging=is_purging
        )

    def _upload(self, block: ReplicaBlock, handle: int) -> None:
        """A mirror's upload could follow the owner's delete and undo it."""
        if self._remote is not None and block.slot not in self._driver.engine.mirrored:
            self._remote.put_soon(block, handle)

    async def _run(self) -> None:
        while not self._closing.is_set():
            # A quota never displaces a pin, so it applies only once the pins are known.
            if not self._settings.only_pins and not self._awaits_pins():
                self._driver.apply(SetColdCapacity(self._drives.capacity_bytes))
            self._update_erase_lag()
            await self._restore_known()
            try:
                # A requested demotion must not be cancelled, but a restore is at shutdown.
                if not self._drives.is_restoring:
                    await self._demote_requested()
            except KvorumError as error:
                _LOG.warning("demotion failed: %s", error)
            await periodic.wait(self._wake, _CHECK_S)

    async def _restore_known(self) -> None:
        """Restore the drives' blocks once, and purge deleted namespaces remotely."""
        records = self._driver.engine.namespaces()
        if self._offer is None or records == self._records:
            return
        is_first = self._records is None
        self._records = records
        for record in records:
            if record.deleted and self._remote is not None:
                self._remote.purge_soon(record.id)
        if is_first:
            await self._drives.restore(self._offer)
            await self._on_restored(records)
            await self._working_set.start()
            self.demoter.knows_use = True
            self.demoter.wake()


def build_tiers(  # noqa: PLR0913  # the node's settings
    driver: Driver,
    hooks: TierHooks,
    *,
    cold_dirs: Sequence[str],
    cold_bytes_max: int,
    cold_store: str = "",
    state_dir: Path,
    settings: TieringSettings | None = None,
) -> Tiers | None:
    """Return a node's tiers, or None if it has no `cold_dirs`.

    `cold_store` is the URL of an optional remote store; reading from it requires a
    `ReadThroughDriver`.

    Raises:
        InvalidArgumentError: a setting or the URL is invalid.
    """
    if not cold_dirs:
        return None
    settings = settings or TieringSettings()
    drives = Drives(
        list(map(Path, cold_dirs)),
        cold_bytes_max,
        driver.clock.now_ms,
        driver.apply,
        state_dir=state_dir,
        offloader=driver.offloader,
        pins=Pins(
            exist=lambda: driver.engine.has_pins or hooks.awaits_pins(),
            are_unknown=hooks.awaits_pins,
            among=driver.engine.pinned_copies,
        ),
    )
    if not cold_store:
        return Tiers(driver, drives, settings, hooks)
    bounds = RemoteSettings()

    def lifetime_ms(block: ReplicaBlock) -> int:
        record = driver.engine.namespace(block.namespace)
        if record is None or not record.policy.ttl_ms:
            return 0
        return max(block.stored_ms + record.policy.ttl_ms - driver.clock.now_ms(), 1)

    store = open_store(cold_store, bounds, lifetime_ms)
    remote = RemoteTier(driver, drives, store, bounds, state_dir)
    return Tiers(driver, drives, settings, hooks, remote)
