"""Reads cold blocks back into the arena on demand.

Concurrent requests for a block share one promotion. It continues after a caller times out, because
its extents cannot be released while a thread is writing to them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.node.driver import Driver
from kvorum.node.engine.events import (
    AbortPromote,
    BeginPromote,
    CommitPromote,
    ForgetCold,
    NamespaceId,
    PromoteGrant,
)
from kvorum.node.tiers.cold.store import SegmentStore
from kvorum.node.tiers.settings import TieringSettings

_READ_BYTES: Final = 4 << 20
_WAVE_BYTES: Final = 64 << 20


@dataclass(slots=True)
class PromotionCounters:
    """Block and byte counts since startup."""

    promoted_blocks: int = 0
    promoted_bytes: int = 0
    joined: int = 0
    refused: int = 0
    late: int = 0
    failed: int = 0
    corrupt: int = 0


class Promoter:
    """Runs and deduplicates promotions."""

    def __init__(self, driver: Driver, store: SegmentStore, settings: TieringSettings) -> None:
        self.counters = PromotionCounters()
        self._driver = driver
        self._store = store
        self._settings = settings
        self._running: dict[tuple[NamespaceId, bytes], asyncio.Task[None]] = {}

    async def promote(self, namespace: NamespaceId, keys: Sequence[bytes]) -> None:
        """Promote blocks, waiting at most `promote_s_max`; failed blocks simply stay absent."""
        deadline_s = asyncio.get_running_loop().time() + self._settings.promote_s_max
        waiting: set[asyncio.Task[None]] = set()
        grants: list[PromoteGrant] = []
        size = in_flight = 0
        for key in keys:
            running = self._running.get((namespace, key))
            if running is not None:
                self.counters.joined += 1
                waiting.add(running)
                continue
            grant = self._begin(namespace, key, len(grants))
            if grant is None:
                continue
            grants.append(grant)
            size += sum(extent.size for extent in grant.extents)
            if size >= _READ_BYTES:
                waiting.add(self._start(namespace, grants))
                in_flight += size
                grants, size = [], 0
            if in_flight >= _WAVE_BYTES:  # stay below the engine's staging limit
                await self._wait(waiting, deadline_s)
                waiting, in_flight = set(), 0
        if grants:
            waiting.add(self._start(namespace, grants))
        await self._wait(waiting, deadline_s)

    async def close(self) -> None:
        """Wait for running promotions, which write to the arena."""
        if self._running:
            await asyncio.wait(set(self._running.values()))

    async def _wait(self, waiting: set[asyncio.Task[None]], deadline_s: float) -> None:
        if waiting:
            left_s = deadline_s - asyncio.get_running_loop().time()
            _, late = await asyncio.wait(waiting, timeout=max(left_s, 0.0))
            self.counters.late += len(late)

    def _begin(self, namespace: NamespaceId, key: bytes, begun: int) -> PromoteGrant | None:
        if len(self._running) + begun >= self._settings.promotions_max:
            self.counters.refused += 1
            return None
        try:
            return self._driver.apply(BeginPromote(namespace, key))
        except KvorumError:  # no memory, or the namespace was deleted: a miss
            self.counters.refused += 1
            return None

    def _start(self, namespace: NamespaceId, grants: list[PromoteGrant]) -> asyncio.Task[None]:
        loop = asyncio.get_running_loop()
        task = loop.create_task(self._fill(namespace, grants), name="cold-promotion")
        for grant in grants:
            self._running[namespace, grant.block.key] = task
        return task

    async def _fill(self, namespace: NamespaceId, grants: Sequence[PromoteGrant]) -> None:
        answers: Sequence[KvorumError | None] = [KvorumError("read did not complete")] * len(grants)
        try:
            answers = await self._store.read(
                [
                    (grant.handle, grant.block, [self._driver.view(one) for one in grant.extents])
                    for grant in grants
                ]
            )
        finally:
            for grant, answer in zip(grants, answers, strict=True):
                self._running.pop((namespace, grant.block.key), None)
                self._finish(grant, answer)

    def _finish(self, grant: PromoteGrant, answer: KvorumError | None) -> None:
        if answer is None:
            if self._driver.apply(CommitPromote(grant.id)):
                self.counters.promoted_blocks += 1
                self.counters.promoted_bytes += sum(one.size for one in grant.extents)
            return
        self._driver.apply(AbortPromote(grant.id))
        self._store.drop(grant.handle)
        is_corrupt = isinstance(answer, ChecksumError)
        self.counters.corrupt += is_corrupt
        self.counters.failed += not is_corrupt
        self._driver.apply(ForgetCold([grant.handle], is_corrupt=is_corrupt))
