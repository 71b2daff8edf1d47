"""Verifies the arena and the cold tier in the background, at a limited rate.

Reads verify their own blocks. Scrubbing finds corruption in idle blocks while a replica is still
intact; corrupt blocks are dropped and refetched.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Sequence
from typing import Final

from kvorum.core.checksum import frame_checksums
from kvorum.core.errors import KvorumError
from kvorum.core.pacing.rate_limiter import RateLimiter
from kvorum.node.engine.events.base import Extent
from kvorum.node.engine.handlers.reads import BeginScrub, EndScrub
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.tiers import Tiers

_LOG: Final = logging.getLogger(__name__)

PASS_INTERVAL_S: Final = 1_800.0
"""Delay before the first pass and between passes."""
STEP_BYTES: Final = 1 << 20
"""Bytes verified per event-loop turn, about 0.1 ms; a larger block takes one turn."""
_DISK_READ_BYTES_MIN: Final = 64 << 10
"""What a smaller disk read counts as. Millions of small blocks would otherwise occupy a core."""
_FAILED_S: Final = 1.0


class Scrubber:
    """Periodically verifies all blocks at `bytes_per_s`; 0 disables scrubbing."""

    def __init__(
        self, driver: Driver, tiers: Tiers | None, bytes_per_s: int, rest_s: float = PASS_INTERVAL_S
    ) -> None:
        self._driver = driver
        self._tiers = tiers
        self._bytes_per_s = bytes_per_s
        self._rest_s = rest_s
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the background task; the first pass begins after `rest_s`."""
        if self._bytes_per_s:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="scrubber")

    async def close(self) -> None:
        """Stop after the current batch."""
        self._closing.set()
        if self._task is not None:
            await self._task

    async def run_pass(self) -> int:
        """Verify every block once and return how many were corrupt.

        Raises:
            KvorumError: the engine has too many open reads.
        """
        position = wrong = 0
        limiter = RateLimiter(self._bytes_per_s)
        while not self._closing.is_set():
            scrub = self._driver.apply(BeginScrub(position, STEP_BYTES))
            if scrub.grant_id:
                if self._driver.offloader is None:
                    damaged = self._damaged(scrub.hot)
                else:  # waiting for an engine must not block the event loop
                    damaged = await asyncio.to_thread(self._damaged, scrub.hot)
                self._driver.apply(EndScrub(scrub.grant_id, damaged))
                wrong += len(damaged)
            if self._tiers is not None:
                wrong += await self._tiers.scrub(scrub.copies)
            size = sum(part.size for parts in scrub.hot for part in parts)
            for copy in scrub.copies:
                size += max(sum(map(sum, copy.block.frame_sizes)), _DISK_READ_BYTES_MIN)
            await self._sleep(limiter.reserve(size, time.monotonic()))
            position = scrub.position
            if not position:
                break
        return wrong

    def _damaged(self, blocks: Sequence[Sequence[Extent]]) -> list[int]:
        return [at for at, parts in enumerate(blocks) if not all(map(self._is_intact, parts))]

    def _is_intact(self, part: Extent) -> bool:
        data, offloader = self._driver.view(part), self._driver.offloader
        if offloader is not None and offloader.is_intact(data, part.frame_sizes, part.frame_crc32c):
            return True
        return frame_checksums(data, part.frame_sizes) == part.frame_crc32c

    async def _run(self) -> None:
        wait_s = self._rest_s
        while not await self._sleep(wait_s):
            try:
                wrong = await self.run_pass()
            except KvorumError as error:
                _LOG.info("scrub postponed: %s", error)
                wait_s = _FAILED_S
                continue
            if wrong:
                _LOG.warning("scrub found corrupt blocks: count=%d", wrong)
            wait_s = self._rest_s

    async def _sleep(self, seconds: float) -> bool:
        """Sleep until the timeout or `close`; return whether the scrubber is closing."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._closing.wait()
        return self._closing.is_set()
