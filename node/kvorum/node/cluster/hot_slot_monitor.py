"""Spreading: finds out which slots are hot, and has the engine ask for what is read of them here.

What the engine asks for comes by way of `Refetching`, and `Returning` lets it go when the slot has
cooled. Clients hear of hot slots by `WatchTopology`.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from kvorum.core.errors import KvorumError
from kvorum.node.cluster.membership import Membership, MemberState
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.hot import SetHot

_LOG: Final = logging.getLogger(__name__)

LOOK_S: Final = 5.0
"""Seconds between two looks at what is read."""


class HotSlotMonitor:
    """Keeps the hot slots of one node current.

    Args:
        membership: knows what the other members say, and who is down.
        standing: which slots this node serves.
        driver: the engine.
    """

    def __init__(self, membership: Membership, standing: ServedSlots, driver: AsyncDriver) -> None:
        self._membership = membership
        self._standing = standing
        self._driver = driver

    async def run(self) -> None:
        """Go on until cancelled; not at all if this node takes no part."""
        while self._membership.hot.enabled:
            await asyncio.sleep(LOOK_S)
            try:
                await self._look()
            except KvorumError as error:
                _LOG.warning("hot slots are not known: %s", error)

    async def _look(self) -> None:
        hot, known = self._membership.hot, self._membership.hot.own
        status = await self._driver.status()
        hot.measure(status.hot_slots, status.recent_reads, status.recent_slots)
        if hot.own != known:
            _LOG.info("hot slots: %s", ", ".join(map(str, sorted(hot.own))) or "none")
        for name in hot.tellers:
            if self._membership.state(name) is MemberState.DOWN:
                hot.heard(name, ())
        here = tuple(sorted(filter(self._standing.serves, hot.slots)))
        if here != hot.here:
            await self._driver.tell(SetHot(here))
            hot.here = here
