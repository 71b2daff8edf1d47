"""Scrubber: looks at bytes that nobody reads, slowly, so that damage is found before it is needed.

A block that is read is checked anyhow. One that lies for hours may lose a bit meanwhile, and its
replica, too: whoever wants it then finds neither. So now and then a pass goes over the arena and
the cold tier; what is wrong goes, and comes back from a replica (`engine/damage.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final

from kvorum.core.checksum import crc32c
from kvorum.core.errors import KvorumError
from kvorum.node.driver import Driver
from kvorum.node.engine.events import Extent
from kvorum.node.engine.handlers.reads import BeginScrub, EndScrub
from kvorum.node.tiers.host import Tiers

_LOG: Final = logging.getLogger(__name__)

REST_S: Final = 1_800.0
"""Seconds from the start, and from the end of a pass, until the next one begins."""
STEP_BYTES: Final = 1 << 20
"""What is looked at in one turn of the event loop: a tenth of a millisecond, unless a block has
more."""
_FAILED_S: Final = 1.0


class Scrubber:
    """Goes over all blocks of a node.

    Args:
        driver: the engine and the arena.
        tiers: the cold tier; None if there is none.
        bytes_per_s: what it looks at in a second; 0 for nothing ever.
        rest_s: see `REST_S`.
    """

    def __init__(
        self, driver: Driver, tiers: Tiers | None, bytes_per_s: int, rest_s: float = REST_S
    ) -> None:
        self._driver = driver
        self._tiers = tiers
        self._bytes_per_s = bytes_per_s
        self._rest_s = rest_s
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin, with a rest."""
        if self._bytes_per_s:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="scrubber")

    async def close(self) -> None:
        """End; what is being looked at is let go first."""
        self._closing.set()
        if self._task is not None:
            await self._task

    async def pass_once(self) -> int:
        """Look at every block that is there; return how many were damaged.

        Raises:
            KvorumError: the engine is busy.
        """
        position = wrong = 0
        while not self._closing.is_set():
            scrub = self._driver.tell(BeginScrub(position, STEP_BYTES))
            if scrub.grant_id:
                damaged = [
                    at for at, parts in enumerate(scrub.hot) if not all(map(self._is_right, parts))
                ]
                self._driver.tell(EndScrub(scrub.grant_id, damaged))
                wrong += len(damaged)
            if self._tiers is not None:
                wrong += await self._tiers.scrub(scrub.copies)
            size = sum(part.size for parts in scrub.hot for part in parts)
            size += sum(sum(map(sum, copy.block.frame_sizes)) for copy in scrub.copies)
            await self._rest(size / self._bytes_per_s)
            position = scrub.position
            if not position:
                break
        return wrong

    def _is_right(self, part: Extent) -> bool:
        data, at = self._driver.view(part), 0
        for size, wanted in zip(part.frame_sizes, part.frame_crc32c, strict=True):
            if crc32c(data[at : at + size]) != wanted:
                return False
            at += size
        return True

    async def _run(self) -> None:
        wait_s = self._rest_s
        while not await self._rest(wait_s):
            try:
                wrong = await self.pass_once()
            except KvorumError as error:
                _LOG.info("scrubbing waits: %s", error)
                wait_s = _FAILED_S
                continue
            if wrong:
                _LOG.warning("scrubbing found damaged blocks: count=%d", wrong)
            wait_s = self._rest_s

    async def _rest(self, seconds: float) -> bool:
        """Wait; return whether it is time to end."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._closing.wait(), seconds)
        return self._closing.is_set()
