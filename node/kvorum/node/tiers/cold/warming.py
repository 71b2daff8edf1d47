"""Loads popular prefixes from the cold tier into the arena before they are requested."""

from __future__ import annotations

import asyncio
from typing import Final, NoReturn

from kvorum.core.pacing.rate_limiter import RateLimiter
from kvorum.node.engine.events.load import ListPopular, MakeRoom
from kvorum.node.engine.events.tiers import Purpose
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.cold.promotion import Promoter

PASS_BLOCKS_MAX: Final = 4_096
"""Blocks that one pass of warming considers."""
WARMING_BYTES_PER_S_MAX: Final = 64 << 20
_PASS_ARENA_SHARE: Final = 0.25
_PAUSE_S: Final = 60.0


class Warmer:
    """Promotes blocks in passes while it is enabled.

    Attributes:
        warmed_blocks: promotions started since startup.
    """

    def __init__(self, driver: Driver, promoter: Promoter) -> None:
        self.warmed_blocks = 0
        self._driver = driver
        self._promoter = promoter
        self._task: asyncio.Task[NoReturn] | None = None

    def set_enabled(self, *, is_enabled: bool) -> None:
        """Start or stop. A promotion in progress is completed by the `Promoter`."""
        if is_enabled and self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="cold-warming")
        elif not is_enabled and self._task is not None:
            self._task.cancel()
            self._task = None

    async def run_once(self) -> None:
        """Promote the most popular cold blocks, up to a quarter of the arena."""
        limiter, loop = RateLimiter(WARMING_BYTES_PER_S_MAX), asyncio.get_running_loop()
        left_bytes = self._driver.engine.settings.capacity_bytes * _PASS_ARENA_SHARE
        for namespace, key in self._driver.apply(ListPopular(PASS_BLOCKS_MAX)):
            if size_bytes := self._driver.apply(MakeRoom(namespace, key)):
                await self._promoter.promote(namespace, (key,), Purpose.WARM)
                self.warmed_blocks += 1
            if (left_bytes := left_bytes - size_bytes) <= 0:
                return
            await asyncio.sleep(limiter.reserve(size_bytes, loop.time()))

    async def _run(self) -> NoReturn:
        while True:
            await self.run_once()
            await asyncio.sleep(_PAUSE_S)
