"""Tiers: everything below the arena, as the data process composes it.

tiers = build_tiers(driver, settings)        # None if nothing is configured
await tiers.start()                          # before the engine is told of namespaces
await tiers.promote(namespace, keys)         # when a read answers Cold
tiers.carry_out(effect)                      # DropCold
await tiers.close()

A driver that hears what lookups miss, so that a store behind this node can bring it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final, TypeVar

from kvorum.core.errors import ChecksumError, DeadlineError, KvorumError
from kvorum.node.arena import Arena
from kvorum.node.clock import Clock
from kvorum.node.driver import Driver
from kvorum.node.engine import Engine
from kvorum.node.engine.events import (
    ColdRows,
    DropCold,
    Effect,
    Event,
    ForgetCold,
    Lookup,
    LookupReply,
    Miss,
    NamespaceId,
    NamespaceRecord,
    Replicate,
    ReplicateTombstone,
    RestoreColdBatch,
)
from kvorum.node.engine.handlers.reads import ColdCopy
from kvorum.node.tiers.cold.demotion import Copying
from kvorum.node.tiers.cold.promotion import Promotion
from kvorum.node.tiers.cold.store import SegmentStore
from kvorum.node.tiers.remote.factory import open_store
from kvorum.node.tiers.remote.write_behind import Persistence
from kvorum.node.tiers.settings import RemoteSettings, SegmentSettings, TieringSettings

ReplyT = TypeVar("ReplyT")
_MISSED_MAX: Final = 16
_LOG: Final = logging.getLogger(__name__)
_IDLE_S_MAX: Final = 0.5
_FAILED_S: Final = 2.0


class ReadThroughDriver(Driver):
    """As `Driver`; the first few blocks that a lookup misses are told to `on_missed`.

    Attributes:
        on_missed: hears of namespace and keys; None while nobody wants to.
    """

    def __init__(self, engine: Engine, arena: Arena, clock: Clock) -> None:
        super().__init__(engine, arena, clock)
        self.on_missed: Callable[[NamespaceId, Sequence[bytes]], None] | None = None

    def tell(self, event: Event[ReplyT]) -> ReplyT:
        """See `Driver`."""
        reply = super().tell(event)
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
    """The cold tier of one node, and what moves between it and the arena.

    Args:
        driver: the engine and the arena.
        segments: bounds of the segment files.
        settings: bounds of what moves.
        remote: opens the store past the cluster; None if there is none.
    """

    def __init__(
        self,
        driver: Driver,
        segments: SegmentSettings,
        settings: TieringSettings,
        remote: Callable[[SegmentStore], Persistence] | None = None,
    ) -> None:
        self._driver = driver
        self._settings = settings
        self._store = SegmentStore(segments, driver.clock.now_ms, self._lose)
        self._promotion = Promotion(driver, self._store, settings)
        self._copying = Copying(driver, self._store, settings)
        self._persistence = None if remote is None else remote(self._store)
        if self._persistence is not None:
            self._copying.on_copied = self._persistence.put_soon
            if isinstance(driver, ReadThroughDriver):
                driver.on_missed = self._persistence.recall_soon
        self._known: set[NamespaceId] = set()
        self._records: tuple[NamespaceRecord, ...] = ()
        self._restore_from_s = 0.0
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Claim the folder and begin. Blocks of earlier processes appear with their namespaces.

        Raises:
            InvalidArgumentError: the folder cannot be used.
        """
        await self._store.start()
        if self._persistence is not None:
            self._persistence.start()
        loop = asyncio.get_running_loop()
        self._restore_from_s = loop.time() + self._settings.restore_after_s
        self._task = loop.create_task(self._run(), name="tiers")

    async def promote(self, namespace: NamespaceId, keys: Sequence[bytes]) -> None:
        """Bring cold blocks back into the arena; see `Promotion.promote`."""
        await self._promotion.promote(namespace, keys)

    async def scrub(self, copies: Sequence[ColdCopy]) -> int:
        """Look whether copies are what they should be; let those go that are not, and count them.

        Blocks that have nothing else are asked for at a replica, if there are any.
        """
        wrong = 0
        for handle, block in copies:
            parts = [memoryview(bytearray(sum(sizes))) for sizes in block.frame_sizes]
            (answer,) = await self._store.read([(handle, block, parts)], is_use=False)
            if answer is not None:
                is_corrupt = isinstance(answer, ChecksumError)
                self._driver.tell(ForgetCold([handle], is_corrupt=is_corrupt))
                wrong += is_corrupt
        return wrong

    def carry_out(self, effect: Effect) -> None:
        """Take note of what the engine asks for; after this no copy comes back that should not."""
        if isinstance(effect, DropCold):
            self._store.drop(effect.handle)
        elif self._persistence is not None and (
            isinstance(effect, ReplicateTombstone)
            or (isinstance(effect, Replicate) and effect.overwrite)
        ):
            self._persistence.delete_soon(effect.namespace, effect.key)

    @property
    def is_unsettled(self) -> bool:
        """Whether the loss of power now might bring a copy back that was let go."""
        return self._store.is_unsettled

    async def settle(self) -> None:
        """Wait until no loss of power brings a copy back that was let go so far.

        Raises:
            DeadlineError: it took longer than `settle_s_max`.
        """
        limit_s = self._settings.settle_s_max
        settling = asyncio.ensure_future(self._store.settle())
        done, _ = await asyncio.wait({settling}, timeout=limit_s)  # it ends by itself
        if not done:
            raise DeadlineError(
                "the deletion is not durable in the cold tier yet",
                field="cold_dir",
                limit=f"{limit_s} s",
            )

    def status(self) -> dict[str, int]:
        """Return counts by name: what the tier holds, and what happened since the start."""
        catalog = self._store.catalog
        return {
            "records": len(catalog),
            "segments": len(catalog.segments),
            "file_bytes": catalog.file_bytes,
            "live_bytes": catalog.live_bytes,
            **asdict(self._store.counters),
            **{f"promotion_{name}": n for name, n in asdict(self._promotion.counters).items()},
            **{f"demotion_{name}": n for name, n in asdict(self._copying.counters).items()},
            **(
                {}
                if self._persistence is None
                else {f"remote_{n}": c for n, c in asdict(self._persistence.counters).items()}
            ),
        }

    async def close(self) -> None:
        """End what is under way, copy what the arena alone holds, and close the files.

        Copying takes `drain_s`, or one round where the disk is slower than that; no round begins
        that would last longer, as the one before did. The rest is lost with the arena: a miss.
        """
        self._closing.set()
        if self._task is not None:
            await self._task
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        deadline_s, round_s = begun_s + self._settings.drain_s, 0.0
        try:
            while begun_s + round_s < deadline_s and await self._copying.run_once(is_forced=True):
                round_s, begun_s = loop.time() - begun_s, loop.time()
        except KvorumError as error:
            _LOG.warning("not all blocks have a cold copy: %s", error)
        await self._promotion.close()
        if self._persistence is not None:
            await self._persistence.close()
        await self._store.close()

    def _lose(self, handles: Sequence[int]) -> None:
        self._driver.tell(ForgetCold(handles))

    async def _run(self) -> None:
        wait_s = self._settings.period_s
        while not self._closing.is_set():
            await self._adopt()
            try:
                copied = await self._copying.run_once()
                wait_s = 0.0 if copied else min(2 * wait_s or self._settings.period_s, _IDLE_S_MAX)
            except KvorumError as error:
                _LOG.warning("cold copies fail: %s", error)
                wait_s = _FAILED_S
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), wait_s)

    async def _adopt(self) -> None:
        """Take over blocks of earlier processes whose namespaces have become known."""
        records = self._driver.engine.namespaces()
        is_early = asyncio.get_running_loop().time() < self._restore_from_s
        if records == self._records or is_early:
            return
        self._records = records
        known = {record.id for record in records}
        for record in records:
            if record.deleted and self._persistence is not None:
                self._persistence.purge_soon(record.id)
        if known != self._known:
            self._known = known
            await self._store.restore(self._offer)

    def _offer(self, rows: ColdRows) -> list[bool] | None:
        if rows.namespace not in self._known:
            return None
        return self._driver.tell(RestoreColdBatch(rows))


def build_tiers(
    driver: Driver,
    *,
    cold_dir: str,
    cold_bytes_max: int,
    cold_store: str = "",
    settings: TieringSettings | None = None,
) -> Tiers | None:
    """Return the tiers of a node; None without a folder for them.

    Args:
        driver: the engine and the arena; a `ReadThroughDriver` if lookups that miss shall bring
            blocks back from `cold_store`.
        cold_dir: folder of the segment files.
        cold_bytes_max: bytes that they may have.
        cold_store: URL of the store past the cluster; empty for none.
        settings: bounds of what moves.

    Raises:
        InvalidArgumentError: a setting is out of range, or no store has such a URL.
    """
    if not cold_dir:
        return None
    folder = Path(cold_dir)
    segments = SegmentSettings(folder=folder, bytes_max=cold_bytes_max)
    if not cold_store:
        return Tiers(driver, segments, settings or TieringSettings())
    bounds = RemoteSettings()
    store = open_store(cold_store, bounds)
    return Tiers(
        driver,
        segments,
        settings or TieringSettings(),
        lambda local: Persistence(driver, local, store, bounds, folder),
    )
