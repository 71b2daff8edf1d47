"""Runs the cold and remote tiers in the data process and connects them to the engine.

Start `Tiers` before any namespace is applied, call `promote` when a read returns `Cold`, and pass
every engine effect to `apply_effect`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final, TypeVar

from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.core.pacing.backoff import Backoff
from kvorum.core.tuning import Tuning
from kvorum.node.arena import Arena
from kvorum.node.clock import Clock
from kvorum.node.driver import Driver
from kvorum.node.engine import Engine
from kvorum.node.engine.events import (
    ColdRows,
    DemoteBlocks,
    DropCold,
    Effect,
    Event,
    ForgetCold,
    Lookup,
    LookupReply,
    Miss,
    NamespaceId,
    NamespaceRecord,
    ReplicaBlock,
    Replicate,
    ReplicateTombstone,
    RestoreColdBatch,
)
from kvorum.node.engine.handlers.reads import ColdCopy
from kvorum.node.runtime import ignore_exception
from kvorum.node.tiers.cold.demotion import Demoter
from kvorum.node.tiers.cold.promotion import Promoter
from kvorum.node.tiers.cold.store import SegmentStore
from kvorum.node.tiers.cold.warming import Warmer
from kvorum.node.tiers.remote.factory import open_store
from kvorum.node.tiers.remote.write_behind import RemoteTier
from kvorum.node.tiers.settings import RemoteSettings, SegmentSettings, TieringSettings

ReplyT = TypeVar("ReplyT")
_MISSED_MAX: Final = 16
_REQUESTED_MAX: Final = 64
_LOG: Final = logging.getLogger(__name__)
_IDLE_S_MAX: Final = 0.5
_FAILED_S: Final = 2.0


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
            missed = [
                key
                for key, block in zip(event.keys, reply.blocks, strict=False)  # may be empty
                if block.miss in (Miss.NEVER_STORED, Miss.EVICTED)
            ]
            if missed:
                self.on_missed(event.namespace, missed[:_MISSED_MAX])
        return reply


class Tiers:
    """Owns the segment store and the demotion, promotion and remote-copy tasks."""

    def __init__(
        self,
        driver: Driver,
        segments: SegmentSettings,
        settings: TieringSettings,
        remote: Callable[[SegmentStore], RemoteTier] | None = None,
    ) -> None:
        self._driver = driver
        self._settings = settings
        self._store = SegmentStore(segments, driver.clock.now_ms, self._on_lost, driver.offloader)
        self._promoter = Promoter(driver, self._store, settings)
        self._demoter = Demoter(driver, self._store, settings)
        self._warmer = Warmer(driver, self._promoter)
        self._remote = None if remote is None else remote(self._store)
        if self._remote is not None:
            self._demoter.on_copied = self._upload
            if isinstance(driver, ReadThroughDriver):
                driver.on_missed = self._remote.recall_soon
        self._requested: deque[DemoteBlocks] = deque(maxlen=_REQUESTED_MAX)
        self._known: set[NamespaceId] = set()
        self._records: tuple[NamespaceRecord, ...] = ()
        self._restore_from_s = 0.0
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Lock the directory and start; existing blocks are restored as their namespaces appear.

        Raises:
            InvalidArgumentError: the directory is unusable.
        """
        await self._store.start()
        if self._remote is not None:
            self._remote.start()
        loop = asyncio.get_running_loop()
        self._restore_from_s = loop.time() + self._settings.restore_after_s
        self._task = loop.create_task(self._run(), name="tiers")

    async def promote(self, namespace: NamespaceId, keys: Sequence[bytes]) -> None:
        """Read cold blocks back into the arena; see `Promoter.promote`."""
        await self._promoter.promote(namespace, keys)

    def demote_soon(self, namespace: NamespaceId, keys: tuple[bytes, ...]) -> None:
        """Move blocks out of the arena ahead of the eviction order, if it is nearly full."""
        self._requested.append(DemoteBlocks(namespace, keys, self._settings.demote_bytes_max))

    async def _demote_requested(self) -> int:
        """Run one round of the oldest request that has blocks left; return how many it copied."""
        while self._requested:
            request = self._requested.popleft()
            if copied := await self._demoter.run_once(first=request):
                self._requested.appendleft(request)
                return copied
            await asyncio.sleep(0)
        return 0

    def tune(self, tuning: Tuning) -> None:
        """Switch early demotion and warming on or off."""
        self._demoter.compacts = tuning.compact
        self._warmer.set_enabled(is_enabled=tuning.warm)

    async def scrub(self, copies: Sequence[ColdCopy]) -> int:
        """Verify cold copies and drop those that fail; return how many were corrupt."""
        wrong = 0
        for handle, block in copies:
            parts = [memoryview(bytearray(sum(sizes))) for sizes in block.frame_sizes]
            (answer,) = await self._store.read([(handle, block, parts)], is_use=False)
            if answer is not None:
                is_corrupt = isinstance(answer, ChecksumError)
                self._driver.apply(ForgetCold([handle], is_corrupt=is_corrupt))
                wrong += is_corrupt
        return wrong

    def apply_effect(self, effect: Effect) -> None:
        """Delete the cold or remote copies that an engine effect makes obsolete."""
        if isinstance(effect, DropCold):
            self._store.drop(effect.handle)
        elif self._remote is not None and (
            isinstance(effect, ReplicateTombstone)
            or (isinstance(effect, Replicate) and effect.overwrite)
        ):
            self._remote.delete_soon(effect.namespace, effect.key)

    @property
    def needs_sync(self) -> bool:
        """Whether a power loss could resurrect a dropped copy."""
        return self._store.needs_sync or (
            self._remote is not None and self._remote.watermark.needs_sync
        )

    async def sync(self) -> None:
        """Wait until all drops so far are durable; raise `DeadlineError` after `settle_s_max`."""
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
        syncing.result()

    async def _sync(self) -> None:
        await self._store.sync()
        if self._remote is not None:
            await self._remote.watermark.sync()

    def status(self) -> dict[str, int]:
        """Return the tiers' gauges and counters by name."""
        catalog = self._store.catalog
        return {
            "records": len(catalog),
            "segments": len(catalog.segments),
            "file_bytes": catalog.file_bytes,
            "live_bytes": catalog.live_bytes,
            "warmed_blocks": self._warmer.warmed_blocks,
            **asdict(self._store.counters),
            **{f"promotion_{name}": n for name, n in asdict(self._promoter.counters).items()},
            **{f"demotion_{name}": n for name, n in asdict(self._demoter.counters).items()},
            **(
                {}
                if self._remote is None
                else {f"remote_{n}": c for n, c in asdict(self._remote.counters).items()}
            ),
        }

    async def close(self) -> None:
        """Stop, demote the remaining blocks for up to `drain_s`, and close the files.

        The first round always completes. Later rounds start only if they are expected to finish in
        time. Blocks that are not copied are lost with the arena.
        """
        self._closing.set()
        self._warmer.set_enabled(is_enabled=False)
        if self._task is not None:
            await self._task
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        deadline_s, round_s = begun_s + self._settings.drain_s, 0.0
        try:
            while begun_s + round_s < deadline_s and await self._demoter.run_once(is_forced=True):
                round_s, begun_s = loop.time() - begun_s, loop.time()
        except KvorumError as error:
            _LOG.warning("final demotion failed: %s", error)
        await self._promoter.close()
        if self._remote is not None:
            await self._remote.close()
        await self._store.close()

    def _upload(self, block: ReplicaBlock, handle: int) -> None:
        """A mirror's upload could follow the owner's delete and undo it."""
        if self._remote is not None and block.slot not in self._driver.engine.mirrored:
            self._remote.put_soon(block, handle)

    def _on_lost(self, handles: Sequence[int]) -> None:
        self._driver.apply(ForgetCold(handles))

    async def _run(self) -> None:
        idle = Backoff(min(self._settings.period_s, _IDLE_S_MAX), _IDLE_S_MAX)
        while not self._closing.is_set():
            await self._restore_known()
            try:
                copied = await self._demote_requested() + await self._demoter.run_once()
                if copied:
                    idle.reset()
                wait_s = 0.0 if copied else idle.next_s()
            except KvorumError as error:
                _LOG.warning("demotion failed: %s", error)
                wait_s = _FAILED_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._closing.wait()

    async def _restore_known(self) -> None:
        """Restore the blocks of newly known namespaces, and purge deleted ones remotely."""
        records = self._driver.engine.namespaces()
        is_early = asyncio.get_running_loop().time() < self._restore_from_s
        if records == self._records or is_early:
            return
        self._records = records
        known = {record.id for record in records}
        for record in records:
            if record.deleted and self._remote is not None:
                self._remote.purge_soon(record.id)
        if known != self._known:
            self._known = known
            await self._store.restore(self._offer)

    def _offer(self, rows: ColdRows) -> list[bool] | None:
        if rows.namespace not in self._known:
            return None
        return self._driver.apply(RestoreColdBatch(rows))


def build_tiers(
    driver: Driver,
    *,
    cold_dir: str,
    cold_bytes_max: int,
    cold_store: str = "",
    settings: TieringSettings | None = None,
) -> Tiers | None:
    """Return a node's tiers, or None if `cold_dir` is empty.

    `cold_store` is the URL of an optional remote store; reading from it requires a
    `ReadThroughDriver`.

    Raises:
        InvalidArgumentError: a setting or the URL is invalid.
    """
    if not cold_dir:
        return None
    directory = Path(cold_dir)
    segments = SegmentSettings(directory=directory, bytes_max=cold_bytes_max)
    if not cold_store:
        return Tiers(driver, segments, settings or TieringSettings())
    bounds = RemoteSettings()

    def lifetime_ms(block: ReplicaBlock) -> int:
        record = driver.engine.namespace(block.namespace)
        if record is None or not record.policy.ttl_ms:
            return 0
        return max(block.stored_ms + record.policy.ttl_ms - driver.clock.now_ms(), 1)

    store = open_store(cold_store, bounds, lifetime_ms)
    return Tiers(
        driver,
        segments,
        settings or TieringSettings(),
        lambda local: RemoteTier(driver, local, store, bounds, directory),
    )
