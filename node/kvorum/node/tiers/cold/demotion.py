"""Copies the next eviction victims to the cold tier ahead of time, so eviction needs no I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.node.driver import Driver
from kvorum.node.engine.events import (
    BeginDemote,
    CorruptPart,
    DemoteBlocks,
    Demotion,
    EndRead,
    Extent,
    ReplicaBlock,
    SetCold,
)
from kvorum.node.tiers.cold.io import check_part
from kvorum.node.tiers.cold.store import SegmentStore
from kvorum.node.tiers.settings import TieringSettings


@dataclass(slots=True)
class DemotionCounters:
    """Block and byte counts since startup."""

    copied_blocks: int = 0
    copied_bytes: int = 0
    outdated: int = 0
    failed: int = 0
    corrupt: int = 0


class Demoter:
    """Copies blocks to the cold tier in bounded rounds.

    `on_copied`, if set, receives each copied block and its handle. While `compacts` is true,
    copying starts earlier.
    """

    def __init__(self, driver: Driver, store: SegmentStore, settings: TieringSettings) -> None:
        self.counters = DemotionCounters()
        self.on_copied: Callable[[ReplicaBlock, int], None] | None = None
        self.compacts = False
        self._driver = driver
        self._store = store
        self._settings = settings

    async def run_once(self, *, is_forced: bool = False, first: DemoteBlocks | None = None) -> int:
        """Run one round if the arena is full enough or `is_forced`; return the blocks copied.

        The round takes the blocks of `first` if given, and else the next eviction victims.
        Must not be cancelled: threads read the blocks from the arena until they are on disk.

        Raises:
            KvorumError: nothing was copied because of a store error; the caller should back off.
        """
        if not is_forced and not self._is_full():
            return 0
        batch = self._driver.apply(first or BeginDemote(self._settings.demote_bytes_max))
        if not batch.grant_id:
            return 0
        copied, failure = 0, None
        try:
            answers = await self._store.write(
                [
                    (one.block, [self._driver.view(extent) for extent in one.extents])
                    for one in batch.blocks
                ]
            )
            for one, answer in zip(batch.blocks, answers, strict=True):
                if isinstance(answer, int):
                    copied += self._register(one, answer)
                elif isinstance(answer, ChecksumError):
                    await self._report(one)
                else:
                    self.counters.failed += 1
                    failure = answer
        finally:
            self._driver.apply(EndRead(batch.grant_id))
        if failure is not None and not copied:
            raise failure
        return copied

    def _is_full(self) -> bool:
        status = self._driver.engine.status()
        above = min(
            self._settings.demote_above, self._settings.compact_above if self.compacts else 1
        )
        return status.used_bytes > above * status.arena_bytes

    def _register(self, one: Demotion, handle: int) -> int:
        block = one.block
        if not self._driver.apply(SetCold(block.namespace, block.key, block.group, handle)):
            self.counters.outdated += 1
            self._store.drop(handle)
            return 0
        self.counters.copied_blocks += 1
        self.counters.copied_bytes += sum(extent.size for extent in one.extents)
        if self.on_copied is not None:
            self.on_copied(block, handle)
        return 1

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
